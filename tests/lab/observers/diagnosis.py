"""Runs `nodeagent diagnose` on a machine, and waits for what it finds."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from typing import Any

from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Machine


def diagnose(machine: Machine, *words: str) -> tuple[int, dict[str, Any]]:
    """Its exit code and its JSON."""
    done = machine.run("nodeagent", "diagnose", "--json", *words, check=False, timeout_s=60)
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout)


def wait_healthy(machine: Machine, timeout_s: float, *words: str) -> None:
    """Wait until `diagnose` finds nothing; it does the waiting itself, which costs less."""
    wait = ("--json", "--wait", f"--timeout={timeout_s:g}")
    done = machine.run(
        "nodeagent", "diagnose", *wait, *words, check=False, timeout_s=timeout_s + 60
    )
    said = json.loads(done.stdout)
    if said["verdict"]["outcome"] != "ok":
        why = f"{said['verdict']['sentence']} {said['unknown'] or ''}"
        raise LabError(f"{machine.name} is not healthy after {timeout_s:g} s: {why}")


@contextlib.contextmanager
def paused(machine: Machine, *, really: bool = True) -> Iterator[None]:
    """Its agent repairs nothing meanwhile."""
    if really:
        machine.run("nodeagent", "pause", "a", "fault")
    try:
        yield
    finally:
        if really:
            machine.run("nodeagent", "resume", check=False)


def first_finding(verdict: dict[str, Any]) -> dict[str, Any]:
    said = verdict["verdict"]
    for row in verdict["checks"]:
        if (row["id"], row["cause"]) == (said["check"], said["cause"]):
            return dict(row)
    raise AssertionError(f"no check says it: {said}")


def record_baseline(machine: Machine) -> None:
    def is_recorded() -> bool | Waiting:
        done = machine.run("nodeagent", "changes", "--record-baseline", check=False, timeout_s=120)
        return done.returncode == 0 or Waiting(done.stdout + done.stderr)

    wait_healthy(machine, 120)
    wait_until(is_recorded, 120, "the node's baseline to be recorded")


def finding_with(machine: Machine, check: str, *words: str) -> dict[str, Any]:
    """Wait until the first finding is this check's, and return it; it has all these words."""

    def found() -> dict[str, Any] | Waiting:
        said = diagnose(machine)[1]
        if said["verdict"]["check"] != check:
            return Waiting(said["verdict"])
        finding = first_finding(said)
        text = " ".join([finding["cause"], *finding["evidence"]])
        return finding if all(word in text for word in words) else Waiting(finding)

    finding = wait_until(found, 90, f"{check} to say {words}")
    print(f"\n{machine.sh('nodeagent diagnose', check=False, timeout_s=60)}")
    return finding
