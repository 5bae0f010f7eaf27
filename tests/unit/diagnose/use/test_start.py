"""Why the test container does not start."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.facts import SOCKET
from nodeagent.diagnose.use import start
from nodeagent.diagnose.use.start import CONTAINER_START
from nodeagent.machine.probes.protocol import ContainerRun, HttpResponse, Stat
from nodeagent.shared.findings import Facts
from nodeagent.shared.fixes import safe
from tests.unit.diagnose.cases.active_probes import SHIM
from tests.unit.diagnose.probes import FakeProbes

ROOT = "/var/lib/docker"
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
