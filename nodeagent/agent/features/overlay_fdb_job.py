"""Restores the FDB entries of overlay networks that the Engine has lost.

The Engine gives up halfway if it finds an entry that it did not write. Therefore:

- Neighbour entries are never written, and an FDB entry only for a neighbour that the Engine wrote.
- A change is made only if two consecutive checks call for it, because the Engine may be between its
  two writes.
- A restored FDB entry is removed once its neighbour is gone, if the Engine does not remove it.
- An FDB entry that points to a different node than the Swarm reports is replaced.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Clock, Files
from nodeagent.machine.swarm.overlay import (
    FdbEntry,
    Neighbour,
    OverlayEndpoints,
    Overlays,
    OverlayTables,
)

log = logging.getLogger(__name__)

MIN_INTERVAL_S = 0.5  # between two checks
MAX_INTERVAL_S = 60.0
QUERY_INTERVAL_S = 3600.0  # between two queries to the Engine while the tables look right


def missing_entries(
    tables: OverlayTables, endpoints: OverlayEndpoints, seen: Collection[FdbEntry] = ()
) -> set[FdbEntry]:
    """Return the FDB entries that neighbours lack; `seen` are the entries from earlier checks."""
    needed = set()
    for device, mac, address in tables.neighbours:
        if endpoints.nodes.get(address):
            needed.add(FdbEntry(device, mac, endpoints.nodes[address]))
    needed |= _missing_load_balancer_entries(tables, endpoints, seen)
    nodes_per_mac = Counter((entry.device, entry.mac) for entry in needed)
    # An owner can give two containers the same MAC address.
    return {
        entry
        for entry in needed - tables.fdb_entries
        if nodes_per_mac[entry.device, entry.mac] == 1
    }


def _missing_load_balancer_entries(
    tables: OverlayTables, endpoints: OverlayEndpoints, seen: Collection[FdbEntry]
) -> set[FdbEntry]:
    """Return the missing FDB entries of load balancers, which the Swarm does not list.

    The node is taken from an entry that the kernel has learned from packets, or else from the
    previous entry. That node must be in the network, and must have no other entry that could belong
    to its load balancer.
    """
    unlisted = _macs(each for each in tables.neighbours if each.address not in endpoints.nodes)
    served = {entry.node for entry in tables.fdb_entries if (entry.device, entry.mac) in unlisted}
    lacking = unlisted - _macs(tables.fdb_entries)
    hints = {(entry.device, entry.mac): entry for entry in (*seen, *tables.learned)}
    unserved = endpoints.peers - served
    return {entry for mac, entry in hints.items() if mac in lacking and entry.node in unserved}


def orphaned_entries(tables: OverlayTables, entries: Collection[FdbEntry]) -> set[FdbEntry]:
    """Return the FDB entries in `entries` that have no neighbour."""
    macs = _macs(tables.neighbours)
    return {entry for entry in entries if (entry.device, entry.mac) not in macs}


def _macs(entries: Iterable[Neighbour | FdbEntry]) -> set[tuple[int, str]]:
    """Return the device and the MAC address of each entry, which pair neighbours with the FDB."""
    return {(entry.device, entry.mac) for entry in entries}


def _is_paired(tables: OverlayTables) -> bool:
    """Whether each neighbour has an FDB entry, and each FDB entry a neighbour."""
    return _macs(tables.neighbours) == _macs(tables.fdb_entries)


@dataclass
class _OverlayState:
    """The state of one overlay network that is kept between checks."""

    tables: OverlayTables = field(default_factory=OverlayTables)
    changed_at: float = 0.0  # by the monotonic clock, like `queried_at`
    queried_at: float = float("-inf")
    seen: set[FdbEntry] = field(default_factory=set)  # the last FDB entry of each neighbour
    due: set[FdbEntry] = field(default_factory=set)  # what the last check wanted written or removed
    written: set[FdbEntry] = field(default_factory=set)  # by this process
    last_error: str = ""  # so that it is logged only once

    def update(self, tables: OverlayTables, now: float) -> bool:
        """Record the current tables, and return whether to query the Engine.

        Queries are kept rare, because each one adds to the Engine's log.
        """
        before, self.tables = self.tables, tables
        self.written &= tables.fdb_entries
        present = _macs(tables.fdb_entries)
        lost = {entry for entry in self.seen if (entry.device, entry.mac) not in present}
        self.seen = (lost - orphaned_entries(tables, lost)) | tables.fdb_entries
        if tables != before:
            self.changed_at = now
            if self.written or not _is_paired(before) or not _is_paired(tables):
                return True
        since_query_s = now - self.queried_at
        if self.due or self.last_error or since_query_s >= QUERY_INTERVAL_S:
            return True
        # The Swarm may not know of the change yet, so query again with exponential backoff.
        return not _is_paired(tables) and since_query_s >= self.queried_at - self.changed_at


@dataclass
class FdbRepairer:
    """Checks all overlay networks when the kernel reports a change, and once a minute."""

    overlays: Overlays
    files: Files
    clock: Clock
    _states: dict[str, _OverlayState] = field(default_factory=dict)

    def run(self) -> None:
        """Check and repair until the node is paused."""
        wait_s = MIN_INTERVAL_S
        while not self._is_paused():
            if self.check_overlays():
                wait_s = MIN_INTERVAL_S
            has_changed = self.overlays.wait(wait_s)
            wait_s = MIN_INTERVAL_S if has_changed else min(wait_s * 2, MAX_INTERVAL_S)
            if has_changed:
                self.clock.wait(MIN_INTERVAL_S)  # changes come in bursts

    def check_overlays(self) -> bool:
        """Check each network once; return whether a change waits for the next check."""
        names = self.overlays.names()
        self._states = {name: self._states.get(name, _OverlayState()) for name in names}
        for name, state in self._states.items():
            try:
                self._repair(name, state)
                state.last_error = ""
            except HostError as error:  # usually the network has just been removed
                state.due = set()
                if str(error) != state.last_error:
                    log.info("%s", error)
                state.last_error = str(error)
        return any(state.due for state in self._states.values())

    def _repair(self, overlay: str, state: _OverlayState) -> None:
        """Apply the changes to one network that both this check and the previous one call for."""
        tables = self.overlays.tables(overlay)
        now = self.clock.monotonic()
        if not state.update(tables, now):
            return
        state.queried_at = now
        endpoints = self.overlays.endpoints(overlay) if tables.neighbours else OverlayEndpoints({})
        missing = missing_entries(tables, endpoints, state.seen)
        orphaned = orphaned_entries(tables, state.written)
        if self._is_paused():
            return
        for entry in sorted(missing & state.due):
            log.info(
                "overlay %s: restore the FDB entry for %s on %s", overlay, entry.mac, entry.node
            )
            self.overlays.write(overlay, entry)
            state.written.add(entry)
        for entry in sorted(orphaned & state.due):
            log.info("overlay %s: remove the FDB entry for %s, which is gone", overlay, entry.mac)
            self.overlays.remove(overlay, entry)
        state.due = (missing | orphaned) - state.due

    def _is_paused(self) -> bool:
        return self.files.exists(paths.PAUSED)
