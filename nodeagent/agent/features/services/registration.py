"""Keeps the services of this node's containers registered in Consul.

It runs in background threads, because clients must not have to wait for a round of the agent. It
changes nothing on the machine, so it also works on a paused node.
"""

from __future__ import annotations

import json
import logging
import math
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.services.definitions import (
    PublishedService,
    derive_services,
    is_for_catalogue,
)
from nodeagent.agent.steps import identity
from nodeagent.agent.steps.services import node_token_digest
from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.containers import Containers, PublishedPort, RunningContainer
from nodeagent.machine.model import ABSENT, Callback, JsonObject, Op, RegisteredContainer
from nodeagent.machine.process import threads
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.disruption import local_mounts
from nodeagent.shared.records import drain_records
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
    """What was last read from Consul; `registered` is kept up to date afterwards."""

    address: str  # this node's in its cluster; "" if nothing is to be in Consul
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
    _needs_resync: bool = False  # Consul may no longer have what `_view` says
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
                warnings.update(published.warnings)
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
        """Register the wanted services; returns and raises as `reconcile`."""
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
        """Return what Consul has: from the cache, unless that has expired or needs a resync."""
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

        The port is probed here, because Consul would take up to half a minute to see that it is
        open, also after its own restart.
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


# -- Publishes the list of Swarm services with ingress ports, which the routing mesh serves.
#
# Every node answers on those ports, but only managers can list them. So managers write the list to
# Consul, and each node registers the services for which it answers.

INTERVAL_S = 60.0  # between two runs if there is no event
MIN_NODES_INTERVAL_S = 2.0  # between two requests for the list of nodes, which may be long


def dump(services: Iterable[RunningContainer]) -> str:
    """Return the record of these services, with only what goes into their registrations."""
    items = []
    for service in services:
        variables = [pair for pair in service.variables if is_for_catalogue(*pair, is_label=False)]
        labels = [pair for pair in service.labels if is_for_catalogue(*pair, is_label=True)]
        ports = [(port.container_port, port.protocol, port.port) for port in service.ports]
        items.append(
            {
                "name": service.name,
                "image": service.image,
                "ports": ports,
                "variables": variables,
                "labels": labels,
            }
        )
    return json.dumps(sorted(items, key=lambda item: str(item["name"])))


def parse_ingress_list(text: str) -> tuple[RunningContainer, ...]:
    """Read what `dump` has written; raises HostError for anything else."""
    try:
        return tuple(_parse_service(item) for item in json_text.parse(text or "[]"))
    except (ValueError, KeyError, TypeError) as error:
        raise HostError("read", "the Swarm's services in Consul", error) from error


def _parse_service(item: JsonObject) -> RunningContainer:
    return RunningContainer(
        id="",
        name=item["name"],
        image=item["image"],
        pid=0,
        ports=tuple(
            PublishedPort(inside, protocol, "", port) for inside, protocol, port in item["ports"]
        ),
        variables=tuple((key, value) for key, value in item["variables"]),
        labels=tuple((key, value) for key, value in item["labels"]),
        service=item["name"],
        is_ingress=True,
    )


