"""What engine.md, settings.md and moving.md say of a node's options, done as they say."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator
from typing import Any

import yaml

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from tests.lab.clusters import cluster
from tests.lab.observers.units import engine_pid
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import GATEWAY, Lab, Machine
from tests.lab.rig.pages import printed

SPEC, OPTIONS = str(paths.SPEC), str(paths.DAEMON_JSON)


@contextlib.contextmanager
def edited(machine: Machine, **changes: Any) -> Iterator[None]:
    """Have other values in a node's spec; afterwards it is as it was, and applied."""
    before = machine.read(SPEC)
    machine.write(SPEC, yaml.safe_dump({**yaml.safe_load(before), **changes}), 0o600)
    try:
        yield
    finally:
        machine.write(SPEC, before, 0o600)
        apply(machine)


def apply(machine: Machine) -> None:
    machine.run("nodeagent", "apply", timeout_s=180)


def in_container(machine: Machine, script: str) -> str:
    run = ("docker", "run", "--rm", cluster.BOX_IMAGE, "sh", "-c", script)
    return machine.run(*run, check=False, timeout_s=60).stdout


def test_logs_are_rotated_and_packed(worker: Machine) -> None:
    line = "x" * 1000
    worker.sh(
        f"docker run --detach --name talker {cluster.BOX_IMAGE} "
        f"sh -c 'yes {line} | head -c 25000000'; docker wait talker",
        timeout_s=120,
    )
    log = worker.sh("docker inspect --format {{.LogPath}} talker")

    def are_packed() -> bool | Waiting:
        endings = worker.sh(f"ls {log}*").replace(log, "log").split()
        return endings == ["log", "log.1.gz", "log.2.gz"] or Waiting(endings)

    wait_until(are_packed, 30, "two older files")
    assert int(worker.sh(f"stat --format %s {log}")) < 10e6
    worker.sh("docker rm talker")


def test_other_engine_options_are_validated_planned_and_applied(worker: Machine) -> None:
    """Those of the page, the two that can only mean one thing, and docker-machine's label."""
    engine = yaml.safe_load(printed("engine.md", "max_size: 20m"))["engine"]
    for words in ("dns: 1.1.1.1", 'mtu: "1450"'):
        engine["options"] |= yaml.safe_load(printed("engine.md", words))
    engine["options"]["labels"] = ["rack=7"]
    worker.sh(f"docker create --name older {cluster.BOX_IMAGE} true")
    with edited(worker, engine=engine):
        worker.sh(printed("settings.md", "nodeagent validate "), timeout_s=240)
        info = json.loads(worker.sh("docker info --format '{{json .}}'"))
        assert (info["LoggingDriver"], info["Labels"]) == ("local", ["rack=7"])
        assert info["DefaultAddressPools"] == [{"Base": "10.200.0.0/16", "Size": 24}]
        said = in_container(worker, "cat /sys/class/net/eth0/mtu /etc/resolv.conf")
        assert said.startswith("1450\n")
        assert "nameserver 1.1.1.1\n" in said

        def names_it() -> bool | Waiting:
            status = " ".join(worker.sh("nodeagent status", check=False).split())
            return "keep their own log settings: older" in status or Waiting(status)

        wait_until(names_it, 90, "status to name the older container")
    worker.sh("docker rm older")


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
    drop_in = printed("moving.md", "10-machine.conf")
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
