"""What the plan says about an edit of a file, and what it refuses before any change."""

from __future__ import annotations

import json
from typing import Any

import pytest

from nodeagent.core.advice import as_text
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.on_node import RegistryAnswer
from nodeagent.laptop.deploy.plan.plan_output import plan_json, plan_lines
from nodeagent.machine.docker.image_names import registry_of
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm, refusal

RESTARTS, STAYS = "shop_web: update; its tasks restart", "shop_web: update; no task restarts"
UNCHANGED = "shop_web: unchanged"
OLD, NEW = (f"sha256:{digit * 64}" for digit in "12")


def web(keys="", top=""):
    return f"services: {{web: {{image: 'web:1', {keys}}}}}\n{top}"


@pytest.fixture
def swarm():
    return SimulatedSwarm()


def lines_for(swarm, text, **options):
    lines = list(map(as_text, plan_lines(swarm.plan(text, **options))))
    return [line for line in lines if line.startswith(("shop_", "  "))]


EDITS = {
    "nothing": ("ports: [80:80, 443:443]", "ports: [443:443, 80:80]", [UNCHANGED]),
    "a default": ("", "stop_grace_period: 10s, deploy: {update_config: {}}", [UNCHANGED]),
    "a zero": ("", "stop_grace_period: 0s", [RESTARTS, "  stop_grace_period: 10s → 0s"]),
    "variables": (
        "environment: {A: hush1, B: hush2, C: ''}",
        "environment: {A: hush3, C: '', D: ''}",
        [
            RESTARTS,
            "  environment A: changed",
            "  environment B: removed",
            "  environment D: added",
        ],
    ),
    "a command": ("command: a hush1", "command: a hush2", [RESTARTS, "  command: changed"]),
    "a limit": ("mem_limit: 1g", "mem_limit: 64m", [RESTARTS, "  limits.memory: 1024M → 64M"]),
    "a port": ("", "ports: [443:443/udp]", [RESTARTS, "  ports 443:443/udp: added"]),
    "an alias": ("", "container_name: a", [RESTARTS, "  networks shop_default (aliases): changed"]),
    "replicas": ("", "deploy: {replicas: 3}", [STAYS, "  replicas: 1 → 3"]),
    "a label": ("", "deploy: {labels: {a: hush}}", [STAYS, "  deploy.labels a: added"]),
    "a constraint that is met": (
        "",
        "deploy: {placement: {constraints: [node.role == manager]}}",
        [STAYS, "  constraints node.role==manager: added"],
    ),
    "a port beside a constraint": (
        "",
        "ports: [80:80], deploy: {placement: {max_replicas_per_node: 1}}",
        [
            RESTARTS,
            "  max_replicas_per_node: none → 1",
            "  ports 80:80/tcp: added",
            "  its tasks need the new ports or endpoint mode",
        ],
    ),
    "a constraint that is not": (
        "",
        "deploy: {placement: {constraints: [node.role == worker]}}",
        [RESTARTS, "  constraints node.role==worker: added"],
    ),
}


@pytest.mark.parametrize("edit", EDITS)
def test_the_plan_for_an_edit_of(swarm, edit):
    before, after, expected = EDITS[edit]
    swarm.deploy(web(before))
    assert lines_for(swarm, web(after)) == expected
    assert "hush" not in json.dumps(plan_json(swarm.plan(web(after))))


def test_a_deployment_prints_the_plan_and_sends_only_what_has_changed(swarm):
    text = "services: {a: {image: a}, b: {image: b, user: NAME}}"
    assert swarm.deploy(text) == [["shop_default"], ["shop_a", "shop_b"]]
    assert swarm.deploy(text) == []
    planned = plan_lines(swarm.plan(text.replace("NAME", "other")))
    assert swarm.deploy(text.replace("NAME", "other")) == [["shop_b"]]
    planned.remove("shop_a: unchanged")
    assert swarm.said[: len(planned)] == planned


def test_what_only_is_written_differently_is_sent_as_the_swarm_has_it(swarm):
    swarm.deploy(web())
    stored = swarm.services["shop_web"]["Spec"]
    stored["TaskTemplate"]["ContainerSpec"] |= {"DNSConfig": {}, "Isolation": "default"}
    stored["TaskTemplate"]["ForceUpdate"] = 4
    [change] = swarm.plan(web("deploy: {replicas: 2}")).services
    assert (change.spec["TaskTemplate"], change.restarted) == (stored["TaskTemplate"], [])


