"""Seeded sequences of the laptop's commands do no harm; without a guard, some do.

`SEEDS=17` or `SEEDS=0-1999` chooses others. A failure shows the commands and what they printed.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nodeagent.machine.ssh.remote_programs import SUCCESS
from tests.unit.laptop.sequences import Sequencer, use_simulated_adapters

BATCH = 25
QUICK_SEEDS, ALL_SEEDS = 25, 2000


def batches() -> list[object]:
    if chosen := os.environ.get("SEEDS"):
        first, _, last = chosen.partition("-")
        return [range(int(first), int(last or first) + 1)]
    return [
        pytest.param(range(first, first + BATCH), id=str(first), marks=marks)
        for first in range(0, ALL_SEEDS, BATCH)
        for marks in [[pytest.mark.full] * (first >= QUICK_SEEDS)]
    ]


@pytest.fixture(autouse=True)
def _adapters(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    use_simulated_adapters(monkeypatch, tmp_path)


@pytest.mark.parametrize("seeds", batches())
def test_no_sequence_does_harm(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    harms = {}
    for seed in seeds:
        sequencer = Sequencer(seed, monkeypatch)
        if sequencer.play():
            print(f"\n-- seed {seed}", *sequencer.log, *sequencer.model.harms, sep="\n")
            harms[seed] = sequencer.model.harms[0]
    assert harms == {}


def nothing(*_arguments: object, **_options: object) -> str:
    return ""


#: The kind of harm, and what replaces the guards against it.
UNGUARDED: dict[str, tuple[str, dict[str, object]]] = {
    "data": ("data", {"laptop.disruption.check": nothing}),
    "quorum": ("quorum", {"shared.disruption._quorums_of": lambda *_: {}}),
    "keys": ("last key", {"laptop.directory.renewal.save_before_reset": lambda *_: []}),
    "identity": ("wrong machine", {"laptop.ssh.shell.CheckedShell._check": nothing}),
    "message": (
        "drained",
        {
            "laptop.ssh.node_state.describe_drained": nothing,
            "laptop.maintenance.Maintenance._report_kept_lock": nothing,
        },
    ),
    "undrain": ("drained", {"tests.unit.laptop.nodes.Shell.undrain": lambda *_: SUCCESS}),
    "maintenance": ("two out", {"laptop.maintenance.Maintenance._has_to_wait": nothing}),
    "earlier-update": ("two out", {"laptop.maintenance.Maintenance._acquire": lambda *_: True}),
    "serial": ("undone", {"laptop.push.serial.refuse_outdated_copy": nothing}),
    "lock": (
        "two at once",
        {"laptop.push.lock.PushLock.take": nothing, "laptop.push.lock.PushLock.confirm": nothing},
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("guard", UNGUARDED)
def test_without_its_guard_a_sequence_does_that_harm(
    guard: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind, replacements = UNGUARDED[guard]
    for name, replacement in replacements.items():
        monkeypatch.setattr(name if name.startswith("tests.") else f"nodeagent.{name}", replacement)
    for seed in range(ALL_SEEDS):
        for harm in Sequencer(seed, monkeypatch).play():
            if harm.startswith(f"{kind}:"):
                print(f"{guard}: seed {seed}: {harm}")
                return
    pytest.fail("no sequence needs this guard")
