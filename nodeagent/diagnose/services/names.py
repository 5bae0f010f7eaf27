"""Looks up a host name in the Swarm's specs: the service that it means, or why it does not resolve.

A name resolves only in a network that both services share, and only while the peer has a healthy
task.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Sequence
from typing import Literal, NamedTuple

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.services import SwarmService

MIN_SIMILARITY = 0.7  # of a misspelt name, from 0 to 1

Outcome = Literal[
    "resolves", "unknown-name", "similar-name", "no-shared-network", "scaled-to-zero", "no-task"
]


class Lookup(NamedTuple):
    outcome: Outcome
    peer: SwarmService | None = None  # None for an unknown name
    similar_name: str = ""  # the peer's name or alias that may be meant


@frozen_dataclass(kw_only=True)
class PeerResolver:
    """All services, as one client sees them."""

    services: Sequence[SwarmService]
    network_ids: set[str]  # the client's
    own: SwarmService  # the client's; an empty one for a container that is not a task

    def shares_network(self, peer: SwarmService) -> bool:
        return any(network.network_id in self.network_ids for network in peer.networks)

    def find(self, host: str) -> SwarmService | None:
        """Return the service that has this name or virtual address in any network.

        Several stacks may use one alias: one in the client's networks comes first, then one in its
        stack.
        """
        name = _without_prefix(host)
        peers = [each for each in self.services if name in names_of(each) | _addresses(each)]
        peers.sort(key=lambda each: (not self.shares_network(each), each.stack != self.own.stack))
        return peers[0] if peers else None

    def look_up(self, host: str) -> Lookup:
        """Return whether the name or the virtual address leads to a task, and why not."""
        name, peer = _without_prefix(host), self.find(host)
        if peer is None:
            return self._nearest(name)
        if peer.id != self.own.id and not self.shares_network(peer):
            return Lookup("no-shared-network", peer)
        if name not in self._visible_names(peer) | _addresses(peer):
            return Lookup("similar-name", peer, peer.name)
        if peer.running_tasks:
            return Lookup("resolves", peer)
        return Lookup("no-task" if peer.desired_tasks or peer.replicas else "scaled-to-zero", peer)

    def _visible_names(self, peer: SwarmService) -> set[str]:
        """An alias is valid only in the network for which it is given."""
        names = {peer.name.lower()}
        for network in peer.networks:
            if network.network_id in self.network_ids:
                names.update(map(str.lower, network.aliases))
        return names

    def _nearest(self, name: str) -> Lookup:
        """Return the service whose name is misspelt, or is a part of this one: `db` for `my-db`."""
        by_name: dict[str, SwarmService] = {}
        for peer in sorted(self.services, key=self.shares_network):
            if peer.id != self.own.id:
                names = names_of(peer) if self.shares_network(peer) else {peer.name}
                by_name |= dict.fromkeys(sorted(names), peer)
        nearest = difflib.get_close_matches(name, by_name, n=1, cutoff=MIN_SIMILARITY)
        nearest += [part for part in re.split(r"[-_]", name) if part in by_name]
        if not nearest:
            return Lookup("unknown-name")
        return Lookup("similar-name", by_name[nearest[0]], nearest[0])


def names_of(service: SwarmService) -> set[str]:
    """Return in lower case its name with and without its stack's, and its aliases."""
    names = [service.name, service.name.removeprefix(f"{service.stack}_")]
    for network in service.networks:
        names += network.aliases
    return {name.lower() for name in names}


def _addresses(service: SwarmService) -> set[str]:
    return {each.address for each in service.virtual_ips}


def _without_prefix(host: str) -> str:
    """`tasks.NAME` resolves to the tasks of NAME, in place of its virtual address."""
    return host.lower().removeprefix("tasks.")
