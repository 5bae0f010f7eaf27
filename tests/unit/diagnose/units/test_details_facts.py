"""What is read of a unit that does not start, and what the advice does to its files."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from nodeagent.diagnose import run_checks
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.units.details_facts import UNIT_DETAILS, parse_settings
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.units import CASES, DROP_IN, NOT_STARTING
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.test_diagnose import facts_of, judged


def fix_of(name: str) -> tuple[str, ...]:
    facts = facts_of(Case("", "", "", NOT_STARTING[name][1]))
    cause = run_checks.diagnose(facts, only=["unit.docker"]).root_cause
    assert cause is not None
    assert cause.finding is not None
    return cause.finding.fix


@pytest.mark.parametrize(
    ("name", "before", "after"),
    [
        ("second-command", "[Service]\nExecStart=/bin/true\n", None),
        ("user", "[Service]\nNice=1\nUser=nob\n", "[Service]\nNice=1\n#User=nob\n"),
        (
            "relative-command",
            "[Service]\nExecStart=\nExecStart=bin/x \\\n  -D\nNice=1\n",
            "[Service]\n#ExecStart=\n#ExecStart=bin/x \\\n#  -D\nNice=1\n",
        ),
        (
            "flag-after-an-earlier-fault",
            "[Service]\nExecStart=\nExecStart=/usr/sbin/dockerd --no-such 1 --data-root /srv\n",
            "[Service]\nExecStart=\nExecStart=/usr/sbin/dockerd  --data-root /srv\n",
        ),
        (
            "renamed-flag-in-a-variable",
            '[Service]\nEnvironment="OPTS=-g /srv"\n',
            '[Service]\nEnvironment="OPTS=--data-root /srv"\n',
        ),
        (
            "missing-dependency",
            "[Unit]\nRequires=vpn.service containerd.service\n",
            "[Unit]\nRequires=containerd.service\n",
        ),
    ],
)
def test_an_edit_keeps_the_old_file_and_can_be_run_twice(
    tmp_path: Path, name: str, before: str, after: str | None
) -> None:
    file = tmp_path / "o.conf"
    file.write_text(before)
    edit = fix_of(name)[0].replace(DROP_IN, str(file))
    subprocess.run(["sh", "-ec", f"{edit}\n{edit}"], check=True)
    assert (file.read_text() if file.exists() else None) == after
    assert [copy.read_text() for copy in tmp_path.glob("o.conf.*")] == [before]


@pytest.mark.parametrize("name", ["missing-mount", "disk-behind-a-mount"])
def test_no_advice_starts_the_engine_without_its_disk(name: str) -> None:
    assert fix_of(name) == ()


def test_a_consul_in_its_thirtieth_restart_is_not_coming_up() -> None:
    [case] = [each for each in CASES if each.name == "thirty-restarts-while-coming-up"]
    assert judged(case)[1].outcome == "fail"


def test_no_value_of_a_variable_is_kept() -> None:
    settings = parse_settings("/a", 'Environment="PROXY=http://me:pass-word@b" "OPTS=-H tcp://c"')
    assert [(each["value"], each["text"]) for each in settings] == [("-H", "Environment")]


def engine_probes(state: str) -> FakeProbes:
    shown = (
        f"Id=docker.service\nLoadState=loaded\nActiveState={state}\nDropInPaths={DROP_IN}\n"
        "ExecStartPre={ path=/bin/a ; ignore_errors=yes ; pid=7 ; code=exited ; status=1 }\n"
        "ExecStartPre={ path=/bin/b ; ignore_errors=no ; pid=8 ; code=exited ; status=3 }\n"
    )
    return FakeProbes(commands={("systemctl", "show"): shown}, files={DROP_IN: "#\nUser=nob"})


def test_nothing_is_read_of_a_unit_that_runs() -> None:
    assert UNIT_DETAILS.read(Context(engine_probes("active"))) == {}


def test_the_files_and_commands_of_a_failed_unit_are_read_without_a_journal() -> None:
    details = UNIT_DETAILS.read(Context(engine_probes("failed")))["docker.service"]
    assert details["commands"] == [{"name": "ExecStartPre", "position": 1, "state": "failed"}]
    assert [(each["line"], each["name"]) for each in details["settings"]] == [(2, "User")]
