"""Four machines with nothing but user-data become one Swarm cluster."""

from __future__ import annotations

import json

from nodeagent.core import paths
from tests.lab.bench import agent_load
from tests.lab.clusters import cluster
from tests.lab.observers.membership import assert_one_swarm
from tests.lab.observers.units import restarts_of
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

MAX_RSS_BYTES = 48e6  # docs/decisions.md#time-and-memory
# A static busybox cannot use glibc's resolver; its nslookup has one of its own.
FETCH_BY_NAME = """
address=$(nslookup web | awk '/^Address: /{print $2}' | tail -n 1)
printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 5 "$address" 80 | tail -n 1
"""


def test_four_machines_form_one_swarm(four: list[Machine]) -> None:
    assert_one_swarm(four)
    for machine in four:
        said = machine.run("nodeagent", "status")
        assert said.stdout.startswith(f"{machine.name}: ready")
        assert machine.wait_cloud_init()["errors"] == []
    assert "join Consul through" in "".join(machine.journal("nodeagent") for machine in four)


def test_each_agent_stays_within_its_memory(four: list[Machine]) -> None:
    """Though all have made keys, met each other and joined a Swarm."""
    for machine in four:
        pid = cluster.status(machine)["pid"]
        loaded = cluster.inside(machine, f"/proc/{pid}/maps").read_text("utf-8")
        assert "python" in loaded
        assert "cryptography" not in loaded, machine.name
        assert agent_load.used(machine).memory_bytes <= MAX_RSS_BYTES, machine.name


def test_all_modules_are_compiled_with_the_first_baseline(four: list[Machine]) -> None:
    machine = four[0]
    machine.sh("nodeagent record-baseline", timeout_s=120)
    library = cluster.inside(machine, f"{paths.PROGRAM}/lib")
    assert len(list(library.rglob("*.pyc"))) == len(list(library.rglob("*.py"))) > 500


def test_consul_finds_no_deprecated_key(four: list[Machine]) -> None:
    for machine in (four[0], four[-1]):
        assert "is deprecated" not in machine.journal(paths.CONSUL_UNIT)


def test_the_images_engine_has_started_once(four: list[Machine]) -> None:
    assert [restarts_of(machine) for machine in four] == [0] * len(four)


def test_consul_names_nodes_engines_and_managers(four: list[Machine]) -> None:
    asked = four[-1]

    def passing(service: str) -> set[str]:
        url = f"http://127.0.0.1:8500/v1/health/service/{service}?passing"
        return {each["Node"]["Node"] for each in json.loads(asked.run("curl", "-sf", url).stdout)}

    everybody = {machine.name for machine in four}
    expected = {
        "nodeagent": everybody,
        "docker-engine": everybody,
        "swarm-manager": set(cluster.SERVERS),
    }

    def are_all_named() -> bool | Waiting:
        """Each node's Consul passes its checks on to the servers in the background."""
        found = {service: passing(service) for service in expected}
        return found == expected or Waiting(found)

    wait_until(are_all_named, 60, "Consul to name them")


def test_an_overlay_network_spans_the_nodes(four: list[Machine]) -> None:
    server, worker = four[0], four[-1]
    server.run("docker", "network", "create", "-d", "overlay", "--attachable", "spanning")
    try:
        run = ("docker", "run", "-d", "--name", "web", "--network", "spanning", cluster.BOX_IMAGE)
        server.run(*run, "sh", "-c", "echo found > index.html && httpd -f -p 80")
        ask = ("docker", "run", "--rm", "--network", "spanning", cluster.BOX_IMAGE)

        def answer() -> bool | Waiting:
            said = worker.run(*ask, "sh", "-c", FETCH_BY_NAME, check=False)
            return True if said.stdout == "found\n" else Waiting(said.stdout + said.stderr)

        wait_until(answer, 60, "a container on worker1 to reach one on server1 by name")
    finally:
        server.run("docker", "rm", "-f", "web", check=False)
        wait_until(
            lambda: (
                (server.run("docker", "network", "rm", "spanning", check=False).returncode == 0)
                or Waiting("in use")
            ),
            30,
            "the network to go",
        )


def test_the_ready_target_is_reached_after_the_cluster(four: list[Machine]) -> None:
    machine = four[-1]
    machine.run("systemctl", "start", "nodeagent-ready.target", timeout_s=60)
    state = machine.run("systemctl", "is-active", "nodeagent-ready.target").stdout.strip()
    assert state == "active"
