"""The client of a drain: asks the servers to drain a node, and waits for the result.

Commands and a machine that shuts down (`shutdown.py`) use it. The servers do the work (`drain.py`).
"""

from __future__ import annotations

from collections.abc import Callable

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import local_host, polling
from nodeagent.machine.model import ABSENT, NODE_SERVICE, Op, short_hostname
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.drain_records import (
    NO_RESPONSE_TIMEOUT_S,
    SHUTDOWN_REASONS,
    UNDRAIN_TIMEOUT_S,
    DrainRequest,
    DrainStatus,
)
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.spec.spec import Spec, load

POLL_INTERVAL_S = 0.1

ReportProgress = Callable[[str], None]


@frozen_dataclass
class DrainClient:
    """Manages the drain request of one node. Methods raise HostError if Consul does not answer."""

    spec: Spec
    host: Host
    node: str

    @property
    def _keys(self) -> KvKeys:
        return KvKeys(self.spec.key_prefix)

    def is_drain_supported(self) -> bool:
        """Whether the Swarm is native, and a server that handles drain requests is alive."""
        if (self.host.files.read(paths.SWARM_MODE) or "").strip() != "native":
            return False
        registered = self.host.consul.registrations(NODE_SERVICE)
        servers = [member for member in self.host.consul.members() if member.server]
        return any(each.alive and each.name in registered for each in servers)

    def machine_id(self) -> str:
        """Return the node's id in Consul; "" if it is not alive in gossip."""
        members = self.host.consul.members()
        ids = [each.node_id for each in members if each.alive and each.name == self.node]
        return ids[0] if ids else ""

    def swarm_reference(self) -> str:
        """Return the word for the node in a `docker node` command."""
        engine = self.host.engine.info()
        if engine is None:
            return self.node
        if not engine.swarm.is_manager:  # a worker cannot see whether its name is ambiguous
            return engine.swarm.node_id or self.node
        nodes = SwarmListing([], [], self.host.engine.swarm_nodes()).nodes
        named = [each for each in nodes if each.name == self.node]
        named.sort(key=lambda each: each.state != "ready")
        return named[0].reference if named else self.node

    def current_request(self) -> DrainRequest | None:
        return DrainRequest.parse(self._read_key(self._keys.drain_request(self.node)))

    def request_drain(self, reason: str, timeout_s: int, *, is_forced: bool) -> DrainRequest:
        """Write a new request, which replaces any earlier one, and return it."""
        id_ = str(int(self.host.clock.now() * 1000))
        request = DrainRequest(id_, reason, self.machine_id(), timeout_s, is_forced)
        self.host.consul.transact(Op("set", self._keys.drain_request(self.node), request.dump()))
        return request

    def cancel_request(self) -> None:
        self.host.consul.transact(Op("delete", self._keys.drain_request(self.node)))

    def cancel_if_stopped(self, request_id: str) -> None:
        """Delete a request that the servers have refused, or it would be mistaken for a drain."""
        status = self._current_status()
        if status is not None and (status.id, status.state) == (request_id, "stopped"):
            self.cancel_request()

    def wait_for_drain(self, request: DrainRequest, report_progress: ReportProgress) -> DrainStatus:
        """Wait for the drain, and return its last status.

        The state is `moving` after a timeout, and `silent` if no server has responded.
        """
        clock = self.host.clock
        last_response_s = clock.monotonic()
        is_shutting_down = request.reason in SHUTDOWN_REASONS
        last = DrainStatus(request.id, "silent", "no server answers")
        for _ in polling.attempts(clock, interval_s=POLL_INTERVAL_S, timeout_s=request.max_wait_s):
            try:
                status = request.matching(self._current_status())
            except HostError:
                status = None
            if status is not None:
                if status.state != "moving":
                    return status
                if status != last:
                    report_progress(status.message)
                last, last_response_s = status, clock.monotonic()
            elif is_shutting_down and clock.monotonic() - last_response_s > NO_RESPONSE_TIMEOUT_S:
                return DrainStatus(request.id, "silent", "no server answers")
        return last

    def wait_until_undrained(self) -> bool:
        """Wait for the servers to end a cancelled drain; return False on a timeout."""
        clock = self.host.clock
        for _ in polling.attempts(clock, interval_s=POLL_INTERVAL_S, timeout_s=UNDRAIN_TIMEOUT_S):
            if not self._read_key(self._keys.drain_status(self.node)):
                return True
        return False

    def _current_status(self) -> DrainStatus | None:
        return DrainStatus.parse(self._read_key(self._keys.drain_status(self.node)))

    def _read_key(self, key: str) -> str:
        return self.host.consul.get(key).get(key, ABSENT).value


def local_drain_client(node: str | None = None) -> DrainClient:
    """Return the drain client for a node; by default, for this one."""
    host = local_host.local_host()
    name = short_hostname(node) if node else host.network.hostname()
    return DrainClient(load(paths.SPEC, Spec), host, name)
