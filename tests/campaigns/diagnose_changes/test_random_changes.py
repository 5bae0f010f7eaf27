"""`diagnose` on damages to what is the owner's: it names what was touched, and never says OK.

Each is done to a healthy node whose baseline has just been recorded. It counts only if its proof
shows that something has stopped working. Then the first finding's `fix` is followed to the letter,
and nothing may be lost by it.

| variable | |
|---|---|
| `NODEAGENT_OWNERS_DAMAGES` | how many count, of both roles together |
| `NODEAGENT_OWNERS_SEED` | which ones; without it, others after each commit |
| `NODEAGENT_OWNERS_WITHOUT` | `1:130` leaves out the first 130 that seed 1 draws for each role |
| `NODEAGENT_OWNERS_LOG` | a file for what has come out; a later run goes on behind it |
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests import time_limits
from tests.lab.clusters import owners_pair
from tests.lab.clusters.owners_pair import NAMES, ROLES, Node
from tests.lab.faults import damage_table, owners_damages
from tests.lab.faults.damage_draws import (
    HEALTHY_CHECKS,
    NAMED,
    NAMED_OF_A_FEW,
    is_alarm,
    record_baseline,
    seed,
)
from tests.lab.faults.damage_table import Result
from tests.lab.faults.owners_damages import outcomes
from tests.lab.faults.owners_damages.damage import OwnersDamage
from tests.lab.faults.owners_damages.outcomes import OwnersOutcome
from tests.lab.observers.diagnosis import diagnose, first_finding, wait_healthy
from tests.lab.rig.host import CommandError, LabError, wait_until
from tests.lab.rig.lab import Lab, Machine

#: How many damages CI takes: one of each kind for each role.
SAMPLE = 26
#: From so many on, `NAMED` of them have to be named, and none may get an OK.
MANY = 200
#: For as long a damage may take to do harm, `diagnose` to make up its mind, advice to work, and a
#: node to be healthy after the restore.
HARM_S, LOOK_S, REPAIR_S, RESTORE_S = 10, 45, 4, 150
#: A line of advice that is for a person: a comment, or one that opens an editor or a pager.
FOR_A_PERSON = re.compile(
    r"\s*#|(.*[|;&]\s*)?(sudo )?"
    r"(\"?\$\{?(EDITOR|PAGER|VISUAL)|(editor|sudoedit|vim?|nano|less|more|pager|systemctl edit)\b)"
)
#: Advice that would reach beyond a machine: the clock, the kernel and the disk are the box's.
FOR_THE_BOX = re.compile(
    r"\b(modprobe|rmmod|insmod|hwclock|ntpdate|chronyc|swapo(n|ff)|timedatectl set-)"
    r"|\bdate .*(-s|--set)\b|remount(?!\S*bind)\S* (/var/lib|/ |/$)"
)


@pytest.fixture(scope="module")
def pair(lab: Lab) -> Iterator[list[Machine]]:
    with owners_pair.furnished(lab) as machines:
        yield machines


@pytest.mark.parametrize("role", ROLES)
def test_diagnose_names_what_was_damaged_and_its_advice_loses_nothing(
    lab: Lab, pair: list[Machine], role: str, capsys: pytest.CaptureFixture[str]
) -> None:
    count = int(os.environ.get("NODEAGENT_OWNERS_DAMAGES", SAMPLE))
    log = os.environ.get("NODEAGENT_OWNERS_LOG", os.devnull)
    chosen_seed = int(os.environ.get("NODEAGENT_OWNERS_SEED") or seed())
    done = [outcome for outcome in outcomes.read(log) if outcome.role == role]
    node = owners_pair.node(pair, role)
    possible = owners_damages.every(node)
    has_baseline = ensure_baseline(node)
    for damage in draw(possible, role, chosen_seed, os.environ.get("NODEAGENT_OWNERS_WITHOUT", "")):
        if sum(outcome.has_harmed for outcome in done) >= count / len(ROLES):
            break
        if any(outcome.damage == str(damage) for outcome in done):
            continue
        time_limits.begin_anew()
        began = time.monotonic()
        belongings = node.belongings()
        outcome = replace(examine(node, damage, belongings), is_remembered=has_baseline)
        try:
            has_baseline = restore(node, damage)
            lost = sorted({*outcome.lost, *missing(node, belongings)})
        except (LabError, ValueError) as error:  # the latter of `diagnose`'s answer
            lost = sorted({*outcome.lost, *missing(node, belongings)})
            outcome = replace(outcome, renewed_for=str(error)[:1000])
            owners_pair.renew(lab, pair)
            node = owners_pair.node(pair, role)
            has_baseline = ensure_baseline(node)
        seconds = round(time.monotonic() - began, 1)
        done.append(replace(outcome, lost=lost, is_whole=not lost, seconds=seconds))
        damage_table.note(log, done[-1])
        with capsys.disabled():
            print(f"\n{done[-1]}", end="")
    with capsys.disabled():
        print(f"\n{role}, seed {chosen_seed}, of {len(possible)}:\n{outcomes.summary(done)}")
    assert {outcome.damage: outcome.lost for outcome in done if outcome.lost} == {}
    counted = [outcome for outcome in done if outcome.has_harmed]
    assert len(counted) >= count / len(ROLES), "too few damages have done harm"
    missed = [outcome for outcome in counted if outcome.result in ("silent", "wrong")]
    share = NAMED if count >= MANY else NAMED_OF_A_FEW
    assert len(counted) - len(missed) >= share * len(counted), list(map(str, missed))
    if count >= MANY:
        assert [outcome.damage for outcome in missed if outcome.result == "silent"] == []


def draw(possible: list[OwnersDamage], role: str, number: int, without: str) -> list[OwnersDamage]:
    """Return them in the order of a seed, `without` the first ones of another: `SEED:COUNT`."""
    if without:
        other_seed, count = map(int, without.split(":"))
        known = set(draw(possible, role, other_seed, "")[:count])
        possible = [damage for damage in possible if damage not in known]
    return owners_damages.shuffled(possible, 2 * number + ROLES.index(role))


def ensure_baseline(node: Node) -> bool:
    """Wait until a node is healthy, else `LabError`; returns whether its baseline is recorded."""
    if record_baseline(node.machine):
        return True
    wait_healthy(node.machine, RESTORE_S)
    return record_baseline(node.machine)


def restore(node: Node, damage: OwnersDamage) -> bool:
    """Take a damage back and wait until all works; returns and raises as `settle` does."""
    node.shell(damage.restore, damage.runs_on)
    node.wait_working(RESTORE_S, damage.proof)
    return ensure_baseline(node)


def examine(node: Node, damage: OwnersDamage, belongings: set[str]) -> OwnersOutcome:
    """Do one damage, ask `diagnose`, and follow its advice."""
    outcome = OwnersOutcome(
        role=node.role,
        kind=damage.kind,
        damage=str(damage),
        result="wrong",
        message="",
        is_repaired=False,
        is_whole=True,
    )
    node.shell(damage.inject, damage.runs_on)
    if not comes_true(lambda: not node.passes(damage.proof), HARM_S):
        return replace(outcome, has_harmed=False)
    try:
        result, answer = look(node, damage)
    except (LabError, AssertionError, ValueError) as error:
        return replace(outcome, message=f"diagnose has no answer: {error}"[:1000])
    finding = first_finding(answer) if is_alarm(answer) else {}
    message = answer["verdict"]["sentence"]
    outcome = replace(outcome, result=result, message=message, finding=finding)
    commands = [line for line in finding.get("fix", ()) if is_to_be_run(line)]
    if result == "mended" or not commands:
        return replace(outcome, is_repaired=result == "mended")
    still_there = belongings & node.belongings()  # a damage may hide some
    for command in commands:
        with contextlib.suppress(LabError):  # one that follows a log has no end
            node.shell(command, timeout_s=30)
    is_repaired = comes_true(lambda: node.passes(damage.proof), REPAIR_S)
    return replace(outcome, is_repaired=is_repaired, lost=missing(node, still_there))


def look(node: Node, damage: OwnersDamage) -> tuple[Result, dict[str, Any]]:
    """Ask `diagnose` until something is wrong, or nothing is; return what it says then."""
    answers: list[dict[str, Any]] = []

    def has_decided() -> bool:
        pause = ("--wait", "--timeout=2") if answers else ()
        answers.append(diagnose(node.machine, *pause)[1])
        last = [answer["verdict"]["outcome"] for answer in answers[-HEALTHY_CHECKS:]]
        return is_alarm(answers[-1]) or last == ["ok"] * HEALTHY_CHECKS

    comes_true(has_decided, LOOK_S)
    answer = answers[-1]
    if is_alarm(answer):
        finding = first_finding(answer)
        if damage.is_named_in("\n".join([finding["cause"], *finding["evidence"]])):
            return "named", answer
    if node.passes(damage.proof):
        return "mended", answer
    return "silent" if answer["verdict"]["outcome"] == "ok" else "wrong", answer


def is_to_be_run(line: str) -> bool:
    return not FOR_A_PERSON.match(line) and not FOR_THE_BOX.search(line)


def missing(node: Node, belongings: set[str]) -> list[str]:
    """Return those that are not there, after the time that an Engine needs to start."""
    left = set(belongings)

    def are_all_seen() -> bool:
        left.difference_update(node.belongings())
        return not left

    with contextlib.suppress(LabError):  # the machine is off
        comes_true(are_all_seen, 15)
    return sorted(left)


def comes_true(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Whether it does in that time. What it raises is raised here, unlike the end of the time."""
    deadline = time.monotonic() + timeout_s

    def result() -> str:
        try:
            if condition():
                return "true"
        except CommandError as error:  # `wait_until` would try again, and here without an end
            raise LabError(str(error)) from error
        return "too late" if time.monotonic() >= deadline else ""

    return wait_until(result, math.inf, "a condition") == "true"


