"""The releases of one stack, good and bad. Each step needs the last.

The journey `readme` has the release under a client, since that needs the routing mesh.
"""

from __future__ import annotations

import re

import pytest

from tests.campaigns.restore import site
from tests.campaigns.volume_moves import advice
from tests.lab.clusters import cluster
from tests.lab.rig.host import wait_until
from tests.lab.standins.terminal import type_in_terminal

pytestmark = pytest.mark.in_order

DEPLOY = "nodeagent deploy demo site/stack.yaml"
STACK = f"""
services:
  web:
    image: ${{IMAGE:-{cluster.BOX_IMAGE}}}
    command: [sh, -c, "${{WEB:-exec sleep 1d}}"]
    stop_signal: KILL
    secrets: [token]
    depends_on: {{db: {{condition: service_healthy}}}}
    deploy:
      replicas: 2
      endpoint_mode: dnsrr
      update_config: {{order: start-first, failure_action: "${{ACTION:-rollback}}"}}
  migrate:
    image: {cluster.BOX_IMAGE}
    command: [sh, -c, "${{JOB:-true}}"]
    deploy: {{mode: replicated-job, endpoint_mode: dnsrr, restart_policy: {{condition: none}}}}
  db:
    image: postgres:17
    environment: {{POSTGRES_USER: app, POSTGRES_PASSWORD_FILE: /run/secrets/word}}
    secrets: [word]
    volumes: [database:/var/lib/postgresql/data, tables:/tables]
    healthcheck: {{test: pg_isready --host 127.0.0.1, interval: 1s, start_period: 10m}}
    deploy: {{endpoint_mode: dnsrr}}
volumes: {{database: {{}}, tables: {{}}}}
secrets:
  word: {{file: word}}
  token: {{environment: TOKEN}}
"""


@pytest.fixture(scope="module", autouse=True)
def _files(owner):
    directory = owner.laptop.home / "site"
    directory.mkdir()
    for name, text in {"stack.yaml": STACK, "word": "hush", ".env": "TOKEN=one\n"}.items():
        (directory / name).write_text(text)
    yield
    owner["server2"].sh("docker stack rm site")


def tasks_of(owner, service):
    listed = owner["server2"].sh(f"docker service ps -qf desired-state=running {service}")
    return sorted(listed.split())


def test_the_first_deployment_pins_the_database(owner):
    assert "will be on worker1" in owner.laptop.must(f"{DEPLOY} --plan")
    assert owner["server1"].sh("docker service ls -q; docker secret ls -q") == ""
    assert advice.labelled(owner["server1"], "site_database") == []
    screen = type_in_terminal(owner.laptop, DEPLOY, "")
    print(*screen.lines, sep="\n")
    assert (screen.exit_code, screen.broken_lines) == (0, [])
    site.create_tables(owner["worker1"])
    site.insert(owner["worker1"], "kept")


def test_the_same_file_restarts_nothing(owner):
    before = tasks_of(owner, "site_web site_db")
    assert "site_migrate: succeeded" in owner.laptop.must(DEPLOY)
    assert tasks_of(owner, "site_web site_db") == before


FAILURES = {
    "rollback": ("WEB='echo no such setting; exit 7'", "rolled back", "no such setting"),
    "bad-image": ("IMAGE=box:absent", "was not changed", "no node has the image box:absent"),
    "pause": ("WEB='exec /absent' ACTION=pause", "is paused", "/absent"),
    "failed-job": ("JOB='echo no such column; exit 1'", "job has failed", "no such column"),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_a_failure_is_reported_with_its_cause(owner, failure):
    variables, *causes = FAILURES[failure]
    said = owner.laptop.type(f"{variables} {DEPLOY}")
    assert said.endswith("exit 3")
    assert [cause for cause in causes if cause not in said] == []


def test_a_new_service_that_cannot_start_is_reported(owner):
    keys = f"image: '{cluster.BOX_IMAGE}', entrypoint: /absent, deploy: {{endpoint_mode: dnsrr}}"
    text = f"services: {{one: {{{keys}}}}}"
    said = owner.laptop.type(f'echo "{text}" > x.yaml; nodeagent deploy demo x.yaml --name x')
    owner["server1"].sh("docker stack rm x")
    assert said.endswith("exit 3")
    assert re.search(r"x_one: .*/absent", said)


def test_a_correct_deployment_follows_and_a_changed_secret_arrives(owner):
    database, names = tasks_of(owner, "site_db"), []
    for token in ("two", "three"):
        names += re.findall(r"secret (\S+) is new", owner.laptop.must(f"TOKEN={token} {DEPLOY}"))
    read = "docker ps -qf name=site_web | xargs -I ID docker exec ID cat /run/secrets/token"
    assert "".join(machine.sh(read) for machine in owner.machines.values()) == "three" * 2
    stored = owner["server1"].sh("docker secret ls -f name=site_token --format {{.Name}}")
    assert set(names) < set(stored.split())  # with the first version, which stored releases use
    assert tasks_of(owner, "site_db") == database


def test_after_a_move_the_same_file_leaves_the_database_where_it_is(owner):
    owner.laptop.must("nodeagent move demo site_db server1")
    database = tasks_of(owner, "site_db")
    owner.laptop.must(DEPLOY)
    assert (tasks_of(owner, "site_db"), site.rows(owner["server1"])) == (database, "kept")


def test_a_stack_of_dockers_client_stays_with_its_volume(owner):
    mount = f"{{image: '{cluster.BOX_IMAGE}', command: sleep 1d, volumes: ['files:/files']"
    text = f"services: {{a: {mount}, deploy: {{endpoint_mode: dnsrr}}}}}}\nvolumes: {{files: }}"
    (owner.laptop.home / "old.yaml").write_text(text)
    owner["server1"].write("/root/old.yaml", text)
    owner["server1"].sh("docker stack deploy -qd=false -c /root/old.yaml old", timeout_s=120)
    running_on = "docker service ps -f desired-state=running --format {{.Node}} old_a"
    node = owner["server1"].sh(running_on)
    # The servers may have recorded the volume's node already; otherwise `deploy` does.
    assert "new volume" not in owner.laptop.must("nodeagent deploy demo old.yaml --name old")
    assert advice.labelled(owner["server1"], "old_files") == [node]
    assert owner["server1"].sh(running_on) == node
    assert "nodeagent.data.old_files==true" in owner["server1"].sh("docker service inspect old_a")
    owner["server1"].sh("docker stack rm old")


def test_without_the_first_server_it_deploys_and_the_database_waits_for_its_node(owner):
    owner["server1"].kill()
    state = "docker node inspect -f {{.Status.State}} server1"
    wait_until(lambda: owner["server2"].sh(state, check=False) == "down", 120, "server1 to be down")
    said = owner.laptop.type(f"TOKEN=four {DEPLOY}")
    assert said.endswith("exit 3")
    assert "site_migrate: succeeded" in said, "another server has taken the deployment"
    assert "on server1, which is down" in " ".join(said.split())
    for name in ("server2", "server3", "worker1"):
        assert owner[name].sh("docker ps -qf name=site_db") == ""
    owner["server1"].boot()
    cluster.wait_ready(list(owner.machines.values()), 300)
    assert site.rows(owner["server1"]) == "kept"  # it starts without another deployment
    owner.laptop.must(f"TOKEN=four {DEPLOY}")
