"""Port knocking: with `ports.cluster: closed`, a node keeps knocking at all nodes that it knows.

They then let it in before they list it as a member: when it is new, was off for a long time, or has
another address. A background thread knocks, because a round can wait for a server's port for a long
time.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass, field

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.ports import cluster_firewall
from nodeagent.agent.steps.consul.consul_config import is_dns_name
from nodeagent.core.errors import HostError, Secret
from nodeagent.machine.model import ABSENT
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.backup_records import RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec import address
from nodeagent.spec.keys import server_names
from nodeagent.spec.spec import NodeSpec, Spec

log = logging.getLogger(__name__)

INTERVAL_S = 3.0
# A large cluster knocks less often, though well within `accept_knocks.OPEN_AFTER_KNOCK`.
KNOCKS_PER_S = 20


@dataclass
class PortKnocker:
    """The agent's loop sets the keys and the addresses, and a thread knocks with them."""

    host: Host
    _targets: tuple[tuple[Secret, ...], tuple[str, ...]] = ((), ())  # the keys and the addresses
    _has_changed: threading.Event = field(default_factory=threading.Event)
    _thread: threading.Thread | None = None

    def after_round(self, spec: NodeSpec, _cycle: Cycle) -> None:
        self.update_targets(spec)

    def update_targets(self, spec: Spec) -> None:
        """Read the present keys and addresses; if that fails, the last ones stay in use."""
        if not spec.ports.is_cluster_closed:
            self._targets = ((), ())
            return
        try:
            targets = (cluster_firewall.gossip_keys(spec, self.host), self._known_addresses(spec))
        except HostError as error:
            log.debug("%s", error)
            return
        if targets != self._targets:
            self._targets = targets
            self._has_changed.set()
        if self._thread is None:
            self._thread = threading.Thread(target=self._knock_forever, daemon=True)
            self._thread.start()

    def _known_addresses(self, spec: Spec) -> tuple[str, ...]:
        addresses = cluster_firewall.recorded_members(self.host)
        for entry in server_names(spec.join):
            addresses.update(self.host.resolver.addresses(entry) if is_dns_name(entry) else [entry])
        if spec.is_server and spec.restore.sha256:
            addresses.update(self._surviving_workers(spec))
        return tuple(sorted(addresses))

    def _surviving_workers(self, spec: Spec) -> list[str]:
        """Return the addresses of workers missing after a restore: they know no new server."""
        key = KvKeys(spec.key_prefix).restored
        try:
            restored = RestoreRecord.parse(self.host.consul.get(key).get(key, ABSENT).value)
        except HostError:
            return []
        missing = restored.unassigned if restored else ()
        addresses = [node.address for node in missing if not node.is_server]
        return list(filter(address.IPV4.fullmatch, addresses))

    def _knock_forever(self) -> None:
        while True:
            self._has_changed.clear()
            keys, addresses = self._targets
            self.host.network.knock_ports(keys, addresses)
            self._has_changed.wait(max(INTERVAL_S, len(addresses) / KNOCKS_PER_S))
