"""Seeded histories of a database: a restore has the right data, or refuses with ways that work.

`SEEDS=17` repeats one, and `SEEDS=0-4999` plays more.
"""

from __future__ import annotations

import os
import random
import re
from dataclasses import dataclass, field, replace

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.core.quantities import DAY_S, HOUR_S, format_time
from tests.unit.agent.operations.restore.history import EMPTY, NAMES, History, Machine, Stored

_FIRST, _, _LAST = os.environ.get("SEEDS", "0-199").partition("-")
SEEDS = range(int(_FIRST), int(_LAST or _FIRST) + 1)
EVENTS = 14
RESTORE = "nodeagent restore demo db"


@dataclass
class Play:
    """One history, and the backups that have to outlast its losses."""

    history: History
    random: random.Random
    kept: list[Stored] = field(default_factory=list)

    def write(self) -> None:
        self.history.pass_hours(self.random.choice((1, 1, 2, 9, 47)))

    def kill_a_backup(self) -> None:
        self.history.write()
        self.history.back_up(self.history.home, NAMES[:1])

    def empty(self) -> None:
        self._lose()
        self.history.home.data = None
        self.history.start(self.history.home)

    def empty_in_place(self) -> None:
        data = self.history.home.data
        if data and data.size > EMPTY and self._own_backups():
            self._lose()
            data.size, data.is_good = EMPTY, False

    def move(self) -> None:
        self.history.start(self.random.choice(list(self.history.nodes.values())))

    def replace(self) -> None:
        machine = self.random.choice([self.history.home, *self.history.nodes.values()])
        if machine is self.history.home:
            self._lose()
        self.history.replace(machine)

    def rehearse(self) -> None:
        """Without the flag, so that it writes to the storage."""
        history, machine = self.history, Machine(self.random.choice("ar"))
        assert history.home.data
        machine.data = replace(
            history.home.data, created=history.now, is_good=False, is_restored=True
        )
        history.rehearsals.append(machine)
        history.back_up(machine)

    def prune(self) -> None:
        for machine in self.history.nodes.values():
            self.history.prune(machine)
        for stored in self.kept:
            assert self.history.find(stored.snapshot.id), stored

    def wrong_clock(self) -> None:
        home = self.history.home
        home.clock_error_s = self.random.choice(
            (400 * DAY_S, 3 * HOUR_S, -3 * HOUR_S, -400 * DAY_S)
        )
        self.history.pass_hours(self.random.choice((1, 3)))
        self.prune()
        home.clock_error_s = 0

    def restore(self) -> None:
        """Type the plain command, and then any of those that are printed."""
        history, command, purpose = self.history, RESTORE, ""
        for _ in range(3):
            try:
                [restore] = history.plan(command)
                break
            except RefusedError as refusal:
                print(command, refusal, sep="\n")
                ways = re.findall(r"^To restore (.*):\n  (nodeagent .*)$", str(refusal), re.M)
                purpose, command = self.random.choice(ways)
        else:
            pytest.fail("the advice goes in a circle")
        if restore.node == history.home.name:
            self._lose()
        log, tables = history.carry_out(restore)
        assert (log.run, log.data) == (tables.run, tables.data), "they are from two times"
        backup = restore.volumes[0].backup
        assert backup
        assert backup.taken_at == log.snapshot.taken_at
        if purpose:
            assert f"on {backup.node} on {format_time(backup.taken_at)}" in purpose
            return
        [machine] = [each for each in history.machines if log in each.stored]
        assert log.data.is_good, "it has taken wrong data without asking"
        assert log.run == max(each.run for each in machine.stored if each.is_whole)

    def _own_backups(self) -> list[Stored]:
        home = self.history.home
        assert home.data
        return [
            each for each in home.stored if each.is_whole and each.data.created == home.data.created
        ]

    def _lose(self) -> None:
        """The last backup of each of the two volumes has to stay, for two days and beyond."""
        self.kept += self._own_backups()[-2:]


@pytest.mark.parametrize("seeds", [SEEDS[start::10] for start in range(10)], ids=range(10))
def test_a_restore_has_the_data_that_it_names_and_retention_keeps_it(seeds: range) -> None:
    for seed in seeds:
        print(f"seed {seed}")
        play = Play(History(), random.Random(seed))
        play.history.back_up(play.history.home, is_old_release=seed % 3 == 0)
        play.history.recorded = play.history.home if seed % 2 else None
        events = [play.write] * 4 + [play.restore] * 2 + [play.prune, play.kill_a_backup]
        events += [play.empty, play.empty_in_place, play.move, play.replace]
        events += [play.rehearse, play.wrong_clock]
        for event in play.random.choices(events, k=EVENTS):
            print(event.__name__)
            event()
        play.prune()
        play.restore()
