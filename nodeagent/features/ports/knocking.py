"""With `ports.cluster: closed`, this node keeps knocking at all nodes that it knows of.

So they let it in before they list it: when it is new, was off for long, or has another address.
A thread does it, because a round can wait for a server's port for a long time.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass, field

from nodeagent.errors import HostError, Secret
from nodeagent.features.ports import cluster_ports
from nodeagent.machine.model import ABSENT
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec, server_names
from nodeagent.steps.consul.consul_config import is_name
from nodeagent.steps.records.backup_records import Restored
from nodeagent.steps.records.kv_keys import Keys

log = logging.getLogger(__name__)

INTERVAL_S = 3.0
# A large cluster knocks less often, though well within the ten minutes for which a knock counts.
KNOCKS_PER_S = 20


@dataclass
class PortKnocks:
    """The loop says where to knock, and the thread does it."""

    host: Host
    _knocks: tuple[tuple[Secret, ...], tuple[str, ...]] = ((), ())  # the keys and the addresses
    _has_changed: threading.Event = field(default_factory=threading.Event)
    _thread: threading.Thread | None = None

    def follow(self, spec: Spec) -> None:
        """Take the present keys and addresses; where they cannot be read, the last ones stay."""
        if not spec.ports.is_cluster_closed:
            self._knocks = ((), ())
            return
        try:
            knocks = (cluster_ports.gossip_keys(spec, self.host), self._addresses(spec))
        except HostError as error:
            log.debug("%s", error)
            return
        if knocks != self._knocks:
            self._knocks = knocks
            self._has_changed.set()
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, daemon=True)
            self._thread.start()

    def _addresses(self, spec: Spec) -> tuple[str, ...]:
        addresses = cluster_ports.recorded_members(self.host)
        for entry in server_names(spec.join):
            addresses.update(self.host.resolver.addresses(entry) if is_name(entry) else [entry])
        if spec.is_server and spec.restore.sha256:
            addresses.update(self._surviving_workers(spec))
        return tuple(sorted(addresses))

    def _surviving_workers(self, spec: Spec) -> list[str]:
        """Return where a restored cluster still looks for its workers, which know no new server."""
        key = Keys(spec.key_prefix).restored
        try:
            restored = Restored.parse(self.host.consul.get(key).get(key, ABSENT).value)
        except HostError:
            return []
        missing = restored.vacant if restored else ()
        addresses = [node.address for node in missing if not node.is_server]
        return list(filter(cluster_ports.IPV4.fullmatch, addresses))

    def _run(self) -> None:
        while True:
            self._has_changed.clear()
            keys, addresses = self._knocks
            self.host.network.knock_ports(keys, addresses)
            self._has_changed.wait(max(INTERVAL_S, len(addresses) / KNOCKS_PER_S))