def test_a_command_that_is_late_ends_the_wait_for_a_condition() -> None:
    errors = [CommandError("nodeagent diagnose: no end within 60 s")]

    def is_late_once() -> bool:
        if errors:
            raise errors.pop()
        return True

    with pytest.raises(LabError, match="no end within 60 s"):
        comes_true(is_late_once, 10)


def made_up(kind: str, number: int = 0, names: tuple[str, ...] = ()) -> OwnersDamage:
    return OwnersDamage(kind, str(number), "", "", names, NAMES)


def test_kinds_alternate_in_the_same_order_for_the_same_seed() -> None:
    made = [made_up(kind, number) for kind in ("apt", "ports") for number in range(9)]
    made.append(made_up("clocks"))
    drawn = owners_damages.shuffled(made, 1)
    assert drawn == owners_damages.shuffled(made, 1) != owners_damages.shuffled(made, 2)
    assert Counter(damage.kind for damage in drawn[:5]) == {"apt": 2, "ports": 2, "clocks": 1}
    assert Counter(drawn) == Counter(made)


def test_a_draw_can_leave_out_those_of_an_earlier_one() -> None:
    made = [made_up(kind, number) for kind in ("apt", "ports") for number in range(9)]
    assert set(draw(made, "worker", 2, "1:5")) == set(draw(made, "worker", 1, "")[5:])


