"""The tasks that restart are exactly those that the plan has announced."""

from __future__ import annotations

import random
import re

from tests.campaigns.deploy.planned import (
    OTHER_ACCOUNT,
    PRIVATE_IMAGE,
    restarting,
    service,
)
from tests.lab.rig.host import wait_until
from tests.lab.standins import registry

PRIVATE = f"image: '{PRIVATE_IMAGE}'"
ON_WORKER = "deploy: {placement: {constraints: [node.role == worker]}}"
ON_LINUX = "deploy: {placement: {constraints: [node.platform.os == linux]}}"
HOST_PORT = "ports: [{target: 80, mode: host}]"
TWO = "deploy: {replicas: 2, update_config: {parallelism: 0}}"
TWO_ON_WORKER = "deploy: {replicas: 2, placement: {constraints: [node.role == worker]}}"


# -- Stacks that another program has deployed

#: Docker's client accepts all of these.
KEPT = {
    "plain": "",
    "process": "entrypoint: [env], user: '1:1', working_dir: /tmp, hostname: 'a{{.Task.Slot}}',"
    "init: true, tty: true, stdin_open: true, read_only: true, stop_grace_period: 3s,"
    "environment: {Z: last, A: '', M: 'a b=c', X: 1}, env_file: [variables], labels: {b: x, a: ''}",
    "kernel": "cap_add: [NET_ADMIN, chown], cap_drop: [MKNOD], sysctls: {net.core.somaxconn: 99},"
    "ulimits: {nproc: 999, nofile: {soft: 100, hard: 200}}, dns: [10.10.0.1], dns_search: [b, a],"
    "extra_hosts: ['b:10.0.0.2', 'a:10.0.0.1'],"
    "logging: {driver: json-file, options: {max-size: 1m}}",
    "scheduled": "healthcheck: {test: 'true', interval: 2s, timeout: 9s, retries: 9},"
    "deploy: {replicas: 2, labels: [a=b], restart_policy: {condition: on-failure, delay: 1s,"
    "max_attempts: 3, window: 1m}, update_config: {order: start-first, max_failure_ratio: 0.3},"
    "rollback_config: {parallelism: 2}, resources: {limits: {cpus: '0.7', memory: 64M, pids: 99},"
    "reservations: {memory: 8M}}, placement: {constraints: [node.platform.os == linux],"
    "preferences: [{spread: node.labels.zone}], max_replicas_per_node: 2}}",
    "networked": "networks: {front: {aliases: [z, a]}, back: null}, healthcheck: {disable: true},"
    "ports: [{target: 81, mode: host}, {target: 80, mode: host, protocol: udp}]",
    "routed": "ports: ['PORT:80', 'PORT:80/udp'], deploy: {endpoint_mode: vip}",
    "host": "networks: [outside]",
    "everywhere": "deploy: {mode: global}, volumes: ['/etc/os-release:/os:ro',"
    "{type: tmpfs, target: /scratch, tmpfs: {size: 1000000}}]",
    "files": "configs: [{source: page, target: /page, mode: 0440, uid: '1'}],"
    "secrets: [word, {source: named, target: other}]",
    "data": "volumes: ['data:/data', "
    "{type: volume, source: more, target: /m, volume: {nocopy: true}}]",
    "private": PRIVATE,
    "job": "command: 'true', deploy: {mode: replicated-job, restart_policy: {condition: none}}",
    "ignored": "restart: always, expose: [80], depends_on: [plain]",
}
#: It ignores these.
NOW_APPLIED = {
    "tmpfs": "tmpfs: [/run]",
    "shm": "shm_size: 8m",
    "mode": "network_mode: host",
    "named": "container_name: other",
}
TOP = (
    "networks: {front: {attachable: true, labels: {a: b}}, outside: {external: true, name: host},"
    "back: {internal: true, ipam: {config: [{subnet: 10.SUBNET.0.0/24}]}}},"
    "volumes: {data: {labels: {a: b}}, more: null}, configs: {page: {file: page}},"
    "secrets: {word: {file: page}, named: {file: page, name: named-SUBNET}}"
)


