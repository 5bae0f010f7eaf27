"""Keeps Consul's list of this node's containers as they are.

It goes on beside the loop, in threads of its own, because a client must not wait for a round. It
changes nothing on the machine, so it works on a paused node, too.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.features.services.container_services import PublishedService, offer_of
from nodeagent.features.services.ingress_services import parse
from nodeagent.machine import background_thread
from nodeagent.machine.model import ABSENT, Registered
from nodeagent.machine.protocols import Host
from nodeagent.machine.published_containers import Containers, RunningContainer
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.consul.node_registration import access_digest
from nodeagent.steps.node import identity
from nodeagent.steps.records.kv_keys import Keys

log = logging.getLogger(__name__)

LOOK_S = 60.0  # between comparisons with Consul, which can have lost what it had
RETRY_S = 1.0  # after a failure; twice as long after each more, up to LOOK_S
# A port that is closed is tried again after a twentieth of the time that this has lasted, so what
# opens is noticed 5 % late. After MAX_S Consul's own check is left, which is slower.
SHARE = 0.05
SHORTEST_S = 0.02
LONGEST_S = 5.0
MAX_S = 600.0
GRACE_S = 1.0  # for as long a container may take to open its port, before Consul hears of it


@dataclass(frozen=True)
class _Known:
    """What the last comparison found; `registered` is kept up to date after it."""

    address: str  # this node's in its cluster; "" if nothing is to be in Consul
    access: str  # tells this node's token in Consul from others
    registered: dict[str, Registered]  # by the services' ids
    everywhere: tuple[RunningContainer, ...]  # what the Swarm publishes on every node
    expires: float  # by the monotonic clock


@dataclass
class Registrar:
    """Registers services in the local Consul, and takes them out again."""

    host: Host
    containers: Containers
    _spec: NodeSpec | None = None  # None: nobody has told yet
    _running: tuple[RunningContainer, ...] | None = None  # None: nobody has told yet
    _known: _Known | None = None
    _is_in_doubt: bool = False  # whether Consul still has what is known of it
    _closed_since: dict[str, float] = field(default_factory=dict)  # by the service's id
    _refusals: dict[str, str] = field(default_factory=dict)  # the last one, by the service's id
    _complaints: set[str] = field(default_factory=set)  # about containers' settings, once said
    _news: threading.Event = field(default_factory=threading.Event)

    def run(self, stop: threading.Event) -> None:
        """Do so until `stop`."""
        background_thread.start("containers", partial(self.containers.watch, self.take), stop)
        background_thread.keep_up(self._settle_always, stop)

    def _settle_always(self, stop: threading.Event) -> None:
        retry_s = RETRY_S
        while not stop.is_set():
            try:
                pause_s = self.settle()
                retry_s = RETRY_S
            except HostError as error:
                log.debug("%s", error)
                pause_s = retry_s
                retry_s = min(2 * retry_s, LOOK_S)
            self._news.wait(pause_s)
            self._news.clear()

    def follow(self, spec: NodeSpec) -> None:
        """Do as this spec says from now on; any thread can call it."""
        before = self._spec
        self._spec = spec
        if before is None or before.services != spec.services:
            self.look_again()

    def take(self, running: tuple[RunningContainer, ...]) -> None:
        """Go by these containers from now on; any thread can call it."""
        self._running = running
        self._news.set()

    def look_again(self) -> None:
        """Compare with Consul soon, which may have been restarted; any thread can call it."""
        self._is_in_doubt = True
        self._news.set()

    def settle(self) -> float:
        """Make Consul's list right, and return after how many seconds to look again without news.

        Raises HostError where Consul refuses a service, after all others are right.
        """
        if self._running is None or self._spec is None:
            return LOOK_S
        known = self._compare(self._spec)
        wanted: dict[str, PublishedService] = {}
        complaints: set[str] = set()
        if known.address:
            for container in (*self._running, *known.everywhere):
                offer = offer_of(container, known.address, known.access)
                wanted |= {service.id: service for service in offer.services}
                complaints.update(offer.complaints)
        for complaint in sorted(complaints - self._complaints):
            log.warning("%s", complaint)
        self._complaints = complaints
        for id_ in sorted(known.registered.keys() - wanted.keys()):
            self.host.consul.deregister(id_)
            del known.registered[id_]
        for memory in (self._closed_since, self._refusals):
            for id_ in memory.keys() - wanted.keys():
                del memory[id_]
        return self._register(wanted.values(), known.registered)

    def _register(
        self, services: Iterable[PublishedService], registered: dict[str, Registered]
    ) -> float:
        """Do `settle`'s part for what is to be there."""
        pause_s = LOOK_S
        refusal: HostError | None = None
        for service in services:
            try:
                service_pause_s = self._settle_one(service, registered)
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

    def _compare(self, spec: NodeSpec) -> _Known:
        """Return what Consul has, and ask it where that is in doubt."""
        now = self.host.clock.monotonic()
        if self._known is None or self._is_in_doubt or now >= self._known.expires:
            self._is_in_doubt = False
            self._known = None
            registered = self.host.consul.container_services()
            address = identity.recorded_address(self.host.files)
            if not address:
                raise HostError("read", paths.IDENTITY, "this node has no address yet")
            key = Keys(spec.key_prefix).published
            entry = self.host.consul.get(key).get(key, ABSENT)
            self._known = _Known(
                address="" if spec.services == "off" else address,
                access=access_digest(self.host.files),
                registered=dict(registered),
                everywhere=parse(entry.value),
                expires=now + LOOK_S,
            )
        return self._known

    def _settle_one(self, service: PublishedService, registered: dict[str, Registered]) -> float:
        """Register a service, if Consul has it otherwise; return when to look at it again.

        Consul itself would take up to half a minute to see that a port is open, also after its own
        restart.
        """
        present = registered.get(service.id)
        is_same = present is not None and present.digest == service.digest
        is_right = present is not None and not (present.is_critical and service.is_healthy)
        if is_same and is_right:
            return LOOK_S
        is_asked = service.is_probed and service.is_healthy
        is_open = not is_asked or self.host.network.reaches(service.place)
        pause_s = LOOK_S
        if is_open:
            self._closed_since.pop(service.id, None)
        else:
            closed_s = self._closed_s(service)
            if closed_s < MAX_S:
                pause_s = min(max(SHARE * closed_s, SHORTEST_S), LONGEST_S)
            if is_same or closed_s < GRACE_S or service.is_everywhere:
                return pause_s
        serial = int(1000 * self.host.clock.now())
        registration = service.registration(serial, is_open=is_open)
        self.host.consul.register_container(registration)
        registered[service.id] = Registered(service.digest, is_critical=not is_open)
        return pause_s

    def _closed_s(self, service: PublishedService) -> float:
        """Return for how long a service's port has been found closed."""
        now = self.host.clock.monotonic()
        since = self._closed_since.setdefault(service.id, now)
        return now - since