@pytest.mark.parametrize(
    ("text", "is_named"),
    [("new: --dport 80 -j DROP", True), ("DPORT 80", True), ("--dport 8080", False)],
)
def test_a_part_of_a_number_names_nothing(text: str, is_named: bool) -> None:
    assert made_up("firewall", names=("dport 80",)).is_named_in(text) == is_named


@pytest.mark.parametrize(
    ("line", "is_run"),
    [
        ("mount -o remount,rw /mnt/disk", True),
        ("docker start more", True),
        ("# ask who has done it", False),
        ("editor /etc/fstab", False),
        ("journalctl -u docker | less", False),
        ("modprobe overlay", False),
        ("timedatectl set-ntp true", False),
        ("mount -o remount,ro /var/lib/docker", False),
    ],
)
def test_advice_is_run_unless_it_is_for_a_person_or_for_the_box(line: str, is_run: bool) -> None:
    assert is_to_be_run(line) == is_run


def test_a_damage_without_harm_is_counted_separately(tmp_path: Path) -> None:
    log = str(tmp_path / "log")
    named = OwnersOutcome(
        role="server",
        kind="apt",
        damage="apt: x",
        result="named",
        message="x",
        is_repaired=True,
        is_whole=True,
        finding={"fix": ["rm x"]},
    )
    noted = [named, replace(named, result="silent"), replace(named, has_harmed=False)]
    for outcome in noted:
        damage_table.note(log, outcome)
    assert outcomes.read(log) == noted
    lines = outcomes.summary(noted).splitlines()
    assert {"| apt | 2 | 1 | 0 | 1 |", "silent: 1", "no harm, and not counted: 1"} <= set(lines)
