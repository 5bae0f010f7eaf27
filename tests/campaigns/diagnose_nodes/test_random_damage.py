"""`diagnose` on damages that nobody listed: it names what was touched, and its advice repairs it.

`damages.every` makes several hundred for one node. Each is done to a healthy machine, with its
agent at work or paused. The first finding must name what was touched, unless the agent has fixed
it by then. Then the printed `fix` is followed to the letter, and nothing may be lost by it.

A run takes a few, others after each commit. `NODEAGENT_DAMAGES=all` takes all, and a number so
many. All of them take hours: with `NODEAGENT_DAMAGES_LOG=FILE`, what has come out is kept there,
and a later run goes on behind it. `damage_table.py` counts it. Labs side by side each take a
`NODEAGENT_DAMAGES_SHARE`: 1/2 and 2/2.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core import paths
from tests import time_limits
from tests.lab.clusters import cluster
from tests.lab.faults import damage_table, damages
from tests.lab.faults.damage_draws import HEALTHY_CHECKS, NAMED, NAMED_OF_A_FEW, seed
from tests.lab.faults.damage_table import Outcome, Result
from tests.lab.faults.damages import Damage
from tests.lab.observers.diagnosis import diagnose, first_finding, wait_healthy
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

ADDRESSES = {"server-g1": "10.10.6.61", "worker-g1": "10.10.6.62"}
#: How many damages CI takes of each machine.
SAMPLE = 9
#: For this long a fault may be under repair; after two minutes the agent is stuck.
LOOK_S = 150
#: What begins a line of advice that is a command, and no instruction for a person.
COMMAND = re.compile(
    r"(apt-get|chmod|chown|docker|dpkg|ip|journalctl|kill|mv|nodeagent|rm|sysctl|systemctl) "
)
#: What is the owner's and the cluster's, as far as a wrong repair can take it away.
BELONGINGS = (
    "docker info -f '{{.Swarm.LocalNodeState}}'; docker volume ls -q; cat /root/owners; hostname"
)


@pytest.fixture(scope="module")
def pair(lab: Lab) -> Iterator[list[Machine]]:
    with cluster.ready(make(lab)) as machines:
        furnish(machines)
        yield machines


def make(lab: Lab) -> list[Machine]:
    file = cluster.cluster_file(lab, servers=1, join=[ADDRESSES["server-g1"]])
    return cluster.make(lab, file, ADDRESSES)


def furnish(machines: list[Machine]) -> None:
    """Give each machine something of its owner's, which is not to be lost."""
    for machine in machines:
        machine.sh("echo mine >/root/owners; docker volume create mine")
    damages.furnish(machines[0])
    for machine in machines:
        wait_healthy(machine, 180)
        machine.run("nodeagent", "changes", "--record-baseline", timeout_s=120)


def renew(pair: list[Machine]) -> None:
    """Put new machines in place of a pair that did not recover."""
    for machine in pair:
        machine.destroy()
    pair[:] = make(pair[0].lab)
    for machine in pair:
        machine.boot()
    cluster.wait_ready(pair)
    furnish(pair)


