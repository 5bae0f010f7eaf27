"""Classic or native: what is asked for, what was recorded, and what the Engine can."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from nodeagent.agent.steps import swarm_mode
from nodeagent.agent.steps.swarm_mode import Mode
from nodeagent.core import paths
from nodeagent.machine.model import CommandWord, EngineInfo, SwarmInfo
from tests.unit.expect import assert_golden
from tests.unit.fakes import World, make_spec

ENGINES = {
    "none": ("", True),
    "20.10 with Consul": ("20.10.5+dfsg1", True),
    "20.10 without": ("20.10.24+dfsg1", False),
    "23.0": ("23.0.0", True),
    "26.1": ("26.1.5", True),
}
OLD = "20.10 with Consul"
MEMBER = ("of no Swarm", "of a native one by /info", "of a native one on disk")
STATE_FILE = Path("/var/lib/docker/swarm/docker-state.json")


@dataclass(frozen=True)
class Case:
    asked: str = "auto"
    recorded: str = ""
    engine: str = OLD
    security: str = "on"
    member: str = MEMBER[0]

    def decide(self) -> Mode:
        spec = make_spec("server", swarm=f"{{mode: {self.asked}}}")
        if self.security == "off":
            spec = make_spec("server", swarm=f"{{mode: {self.asked}}}", security="off")
        machine = World().machine(spec, "10.10.0.11")
        machine.program.installed_version, machine.program.is_with_consul = ENGINES[self.engine]
        if self.recorded:
            machine.files.texts[paths.SWARM_MODE] = f"{self.recorded}\n"
        if self.member == MEMBER[2]:
            machine.files.texts[STATE_FILE] = "{}"
        state = "pending" if self.member == MEMBER[1] else "inactive"
        return swarm_mode.decide(spec, machine.host, EngineInfo("", {}, SwarmInfo(state)))


def every_case() -> Iterator[Case]:
    """All but those that the spec or the step `identity` lets nobody come to."""
    for asked, security in (("auto", "on"), ("auto", "off"), ("classic", "on"), ("native", "on")):
        recorded = ("", "classic", "native") if security == "on" else ("", "native")
        for was, engine, member in itertools.product(recorded, ENGINES, MEMBER):
            yield Case(asked, was, engine, security, member)


def test_the_swarm_mode_is_as_expected_in_every_case() -> None:
    lines = []
    for title, cases in itertools.groupby(every_case(), lambda case: (case.asked, case.security)):
        lines.append(f"swarm.mode {title[0]}, security {title[1]}")
        for case in cases:
            found = case.decide()
            about = f"recorded {case.recorded or 'nothing'}; Engine {case.engine}, {case.member}"
            cannot = (
                f", which cannot be: {found.classic_obstacle}" if found.classic_obstacle else ""
            )
            what = f"{found.kind}{cannot if found.kind == 'classic' else ''}"
            lines.append(f"  {about:70}  {what}")
            assert found.recorded == case.recorded
            assert found.is_classic == (what == "classic")
    assert_golden("mode.table.txt", "\n".join(lines) + "\n")


def kinds(**fixed: str) -> set[str]:
    """What comes out of all cases that have these."""
    return {
        case.decide().kind
        for case in every_case()
        if all(getattr(case, name) == value for name, value in fixed.items())
    }


@pytest.mark.parametrize(
    ("fixed", "found"),
    [
        pytest.param({"asked": "native"}, {"native"}, id="native-by-the-spec"),
        pytest.param({"asked": "classic"}, {"classic"}, id="classic-by-the-spec"),
        pytest.param({"asked": "auto", "recorded": "classic"}, {"classic"}, id="was-classic"),
        pytest.param({"asked": "auto", "recorded": "native"}, {"native"}, id="was-native"),
        pytest.param({"asked": "auto", "security": "off"}, {"native"}, id="without-security"),
        pytest.param(
            {"asked": "auto", "recorded": "", "member": MEMBER[1]}, {"native"},
            id="member-of-a-native-one-by-info",
        ),
        pytest.param(
            {"asked": "auto", "recorded": "", "member": MEMBER[2]}, {"native"},
            id="member-of-a-native-one-on-disk",
        ),
        pytest.param(
            {"asked": "auto", "recorded": "", "engine": "26.1"}, {"native"}, id="a-newer-engine"
        ),
        pytest.param(
            {"asked": "auto", "recorded": "", "engine": "23.0"}, {"native"}, id="the-first-without"
        ),
        pytest.param(
            {"asked": "auto", "recorded": "", "engine": "20.10 without"}, {"native"},
            id="a-build-without-consul",
        ),
    ],
)  # fmt: skip
def test_some_inputs_decide_the_swarm_mode_by_themselves(
    fixed: dict[str, str], found: set[str]
) -> None:
    assert kinds(**fixed) == found


def test_auto_is_classic_where_it_can_be() -> None:
    assert Case().decide() == Mode("classic")


def test_no_engine_is_given_a_classic_swarms_options_that_cannot_have_them() -> None:
    able = {case.engine for case in every_case() if case.decide().is_classic}
    assert able == {OLD}


@pytest.mark.parametrize(
    ("engine", "why"),
    [
        pytest.param("none", "there is no Docker Engine", id="none"),
        pytest.param(OLD, "", id="20.10"),
        pytest.param(
            "20.10 without", "this build of Docker Engine 20.10.24+dfsg1 has no Consul in it",
            id="a-build-without-consul",
        ),
        pytest.param(
            "23.0", "cluster-store was removed in Docker Engine 23.0 and this is 23.0.0", id="23.0"
        ),
    ],
)  # fmt: skip
def test_an_engine_that_cannot_be_classic_is_given_the_reason(engine: str, why: str) -> None:
    assert Case("classic", engine=engine).decide().classic_obstacle == why


def test_an_engine_that_runs_no_more_is_judged_by_what_is_on_disk() -> None:
    machine = World().machine(make_spec("server"), "10.10.0.11")
    machine.program.installed_version = ENGINES[OLD][0]
    assert swarm_mode.decide(machine.spec, machine.host, None) == Mode("classic")
    machine.files.texts[STATE_FILE] = "{}"
    assert swarm_mode.decide(machine.spec, machine.host, None) == Mode("native")


@pytest.mark.parametrize("flag", ["--data-root=/srv/docker", "--graph=/srv/docker"])
def test_the_data_root_may_be_a_flag_of_the_engines_unit(flag: str) -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    machine.files.write(paths.DAEMON_JSON, '{"data-root": "/mnt/docker"}', 0o644)
    assert swarm_mode.data_root(machine.host) == Path("/mnt/docker")
    command = (CommandWord("/usr/sbin/dockerd", "unit"), CommandWord(flag, "unit"))
    found = machine.systemd.units[paths.ENGINE_UNIT]
    machine.systemd.units[paths.ENGINE_UNIT] = replace(found, command=command)
    assert swarm_mode.data_root(machine.host) == Path("/srv/docker")


def test_a_native_swarm_is_seen_in_the_engines_own_data_root() -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    machine.program.installed_version = "20.10.5+dfsg1"
    machine.files.write(paths.DAEMON_JSON, '{"data-root": "/mnt/docker"}', 0o644)
    assert swarm_mode.decide(machine.spec, machine.host).kind == "classic"
    machine.files.write(Path("/mnt/docker/swarm/docker-state.json"), "{}", 0o600)
    assert swarm_mode.decide(machine.spec, machine.host).kind == "native"
