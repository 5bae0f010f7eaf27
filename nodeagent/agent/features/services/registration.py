"""Keeps the services of this node's containers registered in Consul.

It runs in background threads, because clients must not have to wait for a round of the agent. It
changes nothing on the machine, so it also works on a paused node.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.services.definitions import (
    PublishedService,
    derive_services,
)
from nodeagent.agent.features.services.ingress import parse_ingress_list
from nodeagent.agent.steps import identity
from nodeagent.agent.steps.services import node_token_digest
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.containers import Containers, RunningContainer
from nodeagent.machine.model import ABSENT, RegisteredContainer
from nodeagent.machine.process import threads
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

RESYNC_S = 60.0  # between two comparisons with Consul, which may have lost registrations
RETRY_S = 1.0  # after a failure; it doubles with each further one, up to RESYNC_S
# A closed port is probed again after a twentieth of the time for which it has been closed, so its
# opening is noticed at most 5 % late. After MAX_PROBING_S that is left to Consul's own check, which
# is slower.
PROBE_BACKOFF_FACTOR = 0.05
MIN_PROBE_INTERVAL_S = 0.02
MAX_PROBE_INTERVAL_S = 5.0
MAX_PROBING_S = 600.0
GRACE_S = 1.0  # for a container to open its port, before it is registered as critical


@frozen_dataclass
class _ConsulView:
    """The state last read from Consul; `registered` is kept up to date afterwards."""

    address: str  # this node's cluster address; "" if no service is to be registered
    token_digest: str  # identifies this node's ACL token
    registered: dict[str, RegisteredContainer]  # by the services' ids
    ingress: tuple[RunningContainer, ...]  # what the Swarm publishes on every node
    expires: float  # by the monotonic clock


@dataclass
class Registrar:
    """Registers and deregisters services in the local Consul agent."""

    host: Host
    containers: Containers
    _spec: NodeSpec | None = None  # None: not known yet
    _running: tuple[RunningContainer, ...] | None = None  # None: not known yet
    _view: _ConsulView | None = None
    _needs_resync: bool = False  # `_view` may be out of date
    _closed_since: dict[str, float] = field(default_factory=dict)  # by the service's id
    _refusals: dict[str, str] = field(default_factory=dict)  # the last one, by the service's id
    _warnings: set[str] = field(default_factory=set)  # already logged, about containers' settings
    _wake_event: threading.Event = field(default_factory=threading.Event)

    def run(self, stop: threading.Event) -> None:
        """Watch the containers and keep Consul up to date, until `stop` is set."""
        threads.start("containers", partial(self.containers.watch, self.set_containers), stop)
        threads.run_with_restarts(self._reconcile_until_stopped, stop)

    def _reconcile_until_stopped(self, stop: threading.Event) -> None:
        retry_s = RETRY_S
        while not stop.is_set():
            try:
                pause_s = self.reconcile()
                retry_s = RETRY_S
            except HostError as error:
                log.debug("%s", error)
                pause_s = retry_s
                retry_s = min(2 * retry_s, RESYNC_S)
            self._wake_event.wait(pause_s)
            self._wake_event.clear()

    def after_round(self, spec: NodeSpec, _cycle: Cycle) -> None:
        """Use this spec from now on; any thread can call it."""
        before = self._spec
        self._spec = spec
        if before is None or before.services != spec.services:
            self.request_resync()

    def set_containers(self, running: tuple[RunningContainer, ...]) -> None:
        """Replace the list of running containers; any thread can call it."""
        self._running = running
        self._wake_event.set()

    def request_resync(self) -> None:
        """Read Consul again soon, as after its restart; any thread can call it."""
        self._needs_resync = True
        self._wake_event.set()

    def reconcile(self) -> float:
        """Update the registrations; return the seconds until the next run, if no event comes.

        Raises HostError if Consul refuses a service, after all the others are registered.
        """
        if self._running is None or self._spec is None:
            return RESYNC_S
        view = self._consul_view(self._spec)
        wanted: dict[str, PublishedService] = {}
        warnings: set[str] = set()
        if view.address:
            for container in (*self._running, *view.ingress):
                published = derive_services(container, view.address, view.token_digest)
                wanted |= {service.id: service for service in published.services}
                warnings.update(map(": ".join, published.warnings))
        for warning in sorted(warnings - self._warnings):
            log.warning("%s", warning)
        self._warnings = warnings
        for id_ in sorted(view.registered.keys() - wanted.keys()):
            self.host.consul.deregister(id_)
            del view.registered[id_]
        for by_id in (self._closed_since, self._refusals):
            for id_ in by_id.keys() - wanted.keys():
                del by_id[id_]
        return self._reconcile_services(wanted.values(), view.registered)

    def _reconcile_services(
        self, services: Iterable[PublishedService], registered: dict[str, RegisteredContainer]
    ) -> float:
        """Register the wanted services; returns and raises like `reconcile`."""
        pause_s = RESYNC_S
        refusal: HostError | None = None
        for service in services:
            try:
                service_pause_s = self._reconcile_service(service, registered)
                pause_s = min(pause_s, service_pause_s)
                self._refusals.pop(service.id, None)
            except HostError as error:
                refusal = error
                if self._refusals.get(service.id) != str(error):
                    self._refusals[service.id] = str(error)
                    log.warning("%s", error)
        if refusal is not None:
            raise refusal
        return pause_s

    def _consul_view(self, spec: NodeSpec) -> _ConsulView:
        """Return Consul's state from the cache, or read it again if the cache is out of date."""
        now = self.host.clock.monotonic()
        if self._view is None or self._needs_resync or now >= self._view.expires:
            self._needs_resync = False
            self._view = None
            registered = self.host.consul.container_services()
            address = identity.recorded_address(self.host.files)
            if not address:
                raise HostError("read", paths.IDENTITY, "this node has no address yet")
            key = KvKeys(spec.key_prefix).ingress_services
            entry = self.host.consul.get(key).get(key, ABSENT)
            self._view = _ConsulView(
                address="" if spec.services == "off" else address,
                token_digest=node_token_digest(self.host.files),
                registered=dict(registered),
                ingress=parse_ingress_list(entry.value),
                expires=now + RESYNC_S,
            )
        return self._view

    def _reconcile_service(
        self, service: PublishedService, registered: dict[str, RegisteredContainer]
    ) -> float:
        """Register a service if its registration differs; return the seconds until its next check.

        The port is probed here, because Consul can take up to half a minute to notice that it is
        open, including after Consul's own restart.
        """
        present = registered.get(service.id)
        is_same = present is not None and present.digest == service.digest
        is_status_right = present is not None and not (present.is_critical and service.is_healthy)
        if is_same and is_status_right:
            return RESYNC_S
        needs_probe = service.is_probed and service.is_healthy
        is_open = not needs_probe or self.host.network.can_connect(service.endpoint)
        pause_s = RESYNC_S
        if is_open:
            self._closed_since.pop(service.id, None)
        else:
            closed_s = self._closed_s(service)
            if closed_s < MAX_PROBING_S:
                pause_s = min(
                    max(PROBE_BACKOFF_FACTOR * closed_s, MIN_PROBE_INTERVAL_S), MAX_PROBE_INTERVAL_S
                )
            if is_same or closed_s < GRACE_S or service.is_ingress:
                return pause_s
        serial = int(1000 * self.host.clock.now())
        registration = service.registration(serial, is_open=is_open)
        self.host.consul.register_container(registration)
        registered[service.id] = RegisteredContainer(service.digest, is_critical=not is_open)
        return pause_s

    def _closed_s(self, service: PublishedService) -> float:
        """Return for how long a service's port has been found closed."""
        now = self.host.clock.monotonic()
        since = self._closed_since.setdefault(service.id, now)
        return now - since