def write_many_keys(site, stack, number):
    (site.laptop.home / "page").write_text("a page")
    (site.laptop.home / "variables").write_text("FROM_FILE=1\n")
    texts = {key: text.replace("PORT", f"80{number}") for key, text in (KEPT | NOW_APPLIED).items()}
    services = {key: service(text) for key, text in texts.items()}
    site.write(stack, services, TOP.replace("SUBNET", str(number)))


def deploy_with_docker(site, stack):
    docker = "docker -H ssh://root@192.0.2.11"
    site.earlier_laptop.must(f"{docker} stack deploy --with-registry-auth -c {stack}.yaml {stack}")


def test_a_stack_of_the_last_release_is_deployed_again_without_a_restart(site):
    write_many_keys(site, "old", 77)
    site.earlier_laptop.must(site.command("old"))
    assert restarting(site.deploy("old")) == set()
    site.assert_unchanged("old")


def test_a_stack_of_dockers_client_restarts_as_planned_and_stays_an_ordinary_stack(site):
    write_many_keys(site, "client", 78)
    deploy_with_docker(site, "client")
    site.wait_running("client")
    for key, option in {
        "plain": "--env-add BY=hand",
        "process": "--force",
        "kernel": "--label-add by=hand",
        "scheduled": "--constraint-add node.id!=x",
        "networked": "--update-delay 1s",
        "host": "--replicas 2",
    }.items():
        site.server.sh(f"docker service update --detach --no-resolve-image {option} client_{key}")
    site.wait_running("client")
    assert restarting(site.deploy("client")) == {"plain", "files", *NOW_APPLIED}
    site.assert_unchanged("client")

    listed = site.server.sh("docker stack ls --format '{{.Name}} {{.Services}}'")
    assert f"client {len(KEPT | NOW_APPLIED)}" in listed.splitlines()
    site.server.sh("docker stack rm client")
    label = "label=com.docker.stack.namespace=client"
    left = f"for kind in service config secret network; do docker $kind ls -qf {label}; done"
    wait_until(lambda: not site.server.sh(left), 120, "the stack to be removed")


# -- Edits

#: The keys of a service without and with each edit, and whether that edit alone restarts a task.
EDITS = {
    "variable": ("environment: {A: one}", "environment: {A: two}", True),
    "command": ("", "command: sleep 2d", True),
    "label": ("", "labels: {a: b}", True),
    "service-label": ("", "deploy: {labels: {a: b}}", False),
    "limits": ("", "mem_limit: 64m, cpus: 0.9", True),
    "port": ("", HOST_PORT, True),
    "more-replicas": ("", "deploy: {replicas: 3}", False),
    "fewer-replicas": ("deploy: {replicas: 2}", "deploy: {replicas: 1}", False),
    "met-constraint": ("", ON_LINUX, False),
    "constraint": ("deploy: {replicas: 2}", TWO_ON_WORKER, None),
    "per-node": ("", "deploy: {placement: {max_replicas_per_node: 5}}", False),
    "update-config": ("", "deploy: {update_config: {monitor: 1s, order: start-first}}", False),
    "restart": ("", "restart: on-failure", True),
    "healthcheck": ("", "healthcheck: {test: 'true', interval: 3s}", True),
    "network": ("", "networks: {back: {}}", True),
    "alias": ("networks: {default: {}}", "networks: {default: {aliases: [other]}}", True),
    "tmpfs": ("", "tmpfs: ['/run:size=1m,mode=1777']", True),
    "shm": ("", "shm_size: 8m", True),
    "host": ("", "network_mode: host", True),
    "secret": ("secrets: [{source: a, target: s}]", "secrets: [{source: b, target: s}]", True),
    "file": ("volumes: ['./a.conf:/conf:ro']", "volumes: ['./b.conf:/conf:ro']", True),
    "image": ("", PRIVATE, True),
    "order": (
        "cap_add: [CHOWN, KILL], extra_hosts: ['a:10.0.0.1', 'b:10.0.0.2'], group_add: ['1', '2']",
        "cap_add: [KILL, CHOWN], extra_hosts: ['b:10.0.0.2', 'a:10.0.0.1'], group_add: ['2', '1']",
        False,
    ),
    "defaults": (
        "",
        "stop_grace_period: 10s, read_only: false, deploy: {rollback_config: {parallelism: 1}}",
        False,
    ),
}
#: By the first version of the Engine that has them.
NEWER_KEYS = {25: "security_opt: [no-new-privileges]", 27: "oom_score_adj: 5"}
EDITS_TOP = "networks: {back: {}}, secrets: {a: {content: one}, b: {content: two}}"
ROUNDS = 3