def test_a_slash_after_the_target_of_a_mount_restarts_nothing(swarm):
    text = web("volumes: [{type: bind, source: /etc/ssl, target: /ssl, read_only: true}]")
    swarm.deploy(text)
    [mount] = swarm.services["shop_web"]["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"]
    mount["Target"] = "/ssl/"  # as Docker's client sends it
    assert [change.action for change in swarm.plan(text).services] == ["unchanged"]


def test_a_changed_secret_is_named_and_keeps_the_name_that_0_5_0_gave_it(swarm):
    swarm.deploy(web("secrets: [word]", "secrets: {word: {content: hush}}"))
    assert lines_for(swarm, web("secrets: [word]", "secrets: {word: {content: other}}")) == [
        RESTARTS,
        "  secrets word: shop_word-7d6981f39417 → shop_word-6b71348ba6b3",
    ]


# -- Images


@pytest.mark.parametrize(
    ("keys", "answer", "expected"),
    [
        ("", OLD, [UNCHANGED]),
        ("", NEW, [RESTARTS, "  image: web:1@sha256:111111111111 → web:1@sha256:222222222222"]),
        ("pull_policy: missing", NEW, [UNCHANGED]),
        ("", None, [UNCHANGED]),
    ],
)
def test_an_image_changes_only_visibly(swarm, keys, answer, expected):
    swarm.digests = {"web:1": OLD}
    swarm.deploy(web(keys))
    swarm.digests = {"web:1": answer} if answer else {}
    assert lines_for(swarm, web(keys)) == expected


@pytest.mark.parametrize(
    ("written", "sent", "registry"),
    [
        ("nginx", "nginx:latest", "docker.io"),
        ("docker.io/library/nginx:1", "nginx:1", "docker.io"),
        ("index.docker.io/me/web", "me/web:latest", "docker.io"),
        ("localhost:5000/library/web", "localhost:5000/library/web:latest", "localhost:5000"),
        (f"ghcr.io/me/web@{OLD}", f"ghcr.io/me/web@{OLD}", "ghcr.io"),
    ],
)
def test_an_image_has_the_name_that_dockers_client_gives_it(written, sent, registry):
    assert (images.normalized(written), registry_of(written)) == (sent, registry)


def test_a_new_login_reaches_the_swarm_unless_it_would_restart_a_task(swarm):
    swarm.digests = {"web:1": OLD}
    placed = web("deploy: {placement: {max_replicas_per_node: 1}}")
    swarm.deploy(web(), logins={"docker.io": "one"})
    assert swarm.deploy(web(), logins={"docker.io": "one"}) == swarm.deploy(web()) == []
    assert lines_for(swarm, placed, logins={"docker.io": "two"})[:2] == [
        "shop_web keeps its registry login, since a new one would restart it.",
        STAYS,
    ]
    swarm.deploy(placed, logins={"docker.io": "two"})
    assert swarm.logins == {"shop_web": "one"}
    swarm.deploy(web(), logins={"docker.io": "two"})
    assert swarm.logins == {"shop_web": "two"}
    assert lines_for(swarm, placed)[0] == RESTARTS


def test_a_login_does_not_follow_an_image_to_another_registry(swarm):
    swarm.deploy(web(), logins={"docker.io": "one"})
    swarm.deploy(web().replace("web:1", "example.com/web:1"), logins={"docker.io": "one"})
    assert swarm.logins == {"shop_web": "e30="}


EXPIRED = RegistryAnswer(error="unauthorized: token has expired", is_refused=True)


def with_good_login(swarm, keys=""):
    swarm.digests = {"web:1": OLD}
    swarm.deploy(web(keys), logins={"docker.io": "good"})


def test_an_expired_login_is_an_error_in_the_registrys_words(swarm):
    with_good_login(swarm)
    swarm.answers["web:1"] = EXPIRED
    said = refusal(swarm, web("user: other"), logins={"docker.io": "expired"})
    assert "docker.io refuses the image web:1: unauthorized: token has expired." in said
    assert said.endswith("\n  docker login docker.io")


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (RegistryAnswer(error="manifest unknown", is_refused=True), "web:2: manifest unknown"),
        (RegistryAnswer(error="i/o timeout"), "docker.io does not answer: i/o timeout"),
    ],
)
def test_an_image_that_cannot_be_pulled_is_deployed_only_if_a_node_has_it(swarm, answer, words):
    with_good_login(swarm)
    swarm.answers["web:2"], swarm.unloaded["web:2"] = answer, ["alder"]
    text, logins = web().replace("web:1", "web:2"), {"docker.io": "untested"}
    assert words in refusal(swarm, text, logins=logins)
    swarm.unloaded.clear()
    assert swarm.deploy(text, logins=logins) == [["shop_web"]]
    assert swarm.logins == {"shop_web": "good"}


