"""What is tried on every node, without a baseline: a container, layers, names and listeners."""

from __future__ import annotations

import hashlib
import json
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose import diagnose
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.containers import RESTART_LOOPS
from nodeagent.diagnose.engine.facts import SOCKET
from nodeagent.diagnose.use import listeners, start
from nodeagent.diagnose.use.names import CLUSTER_NAMES
from nodeagent.diagnose.use.start import CONTAINER_START, DAMAGED_IMAGES
from nodeagent.machine.docker import stored_containers
from nodeagent.machine.probes.protocol import PROBE_LABEL, ContainerRun, HttpResponse, Stat
from nodeagent.shared.findings import Facts
from nodeagent.shared.fixes import safe
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.tried_on_node import SHIM, damage
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.services.test_connections import timestamp
from tests.unit.diagnose.test_diagnose import facts_of
from tests.unit.fakes import make_spec

ROOT = "/var/lib/docker"
NAME = "consul.service.consul"
FAILED_MOUNT = f"open {ROOT}/overlay2/b/link: no such file or directory"
NO_SHIM = 'runtime "io.containerd.runc.v2" binary not installed "containerd-shim-runc-v2"'


def engine(files: dict[str, str], **answers: Any) -> FakeProbes:
    probes = FakeProbes(files=files)
    probes.commands["systemctl",] = "Id=docker.service\nActiveState=active\n"
    for path, body in answers.items():
        probes.answers[f"{SOCKET}/{path}"] = HttpResponse(200, {}, body)
    return probes


@pytest.mark.parametrize(
    ("mode", "state"), [(0o644, "not executable"), (0o755, "fails"), (0, "missing")]
)
def test_the_program_that_the_engine_names_is_examined(mode: int, state: str) -> None:
    probes = engine({})
    probes.container_run = ContainerRun(stage="start", status=500, error=NO_SHIM)
    probes.commands["dpkg-query",] = f"containerd: {SHIM}\n"
    probes.stats = {SHIM: Stat(mode, 0, 1, 0)} if mode else {}
    program = CONTAINER_START.read(Context(probes))["program"]
    assert program is not None
    assert (program["path"], program["state"], program["package"]) == (SHIM, state, "containerd")


def test_a_script_that_hides_the_real_program_is_renamed() -> None:
    probes = engine({})
    probes.container_run = ContainerRun(stage="start", status=500, error=NO_SHIM)
    script = SHIM.replace("/usr/", "/usr/local/")
    probes.stats = dict.fromkeys((script, SHIM), Stat(0o755, 0, 1, 0))
    facts = Facts({CONTAINER_START.name: CONTAINER_START.read(Context(probes))}, {})
    (finding,) = start.CHECKS[0].judge(facts)
    assert f"comes before {SHIM}" in finding.evidence[0]
    assert finding.fix == (safe(f"mv -nT {script} {script}.0"),)


def test_a_late_container_is_not_known_on_a_busy_machine() -> None:
    late = ContainerRun(stage="start", is_late=True)
    with pytest.raises(HostError):
        CONTAINER_START.read(Context(FakeProbes(container_run=late, timeout_factor=3.0)))


@pytest.mark.parametrize("gone", ["", "l/B", "b/link", "b/lower", "a/link"])
def test_the_missing_path_of_a_layer_is_found_with_its_image(gone: str) -> None:
    top = hashlib.sha256(b"sha256:aa sha256:bb").hexdigest()
    store = f"{ROOT}/image/overlay2"
    config = {"rootfs": {"diff_ids": ["sha256:aa", "sha256:bb"]}}
    files = {f"{store}/imagedb/content/sha256/0a": json.dumps(config)}
    files[f"{store}/repositories.json"] = '{"Repositories": {"web": {"web:1": "sha256:0a"}}}'
    files |= {
        f"{store}/layerdb/sha256/{top}/parent": "sha256:aa",
        f"{ROOT}/overlay2/b/lower": "l/A",
    }
    for layer, name in (("aa", "a"), (top, "b")):
        files |= {f"{store}/layerdb/sha256/{layer}{end}": name for end in ("", "/cache-id")}
        for path in (name, f"{name}/diff", f"{name}/link", f"l/{name.upper()}"):
            files[f"{ROOT}/overlay2/{path}"] = name.upper()
    files.pop(f"{ROOT}/overlay2/{gone}", None)
    probes = engine(files, info={"Driver": "overlay2", "DockerRootDir": ROOT}, version={})
    found = DAMAGED_IMAGES.read(Context(probes))
    assert [(each["missing"][0]["path"], each["images"][0]["tags"]) for each in found] == (
        [(f"{ROOT}/overlay2/{gone}", ["web:1"])] if gone else []
    )


@pytest.mark.parametrize(("line", "status"), [("ready", "warn"), (FAILED_MOUNT, "fail")])
def test_a_damaged_image_is_a_failure_once_the_engine_could_not_mount_it(
    line: str, status: str
) -> None:
    changes = damage() | {"engine.log": lambda log: {**log, "lines": [line]}}
    cause = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["use.images"]).root_cause
    assert cause is not None
    assert cause.finding is not None
    assert cause.status == status
    assert (line in cause.finding.evidence) == (status == "fail")


@pytest.mark.parametrize(
    ("consul", "found", "is_set_up", "is_wrong"),
    [
        pytest.param("10.0.0.1 10.0.0.2", "10.0.0.2", True, False, id="one-of-the-servers"),
        pytest.param("10.0.0.1", "10.9.9.9", True, True, id="another-address"),
        pytest.param("10.0.0.1", "", True, True, id="no-address"),
        pytest.param("SERVFAIL", "", True, False, id="an-election"),
        pytest.param("10.0.0.1", "", False, False, id="adopted"),
    ],
)
def test_a_name_that_resolves_differently_from_consuls_answer_is_reported(
    consul: str, found: str, is_set_up: bool, is_wrong: bool
) -> None:
    probes = FakeProbes(dns_answers={(NAME, "A"): consul})
    probes.files = {str(paths.DNS_ENVIRONMENT): ""} if is_set_up else {}
    probes.name_addresses = {NAME: (found,)} if found else {}
    context = Context(probes)
    context.__dict__["spec"] = make_spec()
    assert bool(CLUSTER_NAMES.read(context)) == is_wrong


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