def test_seeded_edits_restart_exactly_the_announced_tasks(site):
    """Each service gets its own edit first. Then edits are added and undone at random."""
    for name in ("a.conf", "b.conf"):
        (site.laptop.home / name).write_text(name)
    version = int(site.ask_engine("/version")["Version"].partition(".")[0])
    for since, text in NEWER_KEYS.items():
        if version < since:
            site.write("edits", {"newer": service(text)})
            site.refused("edits", f"needs Docker {since}.0")
    newer = ", ".join(text for since, text in NEWER_KEYS.items() if version >= since)
    edits = EDITS | {"newer": ("", newer, bool(newer))}
    made: dict[str, dict[str, bool]] = {key: {key: False} for key in edits}

    def deploy():
        at_once = "deploy: {update_config: {parallelism: 0}}"
        texts = {key: [edits[name][:2][made[key][name]] for name in made[key]] for key in made}
        site.write("edits", {key: service(at_once, *texts[key]) for key in made}, EDITS_TOP)
        return site.deploy("edits")

    deploy()
    made = {key: {key: True} for key in edits}
    expected = {key: edits[key][2] for key in edits if edits[key][2] is not None}
    plan = deploy()
    assert {key: plan[key]["restarts"] for key in expected} == expected
    site.assert_unchanged("edits")
    # Most edits restart every task, and would hide what the others do together.
    weights = [1 if restarts and key != "port" else 5 for key, (*_, restarts) in edits.items()]
    for seed in range(ROUNDS):
        draw = random.Random(seed)
        for own in made.values():
            for name in draw.choices(list(edits), weights, k=2):
                names = {name, *own}
                if "host" not in names or not names & {"network", "alias"}:  # Compose refuses that
                    own[name] = not own.get(name)
        deploy()
    site.assert_unchanged("edits")


def test_edits_that_the_swarm_judges_together(site):
    """It overlooks a new placement, and with it new ports, but not a new login as well."""
    steps = {
        "port": ([], [ON_LINUX], [ON_LINUX, HOST_PORT]),
        "both": ([], [], [ON_LINUX, HOST_PORT]),
        "fewer": ([TWO], [TWO], ["user: '1'"]),
        "moved": ([TWO], [TWO], [ON_WORKER]),
        "login": ([PRIVATE], [PRIVATE], [PRIVATE, ON_LINUX]),
        "placed": ([PRIVATE], [PRIVATE, ON_LINUX], [PRIVATE, ON_LINUX]),
    }
    for step, account in enumerate([registry.ACCOUNT, OTHER_ACCOUNT, OTHER_ACCOUNT]):
        site.write("pairs", {key: service(*steps[key][step]) for key in steps})
        site.log_in(account)
        plan = site.deploy("pairs")
        assert step == 2 or restarting(plan) == set()
    for key in ("port", "both"):
        assert "->80/tcp" in site.server.sh(
            f"docker service ps --format {{{{.Ports}}}} pairs_{key}"
        )
    site.assert_unchanged("pairs")


def test_a_login_of_dockers_client_and_then_a_new_placement(site):
    """Nobody can tell whether that login was the same."""
    site.write("same", {"web": service(PRIVATE)})
    deploy_with_docker(site, "same")
    site.wait_running("same")
    assert restarting(site.deploy("same")) == set()
    site.write("same", {"web": service(PRIVATE, ON_LINUX)})
    site.deploy("same")


# -- After a failure