@pytest.mark.parametrize(
    ("keys", "answer"), [("pull_policy: missing", EXPIRED), ("", RegistryAnswer(error="EOF"))]
)
def test_a_login_that_was_not_accepted_replaces_none(swarm, keys, answer):
    with_good_login(swarm, keys)
    swarm.answers["web:1"] = answer
    assert swarm.deploy(web(keys), logins={"docker.io": "expired"}) == []
    swarm.deploy(web(f"user: other, {keys}"), logins={"docker.io": "expired"})
    assert swarm.logins == {"shop_web": "good"}


def test_a_public_image_is_pulled_without_the_login_that_its_registry_refuses(swarm):
    with_good_login(swarm)
    swarm.answers["web:1"] = RegistryAnswer({"Descriptor": {"digest": NEW}}, login_error="denied")
    swarm.deploy(web(), logins={"docker.io": "good"})
    assert "Warning: docker.io refuses your login, which is not used: denied" in swarm.said
    assert swarm.logins == {"shop_web": "e30="}
    assert swarm.deploy(web(), logins={"docker.io": "good"}) == []


def test_no_node_is_asked_again_about_the_same_digest(swarm):
    with_good_login(swarm)
    assert swarm.examined == ["alder"]
    swarm.deploy(web("user: other"))
    assert swarm.examined == []
    swarm.digests["web:1"] = NEW
    swarm.deploy(web("user: other"))
    assert swarm.examined == ["alder"]


# -- States that need an update without an edit


@pytest.mark.parametrize("state", ["paused", "rollback_completed"])
def test_a_failed_update_is_reset(swarm, state):
    swarm.deploy(web())
    swarm.services["shop_web"]["UpdateStatus"] = {"State": state}
    assert swarm.deploy(web()) == [["shop_web"]]


def test_going_back_from_a_paused_update_sends_what_the_old_tasks_have(swarm):
    swarm.deploy(web("stop_grace_period: 10s"))
    stored = swarm.services["shop_web"]
    [failed] = swarm.plan(web("user: other, ports: [80:80]")).services
    stored |= {"PreviousSpec": stored["Spec"], "Spec": failed.spec}
    stored["UpdateStatus"] = {"State": "paused", "StartedAt": "2030-01-01T00:00:00Z"}
    [change] = swarm.plan(web()).services
    assert (change.spec["TaskTemplate"], change.restarted) == (swarm.tasks[0]["Spec"], [])


@pytest.mark.parametrize(
    ("keys", "desired", "state", "is_forced"),
    [
        ("", "running", "pending", True),
        ("restart: 'no'", "shutdown", "failed", True),
        ("", "running", "preparing", False),
    ],
)
def test_a_service_that_would_never_start_is_forced_to(swarm, keys, desired, state, is_forced):
    swarm.deploy(web(keys))
    swarm.tasks[0] |= {"DesiredState": desired, "Status": {"State": state}}
    [change] = swarm.plan(web(keys)).services
    assert (change.action, change.service.template.force_update) == (
        ("update", 1) if is_forced else ("unchanged", 0)
    )


@pytest.mark.parametrize(
    ("updated", "replicas", "is_forced"),
    [("2030", 2, True), ("2010", 2, False), ("2030", 1, False)],
)
def test_a_pending_task_that_an_update_has_left_is_replaced(swarm, updated, replicas, is_forced):
    swarm.deploy(web("deploy: {replicas: 2}"))
    swarm.services["shop_web"] |= {"PreviousSpec": {}, "UpdatedAt": f"{updated}-01-01T00:00:00Z"}
    swarm.tasks[1] |= {"NodeID": "", "CreatedAt": "2020-01-01T00:00:00Z"}
    swarm.tasks[1]["Status"] = {"State": "pending", "Err": "no suitable node"}
    [change] = swarm.plan(web(f"deploy: {{replicas: {replicas}}}")).services
    assert change.service.template.force_update == is_forced


# -- Refusals

