"""Published ports without a listener, and what else is read from a container's files."""

from __future__ import annotations

import json

import pytest

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.containers import RESTART_LOOPS
from nodeagent.diagnose.use import listeners
from nodeagent.machine.docker import stored_containers
from nodeagent.machine.probes.protocol import PROBE_LABEL
from nodeagent.shared.findings import Facts
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.services.test_connections import timestamp
from tests.unit.diagnose.use.test_start import ROOT, engine


def with_container(socket: str, health: str = "", label: str = "a", age_s: int = 999) -> FakeProbes:
    """A container that publishes its port 80, and has the Engine's DNS socket and one more."""
    began = timestamp(age_s)
    state = {"Running": True, "Pid": 7, "StartedAt": began, "FinishedAt": began, "ExitCode": 0}
    state |= {"Error": "", "OOMKilled": False, "Health": {"Status": health}}
    ports = {"80/tcp": [{"HostIp": "", "HostPort": "8080"}]}
    config = {"ID": "4f", "Name": "/web", "State": state, "RestartCount": 0}
    config |= {
        "Config": {"Image": "web", "Labels": {label: ""}},
        "NetworkSettings": {"Ports": ports},
    }
    host_config = {
        "AutoRemove": False,
        "RestartPolicy": {"Name": ""},
        "LogConfig": {"Type": "local"},
    }
    lines = [f"   0: {each} 00000000:0000 0A 0\n" for each in ("0B00007F:9C41", socket)]
    files = {
        f"{ROOT}/containers/4f/config.v2.json": json.dumps(config),
        f"{ROOT}/containers/4f/hostconfig.json": json.dumps(host_config),
        "/proc/7/net/tcp": "".join(lines),
    }
    return engine(files, **{"containers/4f/json": config})


@pytest.mark.parametrize(
    ("socket", "health", "expected"),
    [
        pytest.param("00000000:0050", "", [], id="listens"),
        pytest.param("0100007F:0050", "", [("127.0.0.1", [])], id="loopback"),
        pytest.param(f"{'0' * 16}FFFF00000100007F:0050", "", [("127.0.0.1", [])], id="mapped"),
        pytest.param(f"{'0' * 32}:0BB8", "", [("", [3000])], id="another-port"),
        pytest.param("0100007F:0050", "starting", [], id="starting"),
    ],
)
def test_a_published_port_without_a_listener_is_found(
    socket: str, health: str, expected: list[object]
) -> None:
    found = listeners.DEAD_PORTS.read(Context(with_container(socket, health)))
    assert [(port["loopback"], port["other_ports"]) for port in found] == expected


@pytest.mark.parametrize(("socket", "count"), [("0100007F:0050", 1), ("00000000:0BB8", 0)])
def test_a_new_container_is_waited_for_only_if_it_listens_on_loopback(
    socket: str, count: int
) -> None:
    found = listeners.DEAD_PORTS.read(Context(with_container(socket, age_s=5)))
    findings = listeners.CHECKS[0].judge(Facts({"try.listeners": found}, {}))
    assert [finding.is_transient for finding in findings] == [True] * count


@pytest.mark.parametrize("is_restarting", [True, False])
def test_a_container_in_a_restart_loop_is_found_by_its_files(is_restarting: bool) -> None:
    probes = with_container("")
    path = f"{ROOT}/containers/4f/config.v2.json"
    config = json.loads(probes.files[path]) | {"RestartCount": 9}
    config["State"] |= {"Restarting": is_restarting, "ExitCode": 7}
    probes.files[path] = json.dumps(config)
    loop = {"name": "web", "restarts": 9, "error": "", "status": 7, "is_killed": False}
    assert RESTART_LOOPS.read(Context(probes)) == ([loop] if is_restarting else [])


@pytest.mark.parametrize(("label", "count"), [("a", 1), (PROBE_LABEL, 0)])
def test_the_container_of_diagnose_is_not_one_of_the_owners(label: str, count: int) -> None:
    assert len(stored_containers.read_all(with_container("", label=label), ROOT)) == count
