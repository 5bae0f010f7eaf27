"""Other tools change a node's Docker options, and changes that cannot work are refused."""

from __future__ import annotations

import json
import re

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from tests.journeys.machine_life.test_2_changes import OPTIONS, apply, edited, in_container
from tests.lab.clusters import cluster
from tests.lab.observers.units import engine_pid
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import GATEWAY, Lab, Machine
from tests.lab.rig.pages import printed

pytestmark = pytest.mark.usefixtures("whole_afterwards")
MACHINES = cluster.PAIR


def test_a_tool_that_rewrites_daemon_json_keeps_its_dns_servers(worker: Machine) -> None:
    """Its own DNS servers stay, and containers know what these know."""
    before = worker.read(OPTIONS)
    find = "nslookup consul.service.consul"
    assert cluster.PAIR["server1"] in in_container(worker, find)
    engines = [engine_pid(worker)]
    for _ in range(3):
        worker.write(OPTIONS, json.dumps({"dns": [GATEWAY]}))
        apply(worker)
        engines.append(engine_pid(worker))
        options = json.loads(worker.read(OPTIONS))
        assert (options["dns"], options["log-driver"]) == ([GATEWAY], "json-file")
    assert engines[0] != engines[1] == engines[2] == engines[3]
    assert "NXDOMAIN" in in_container(worker, find)
    worker.write(OPTIONS, before)
    worker.sh("systemctl restart docker", timeout_s=60)
    apply(worker)


def test_a_docker_machine_flag_against_the_spec_is_named_and_restarts_nothing(
    worker: Machine,
) -> None:
    drop_in = printed("create.md", "10-machine.conf")
    command = "/usr/sbin/dockerd -H fd:// --containerd=/run/containerd/containerd.sock"
    worker.write(drop_in, f"[Service]\nExecStart=\nExecStart={command} --shutdown-timeout 9\n")
    worker.sh("systemctl daemon-reload")
    before = worker.read(OPTIONS), engine_pid(worker)
    with edited(worker, engine={"options": {"shutdown-timeout": 7}}):
        for verb in ("plan", "apply"):
            said = " ".join(worker.sh(f"nodeagent {verb}", check=False, timeout_s=90).split())
            assert f"--shutdown-timeout=9 in {drop_in}" in said
        assert (worker.read(OPTIONS), engine_pid(worker)) == before
        worker.sh(f"rm {drop_in}; systemctl daemon-reload")


def test_the_datacenter_cannot_be_changed(worker: Machine) -> None:
    consul = cluster.consul_pid(worker)
    with edited(worker, datacenter="other"):
        said = worker.run("nodeagent", "apply", check=False, timeout_s=60)
        assert said.returncode == Exit.BLOCKED
        assert re.search("blocked at identity: .*datacenter.*the spec says", said.stdout)
    assert cluster.consul_pid(worker) == consul


def test_a_release_is_installed_by_the_two_lines(lab: Lab, worker: Machine) -> None:
    """But not over what a newer one has stored."""
    release = cluster.release()
    lab.serve(release)
    lab.serve(release.with_name("install.sh"))
    lines = f"release={lab.url}\n{printed('upgrade.md', 'install.sh')}"
    worker.sh(lines, timeout_s=320)
    identity = worker.read(str(paths.IDENTITY))
    worker.sh("systemctl stop nodeagent")
    worker.write(str(paths.IDENTITY), json.dumps({**json.loads(identity), "format": "99"}), 0o600)
    try:
        refused = worker.run("sh", "-ec", lines, check=False, timeout_s=320)
        assert refused.returncode == Exit.BLOCKED
        assert "a newer nodeagent has written" in refused.stderr
        assert worker.sh("systemctl is-active nodeagent", check=False) == "inactive"
    finally:
        worker.write(str(paths.IDENTITY), identity, 0o600)
        worker.sh("systemctl start nodeagent")
    cluster.wait_ready([worker])


def test_the_engine_is_restarted_when_its_address_comes_late(server: Machine) -> None:
    """As where a provider's own script brings up the private network."""
    server.sh(
        "systemctl stop docker.socket docker.service; networkctl down host0;"
        "ip address flush host0; systemctl start docker.service; docker info; networkctl up host0",
        timeout_s=120,
    )

    def is_restarted() -> bool | Waiting:
        return "was there" in server.journal("nodeagent") or Waiting(cluster.status(server))

    wait_until(is_restarted, 120, "the Engine to be started anew")