NET = "networks: [net]"
NFS = "volumes: {data: {driver_opts: {type: nfs, o: 'addr=a,password=hush', device: ':/%s'}}}"
MOUNT = "volumes: [{type: volume, source: data, target: /data}]"
REFUSALS: dict[str, Any] = {
    "docker network create --driver overlay net": web(NET, "networks: {net: {external: true}}"),
    "docker secret create word": web("secrets: [word]", "secrets: {word: {external: true}}"),
    "cannot change `internal`": web(NET, "networks: {net: {internal: true}}"),
    "cannot change `driver_opts`": web(NET, "networks: {net: {driver_opts: {encrypted: ''}}}"),
    "cannot change the subnet": web(
        NET, "networks: {net: {ipam: {config: [subnet: 10.1.0.0/24]}}}"
    ),
    "overlaps that of the network proxy": web(
        "", "networks: {default: {ipam: {config: [subnet: 10.9.0.0/16]}}}"
    ),
    "docker network rm left": web(NET, "networks: {net: {name: left}}"),
    "from replicated to global": web("deploy: {mode: global}"),
    "cannot change the secret own": web("", "secrets: {word: {name: own, content: other}}"),
    "other `driver_opts`": web(MOUNT, NFS % "new"),
    "port 2222/tcp for SSH": web("ports: ['2222:22']"),
    "no node meets node.platform.arch == aarch64": web("platform: linux/arm64"),
    "need 302 addresses, and it has 253": web("deploy: {replicas: 300}"),
    "blog_web publishes the port 81/tcp": web("ports: [81:80]"),
    "demo f --prune": web("ports: [80:80]").replace("{web:", "{renamed:"),
    "`subpath` needs Docker 26.1, and alder has 26.0.2": web(
        MOUNT.replace("/data}", "/data, volume: {subpath: a}}")
    ),
}


@pytest.mark.parametrize("words", REFUSALS)
def test_what_an_engine_cannot_do_is_refused_before_any_change(swarm, words):
    top = "networks: {net: {}}\nsecrets: {word: {name: own, content: hush}}"
    swarm.deploy(web(f"{NET}, ports: [80:80]", top))
    swarm.deploy(web("ports: [81:80]"), name="blog")
    subnet = {"IPAM": {"Config": [{"Subnet": "10.9.1.0/24"}]}}
    swarm.networks.append({"Id": "1", "Name": "proxy", "Scope": "swarm", **subnet})
    swarm.networks.append({"Id": "2", "Name": "left", "Scope": "local", "Driver": "bridge"})
    swarm.volumes.append({"Name": "shop_data", "Driver": "local", "Options": {"device": ":/old"}})
    swarm.set_engine("alder", "26.0.2")
    said = refusal(swarm, REFUSALS[words])
    assert words in said
    assert "hush" not in said


def test_one_command_removes_all_services_whose_mode_changes(swarm):
    text = "services: {a: {image: a, deploy: {KEYS}}, b: {image: b, deploy: {KEYS}}}"
    swarm.deploy(text.replace("KEYS", ""))
    said = refusal(swarm, text.replace("KEYS", "mode: global"))
    assert said.endswith("docker service rm shop_a shop_b\n  nodeagent deploy demo f")
    assert said.count("docker service rm") == 1


@pytest.mark.parametrize(
    ("old", "is_refused"), [("alder", True), ("birch", True), ("cedar", False)]
)
def test_a_field_that_a_manager_or_the_tasks_node_would_drop_is_refused(old, is_refused):
    swarm = SimulatedSwarm(*WORKERS)
    swarm.set_engine(old, "20.10.24+dfsg1")
    placed = "deploy: {placement: {constraints: [node.hostname==birch]}}"
    text = web(f"security_opt: [no-new-privileges], {placed}")
    if is_refused:
        message = refusal(swarm, text)
        assert f"needs Docker 25.0, and {old} has 20.10.24" in message
        assert "set engine.packages to docker" in message
        assert "set updates.engine to 25" in message
    else:
        assert swarm.deploy(text)[-1] == ["shop_web"]


def test_a_stack_is_not_renamed_by_a_variable_that_0_5_0_ignored(swarm):
    swarm.deploy(web())
    assert "demo f --name shop\n" in refusal(swarm, web(), name="store", former_name="shop")
    swarm.deploy(web(), name="store")
    assert "demo f --name store" in refusal(swarm, web(), name="store", former_name="shop")


def test_a_service_of_an_inactive_profile_is_not_pruned(swarm):
    text = "services: {web: {image: a}, debug: {image: b, profiles: [PROFILES]}}"
    swarm.deploy(text.replace("PROFILES", ""))
    assert swarm.deploy(text, prune=True) == []