@pytest.mark.parametrize("role", ["server", "worker"])
def test_diagnose_names_what_was_damaged_and_its_advice_loses_nothing(
    pair: list[Machine], role: str, capsys: pytest.CaptureFixture[str]
) -> None:
    position = ("server", "worker").index(role)
    machine, other = pair[position], pair[1 - position]
    wait_healthy(machine, 180)
    possible = damages.every(machine, other)
    asked_for = os.environ.get("NODEAGENT_DAMAGES", str(SAMPLE))
    count = len(possible) if asked_for == "all" else int(asked_for)
    log = os.environ.get("NODEAGENT_DAMAGES_LOG", os.devnull)
    outcomes = [outcome for outcome in damage_table.read(log) if outcome.role == role]
    done = {outcome.damage for outcome in outcomes}
    chosen = damages.sample(possible, seed(), count)
    share, shares = map(int, os.environ.get("NODEAGENT_DAMAGES_SHARE", "1/1").split("/"))
    for number, damage in enumerate(chosen):
        if str(damage) in done or number // 2 % shares != share - 1:
            continue
        time_limits.begin_anew()
        is_paused = (number + seed()) % 2 == 1
        try:
            outcome = examine(pair[position], damage, is_paused=is_paused)
        except (LabError, AssertionError, ValueError) as error:  # the latter of `diagnose`'s answer
            outcome = lost(role, damage, error)
            renew(pair)
        outcomes.append(outcome)
        damage_table.note(log, outcome)
        with capsys.disabled():
            print(f"\n{outcome}", end="")
    results = Counter(outcome.result for outcome in outcomes)
    with capsys.disabled():
        print(f"\n{machine.name}: {dict(results)} of {len(possible)} possible damages")
    assert [str(outcome) for outcome in outcomes if not outcome.is_whole] == []
    right = (results["named"] + results["mended"]) / len(outcomes)
    assert right >= (NAMED if count > 100 else NAMED_OF_A_FEW), list(map(str, outcomes))


def examine(machine: Machine, damage: Damage, *, is_paused: bool) -> Outcome:
    """Do one damage, follow the advice, and make the machine whole again."""
    state = shell(machine, damage.state)
    belongings = shell(machine, BELONGINGS)
    if is_paused:
        machine.run("nodeagent", "pause", "a", "damage")
    try:
        shell(machine, damage.inject)
        damaged_state = shell(machine, damage.state)
        shell(machine, damage.notice)
        result, verdict = look(machine, damage, state, damaged_state)
        if result in ("named", "wrong"):
            follow(machine, verdict, damage)
    finally:
        if is_paused:
            machine.run("nodeagent", "resume", check=False)
    is_repaired = result == "mended" or is_healthy_within(machine, 30)
    is_whole = shell(machine, BELONGINGS) == belongings
    needs_restoring = shell(machine, damage.state) != state or not is_repaired
    if needs_restoring:
        shell(machine, damage.restore)
    if needs_restoring or result == "mended":  # else it was seen healthy a moment ago
        wait_healthy(machine, 180)
    is_whole = is_whole or shell(machine, BELONGINGS) == belongings
    return Outcome(
        role=machine.name.partition("-")[0],
        kind=damage.kind,
        damage=str(damage),
        result=result,
        message=verdict["verdict"]["sentence"],
        is_repaired=is_repaired,
        is_whole=is_whole,
    )


def lost(role: str, damage: Damage, error: Exception) -> Outcome:
    """Return what came of a damage after which the machine did not recover, restored or not."""
    return Outcome(
        role=role,
        kind=damage.kind,
        damage=str(damage),
        result="wrong",
        message=f"it did not recover: {error}"[:300],
        is_repaired=False,
        is_whole=False,
    )


def shell(machine: Machine, script: str) -> str:
    """Return what a script prints, whatever fails in it."""
    return machine.run("sh", "-c", script, check=False, timeout_s=120).stdout


def look(
    machine: Machine, damage: Damage, state: str, damaged_state: str
) -> tuple[Result, dict[str, Any]]:
    """Ask `diagnose` until something is wrong, or nothing is; return what it says then.

    What the agent has made anew, such as a certificate, is repaired without being as it was.
    """
    well_looks = 0
    verdict: dict[str, Any] = {}

    def result() -> Result | Waiting:
        nonlocal well_looks, verdict
        pause = ("--wait", "--timeout=2") if verdict else ()
        _, verdict = diagnose(machine, *pause)
        outcome = verdict["verdict"]["outcome"]
        if outcome in ("fail", "warn"):
            return "named" if names(verdict, damage) else "wrong"
        well_looks = well_looks + 1 if outcome == "ok" else 0
        if well_looks > 1:
            state_now = shell(machine, damage.state)
            is_another = damage.is_replaceable and state_now != damaged_state
            if state_now == state or is_another:
                return "mended"
        return "silent" if well_looks >= HEALTHY_CHECKS else Waiting(verdict["verdict"])

    try:
        return wait_until(result, LOOK_S, f"diagnose to say something of {damage}"), verdict
    except LabError:  # for as long the node was on its way
        return "silent", verdict