@dataclass
class IngressPublisher:
    """On a manager, keeps Consul's lists of ingress services and drained nodes up to date."""

    host: Host
    containers: Containers
    wake: Callback = lambda: None  # wakes the agent's loop
    wake_failures: Callback = lambda: None  # passes the Swarm's events on to `FailuresThread`
    _spec: NodeSpec | None = None
    _wake_event: threading.Event = field(default_factory=threading.Event)
    _swarm_event: threading.Event = field(default_factory=threading.Event)
    _seen_updates: set[tuple[str, int]] = field(default_factory=set)  # services' ids and versions
    # By the monotonic clock:
    _nodes_seen_at: float = -math.inf
    _nodes_due_at: float = math.inf

    def after_round(self, spec: NodeSpec, _cycle: Cycle) -> None:
        """Use this spec from now on; any thread can call it."""
        is_first = self._spec is None
        self._spec = spec
        if is_first:
            self.on_swarm_event()

    def on_swarm_event(self) -> None:
        """Note that the Swarm may have changed; any thread can call it.

        `Containers.watch_swarm` calls it for each change of a task, and at least once a minute.
        """
        self._swarm_event.set()
        self._wake_event.set()
        self.wake_failures()

    def run(self, stop: threading.Event) -> None:
        """Watch the Swarm and publish its changes, until `stop` is set."""
        threads.start("swarm", partial(self.containers.watch_swarm, self.on_swarm_event), stop)
        threads.run_on_events(self.reconcile, self._wake_event, stop)

    def reconcile(self) -> float:
        """Do what is due; return the seconds until the next run, if no event comes."""
        if self._spec is None:
            return INTERVAL_S
        try:
            self._publish_what_is_due(self._spec)
        except HostError as error:
            log.debug("%s", error)
            self._nodes_due_at = math.inf
        return min(max(self._nodes_due_at - self.host.clock.monotonic(), 0), INTERVAL_S)

    def _publish_what_is_due(self, spec: NodeSpec) -> None:
        """Update the managers' two records; raises HostError."""
        has_changed = self._swarm_event.is_set()
        if has_changed:
            self._swarm_event.clear()
        now = self.host.clock.monotonic()
        if not has_changed and now < self._nodes_due_at:
            return
        # A call would start an Engine that somebody has stopped.
        if not spec.is_server or not self.host.systemd.unit(paths.ENGINE_UNIT).is_active:
            self._nodes_due_at = math.inf
            return
        if has_changed:
            self.publish_services()
            self._wake_for_updates()
            self._nodes_due_at = self._nodes_seen_at + MIN_NODES_INTERVAL_S
        if now >= self._nodes_due_at:
            self._nodes_seen_at, self._nodes_due_at = now, math.inf
            drain_records.publish(self.host, KvKeys(spec.key_prefix))

    def _wake_for_updates(self) -> None:
        """Wake the loop for the step `drain`: after a rollback, new ports, or new data."""
        updates = set()
        for service in self.host.engine.swarm_services():
            if service.is_rolled_back or service.has_new_endpoint or local_mounts(service):
                updates.add((service.id, service.version))
        if updates - self._seen_updates:
            self.wake()
        self._seen_updates = updates

    def publish_services(self) -> None:
        """Write the ingress services if they have changed; raises HostError if not on a manager.

        Consul is read before the Swarm, so that a manager with an older view of the Swarm does not
        overwrite another manager's record.
        """
        spec = self._spec
        if spec is None or not spec.is_server or spec.services == "off":
            return
        key = KvKeys(spec.key_prefix).ingress_services
        entry = self.host.consul.get(key).get(key, ABSENT)
        text = dump(self.host.engine.swarm_ingress_services())
        if text != (entry.value or dump(())):
            self.host.consul.transact(Op("cas", key, text, index=entry.index))


# -- Serves Consul's DNS domain to machines outside the cluster, if the spec names their networks.


class Relay(Protocol):
    """Forwards DNS queries to Consul."""

    def listen(self, address: str, networks: tuple[str, ...], domain: str) -> None:
        """Answer queries from these networks for names in this domain, at this address.

        An empty address stops listening. Raises HostError.
        """


@dataclass
class ExternalDns:
    """Runs a DNS relay for the networks in `dns.clients` of the spec."""

    files: Files
    make_relay: Callable[[], Relay]  # called only if a relay is needed, to save memory
    relay: Relay | None = None
    _last_error: str = ""

    def after_round(self, spec: NodeSpec, _cycle: Cycle) -> None:
        """Listen as the spec says. A failure is logged once, and retried after the next round."""
        address = identity.recorded_address(self.files) if spec.dns.clients else ""
        if self.relay is None:
            if not address:
                return
            self.relay = self.make_relay()
        error_text = ""
        try:
            self.relay.listen(address, spec.dns.clients, spec.domain)
        except HostError as error:
            error_text = str(error)
            if error_text != self._last_error:
                log.warning("machines outside the cluster get no names here: %s", error)
        self._last_error = error_text
