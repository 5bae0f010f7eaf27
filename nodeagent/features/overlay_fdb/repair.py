"""Puts back the rows of overlay networks that the Engine has lost (machine/overlay_fdb.py).

Where the Engine finds an entry that it has not written, it gives up half way. Therefore:

- No neighbour is written, and a row only for a neighbour that the Engine has written.
- Only what two looks in a row ask for is done: the Engine may be between its two writes.
- A row that was put back goes with its neighbour, where the Engine does not remove it.
- A row that names another node than the Swarm does is replaced.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.machine.overlay_fdb import Endpoints, Neighbour, Overlays, Row, Tables
from nodeagent.machine.protocols import Clock, Files

log = logging.getLogger(__name__)

SHORTEST_S = 0.5  # between two looks
LONGEST_S = 60.0  # likewise
ASK_S = 3600.0  # between two questions to the Engine about tables that look right


def missing_rows(tables: Tables, endpoints: Endpoints, seen: Collection[Row] = ()) -> set[Row]:
    """Return the rows that the neighbours need and lack; `seen` has those of earlier looks."""
    needed = set()
    for device, mac, address in tables.neighbours:
        if endpoints.nodes.get(address):
            needed.add(Row(device, mac, endpoints.nodes[address]))
    needed |= _balancers_rows(tables, endpoints, seen)
    claims = Counter((row.device, row.mac) for row in needed)
    # An owner can give two containers the same MAC address.
    return {row for row in needed - tables.rows if claims[row.device, row.mac] == 1}


def _balancers_rows(tables: Tables, endpoints: Endpoints, seen: Collection[Row]) -> set[Row]:
    """Return the rows that load balancers lack, of which the Swarm lists none.

    Where packets came from is believed, or else the row that there was, if that node is in the
    network and has no other row that could be its load balancer's.
    """
    unlisted = _macs(each for each in tables.neighbours if each.address not in endpoints.nodes)
    served = {row.node for row in tables.rows if (row.device, row.mac) in unlisted}
    lacking = unlisted - _macs(tables.rows)
    hints = {(row.device, row.mac): row for row in (*seen, *tables.learned)}
    unserved = endpoints.peers - served
    return {row for mac, row in hints.items() if mac in lacking and row.node in unserved}


def spare_rows(tables: Tables, rows: Collection[Row]) -> set[Row]:
    """Return those of `rows` that have no neighbour."""
    macs = _macs(tables.neighbours)
    return {row for row in rows if (row.device, row.mac) not in macs}


def _macs(entries: Iterable[Neighbour | Row]) -> set[tuple[int, str]]:
    return {(entry.device, entry.mac) for entry in entries}


def _is_paired(tables: Tables) -> bool:
    return _macs(tables.neighbours) == _macs(tables.rows)


@dataclass
class _Memory:
    """What is kept of one overlay network from look to look."""

    tables: Tables = field(default_factory=Tables)
    changed_at: float = 0.0  # by the monotonic clock, as the next one
    asked_at: float = float("-inf")
    seen: set[Row] = field(default_factory=set)  # the last row of each neighbour
    due: set[Row] = field(default_factory=set)  # to be written or removed, by the last look
    written: set[Row] = field(default_factory=set)
    trouble: str = ""  # which is logged once

    def note(self, tables: Tables, now: float) -> bool:
        """Take in a look, and return whether to ask the Engine: each question fills its log."""
        before, self.tables = self.tables, tables
        self.written &= tables.rows
        present = _macs(tables.rows)
        lost = {row for row in self.seen if (row.device, row.mac) not in present}
        self.seen = (lost - spare_rows(tables, lost)) | tables.rows
        if tables != before:
            self.changed_at = now
            if self.written or not _is_paired(before) or not _is_paired(tables):
                return True
        since_asked_s = now - self.asked_at
        if self.due or self.trouble or since_asked_s >= ASK_S:
            return True
        # The Swarm may not have heard of it yet: again, after twice the time each time.
        return not _is_paired(tables) and since_asked_s >= self.asked_at - self.changed_at


@dataclass
class RowMender:
    """Looks at all overlay networks when the kernel tells of a change, and each minute."""

    overlays: Overlays
    files: Files
    clock: Clock
    _memories: dict[str, _Memory] = field(default_factory=dict)

    def run(self) -> None:
        """Return when the node is paused."""
        wait_s = SHORTEST_S
        while not self._is_paused():
            if self.look():
                wait_s = SHORTEST_S
            has_changed = self.overlays.wait(wait_s)
            wait_s = SHORTEST_S if has_changed else min(wait_s * 2, LONGEST_S)
            if has_changed:
                self.clock.wait(SHORTEST_S)  # changes come in crowds

    def look(self) -> bool:
        """Look once, and return whether something waits for the next look."""
        names = self.overlays.names()
        self._memories = {name: self._memories.get(name, _Memory()) for name in names}
        for name, memory in self._memories.items():
            try:
                self._mend(name, memory)
                memory.trouble = ""
            except HostError as error:  # mostly the network has just gone
                memory.due = set()
                if str(error) != memory.trouble:
                    log.info("%s", error)
                memory.trouble = str(error)
        return any(memory.due for memory in self._memories.values())

    def _mend(self, overlay: str, memory: _Memory) -> None:
        tables = self.overlays.tables(overlay)
        now = self.clock.monotonic()
        if not memory.note(tables, now):
            return
        memory.asked_at = now
        endpoints = self.overlays.endpoints(overlay) if tables.neighbours else Endpoints({})
        missing = missing_rows(tables, endpoints, memory.seen)
        spare = spare_rows(tables, memory.written)
        if self._is_paused():
            return
        for row in sorted(missing & memory.due):
            log.info("overlay %s: put back the row that %s is on %s", overlay, row.mac, row.node)
            self.overlays.write(overlay, row)
            memory.written.add(row)
        for row in sorted(spare & memory.due):
            log.info("overlay %s: remove the row for %s, which is gone", overlay, row.mac)
            self.overlays.remove(overlay, row)
        memory.due = (missing | spare) - memory.due

    def _is_paused(self) -> bool:
        return self.files.exists(paths.PAUSED)
