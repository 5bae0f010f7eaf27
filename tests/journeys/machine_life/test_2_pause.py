"""A paused node is left alone."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

OPTIONS = str(paths.DAEMON_JSON)


def checks(server: Machine, node: str) -> dict[str, dict[str, str]]:
    """A node's checks as Consul has them, by the service's name."""
    found = json.loads(cluster.ask_consul(server, f"health/node/{node}"))
    return {each["ServiceName"]: each for each in found}


@pytest.fixture
def container(pair: list[Machine]) -> Iterator[str]:
    """A container of the worker's owner."""
    worker = pair[-1]
    run = "docker run -d --restart always --name owners"
    yield worker.sh(f"{run} {cluster.BOX_IMAGE} sleep 1000000").strip()
    worker.run("docker", "rm", "-f", "owners")


def started(worker: Machine) -> str:
    return worker.sh("docker inspect -f '{{.Id}} {{.State.StartedAt}}' owners").strip()


@pytest.mark.usefixtures("container")
def test_a_paused_node_is_left_alone_even_by_a_reboot(pair: list[Machine]) -> None:
    server, worker = pair[0], pair[-1]
    right = worker.read(OPTIONS)
    try:
        said = worker.run("nodeagent", "pause", "disks", "are", "slow").stdout
        assert "by root (disks are slow): the agent watches and reports" in said
        worker.write(OPTIONS, "{}\n")
        worker.run("systemctl", "restart", "nodeagent")
        status = cluster.wait_state(worker, "paused")
        assert status["steps"]["engine"]["state"] == "due"
        assert "paused since" in worker.run("systemctl", "status", "nodeagent").stdout
        shown = worker.run("nodeagent", "status", check=False)
        assert shown.returncode == 3
        assert "NOTHING IS CHANGED HERE: paused since" in shown.stdout

        def told() -> bool | Waiting:
            found = checks(server, worker.name)
            return "disks are slow" in found["nodeagent"]["Output"] or Waiting(found)

        wait_until(told, 60, "Consul to show the pause")
        found = checks(server, worker.name)
        assert [found[name]["Status"] for name in ("nodeagent", "docker-engine")] == [
            "warning",
            "passing",
        ]
        refused = worker.run("nodeagent", "apply", check=False)
        assert (refused.returncode, "sudo nodeagent resume" in refused.stderr) == (3, True)
        planned = worker.run("nodeagent", "plan").stdout
        assert planned.startswith("NOTHING IS CHANGED HERE: paused since")
        assert "daemon.json" in planned

        worker.reboot(180)
        status = cluster.wait_state(worker, "paused")
        assert worker.read(OPTIONS) == "{}\n"
        worker.run("nodeagent", "resume")
        assert worker.run("nodeagent", "apply", timeout_s=320).returncode == 0
    finally:
        worker.run("nodeagent", "resume", check=False)
        cluster.wait_ready(pair)
    assert json.loads(worker.read(OPTIONS)) == json.loads(right)
    assert started(worker), "the owner's container has come back with the machine"