def test_going_back_from_a_paused_update_keeps_the_tasks_that_it_has_not_reached(site):
    # Without a delay, the Swarm may take the next task before it has seen the failure.
    two, broken = "deploy: {replicas: 2, update_config: {delay: 3s}}", "command: /absent"
    good = {"plain": service(two), "port": service(two), "rewritten": service(two)}
    site.write("paused", good)
    site.deploy("paused")
    # This writes the spec differently, with the same meaning.
    site.server.sh("docker service update -d --stop-grace-period 10s paused_rewritten")
    site.wait_running("paused")
    bad = {key: service(two, broken) for key in good} | {"port": service(two, broken, HOST_PORT)}
    site.write("paused", bad)
    site.laptop.must(  # it is killed before it can roll back
        f"{site.command('paused')} >said & until grep -q 'paused_rewritten: updating' said; "
        "do kill -0 $! || exit; sleep 0.1; done; kill -9 $!"
    )

    def are_paused():
        states = [each["UpdateStatus"]["State"] for each in site.services("paused").values()]
        return set(states) == {"paused"}

    wait_until(are_paused, 60, "all updates to be paused")
    before = site.tasks("paused")
    site.write("paused", good)
    plan = site.plan("paused")
    assert "/absent" not in site.laptop.must(site.command("paused"))
    after = site.tasks("paused")
    # The failing tasks come and go, so only the old ones are compared.
    for key in good:
        assert len(before[key] & after[key]) == 1, key
        assert before[key] & after[key] & set(plan[key]["restarted_tasks"]) == set(), key
    site.assert_unchanged("paused")


def test_a_service_that_has_given_up_or_is_pending_starts_after_the_next_deployment(site):
    mount = "volumes: ['/srv:/srv:ro'], command: \"sh -c 'ls /srv/later && exec sleep 1d'\""
    services = {
        "once": service(ON_WORKER, mount, "restart: 'no'"),
        "pending": service("deploy: {placement: {constraints: [node.labels.later == yes]}}"),
        "half": service(
            TWO,
            "deploy: {placement: {constraints: [node.labels.half == 1], max_replicas_per_node: 1}}",
        ),
    }
    site.server.sh("docker node update --label-add half=1 server1")
    for label in ("one", "two"):
        for key in ("pending", "half"):
            services[key]["deploy"]["labels"] = {"release": label}
        site.write("stuck", services)
        said = site.laptop.type(site.command("stuck"))
        assert said.endswith("exit 3")
        assert "WAITING" not in said
    site.server.sh("docker node update --label-add later=yes --label-add half=1 worker1")
    state = "docker service ps -f desired-state=running --format {{.CurrentState}} stuck_pending"
    wait_until(lambda: "Running" in site.server.sh(state), 60, "the pending task to start")
    site.owner["worker1"].sh("mkdir /srv/later")
    plan = site.deploy("stuck")
    assert [plan[key]["action"] for key in services] == ["update", "unchanged", "update"]


def test_a_looping_migration_becomes_a_job_and_a_failed_one_leaves_the_old_release(site):
    def write(release, migration):
        web = service(
            f"command: \"sh -c 'echo {release} > /tmp/index.html; exec httpd -f -h /tmp'\"",
            "depends_on: {migrate: {condition: service_completed_successfully}}",
        )
        migrate = service(f"command: \"sh -c '{migration}'\", restart: 'no'")
        site.write("shop", {"web": web, "migrate": migrate})
        return web, migrate

    web, migrate = write("one", "true")
    site.write("shop", {"web": web | {"depends_on": ["migrate"]}, "migrate": migrate})
    deploy_with_docker(site, "shop")
    runs = "docker service ps -q shop_migrate"
    wait_until(lambda: len(site.server.sh(runs).split()) > 2, 120, "the migration to loop")
    write("one", "true")
    assert site.plan("shop")["migrate"]["action"] == "replace"
    serving = site.tasks("shop")["web"]
    assert "shop_migrate: succeeded" in site.laptop.must(site.command("shop"))
    assert site.services("shop")["migrate"]["Spec"]["Mode"] == {"Replicated": {"Replicas": 0}}

    write("two", "echo no such column; exit 1")
    said = site.laptop.type(site.command("shop"))
    assert said.endswith("exit 3")
    assert re.search(r"no such column.*as before", said, re.DOTALL)
    assert "WAITING" not in said
    assert site.tasks("shop")["web"] == serving
    assert site.run_in("shop_web", "wget -qO- 127.0.0.1") == "one"
    write("two", "true")
    site.deploy("shop")
    assert site.run_in("shop_web", "wget -qO- 127.0.0.1") == "two"