def names(verdict: dict[str, Any], damage: Damage) -> bool:
    """Whether the first finding says what was touched."""
    finding = first_finding(verdict)
    text = " ".join([finding["cause"], *finding["evidence"]]).lower()
    return any(name.lower() in text for name in damage.names)


def follow(machine: Machine, verdict: dict[str, Any], damage: Damage) -> None:
    """Do what the first finding advises, up to the first line that only a person can follow."""
    for command in first_finding(verdict)["fix"]:
        if not COMMAND.match(command):
            return
        if command.startswith("apt-get install --reinstall"):
            shell(machine, damage.restore)  # the lab's machines reach no mirror
            return
        shell(machine, command)


def is_healthy_within(machine: Machine, timeout_s: float) -> bool:
    with contextlib.suppress(LabError):
        wait_healthy(machine, timeout_s)
        return True
    return False


def test_a_sample_has_all_kinds_and_is_the_same_for_the_same_seed() -> None:
    made = [
        Damage(kind, str(number), "", "", ()) for kind in ("file", "unit") for number in range(9)
    ]
    drawn = damages.sample(made, 1, 4)
    assert drawn == damages.sample(made, 1, 4)
    assert drawn != damages.sample(made, 2, 4)
    assert Counter(damage.kind for damage in drawn) == {"file": 2, "unit": 2}
    assert len(damages.sample(made, 1, 99)) == len(made)


def test_outcomes_are_kept_and_counted_by_kind(tmp_path: Path) -> None:
    log = str(tmp_path / "log")
    assert damage_table.read(log) == []
    named = Outcome(
        role="server",
        kind="file gone",
        damage="file gone: /x",
        result="named",
        message="/x is not there",
        is_repaired=True,
        is_whole=True,
    )
    outcomes = [named, replace(named, result="silent"), replace(named, kind="unit frozen")]
    for outcome in outcomes:
        damage_table.note(log, outcome)
    assert damage_table.read(log) == outcomes
    assert damage_table.table(outcomes).splitlines() == [
        "| file gone | 2 | 1 | 0 | 1 |",
        "| unit frozen | 1 | 1 | 0 | 0 |",
        "| all | 3 | 2 | 0 | 1 |",
    ]


def test_a_consul_that_ended_while_containerd_was_down_runs_again(pair: list[Machine]) -> None:
    """The System Engine is not told, and goes on calling the container running."""
    server = pair[0]
    wait_healthy(server, 180)
    server.run("systemctl", "start", paths.SYSTEM_ENGINE_UNIT, timeout_s=60)
    system_docker = f"docker -H unix://{paths.SYSTEM_ENGINE_SOCKET}"
    inspect = f"{system_docker} inspect -f '{{{{.State.Pid}}}}' consul"

    def container() -> str | Waiting:
        return shell(server, inspect).strip().strip("0") or Waiting("no container")

    wait_until(container, 60, "Consul to be a container")
    cluster.wait_ready([server])
    pid = server.sh(inspect).strip()
    shim = server.sh(f"ps -o ppid= -p {pid}").strip()
    server.sh(f"systemctl stop containerd; kill -9 {shim} {pid}; systemctl start containerd")

    def runs_again() -> bool | Waiting:
        new_pid = shell(server, inspect).strip()
        return new_pid not in ("", "0", pid) or Waiting(new_pid)

    wait_until(runs_again, 90, "Consul to run again")
    cluster.wait_ready([server])
    server.reboot()
    cluster.wait_ready([server])
    assert cluster.consul_pid(server), "it is in no Engine any more"
