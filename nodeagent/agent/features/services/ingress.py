"""Publishes the list of Swarm services with ingress ports, which the routing mesh serves.

Every node answers on those ports, but only managers can list them. So managers write the list to
Consul, and each node registers the services in it (`registration.py`). The thread that watches the
Swarm for this list also publishes the drained nodes and the ports on loopback, and passes the
Swarm's events on.
"""

from __future__ import annotations

import json
import logging
import math
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.services.definitions import (
    is_for_catalogue,
)
from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError, as_host_error
from nodeagent.machine.docker.containers import Containers, PublishedPort, RunningContainer
from nodeagent.machine.model import ABSENT, Callback, JsonObject, Op
from nodeagent.machine.process import threads
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.port_filter import loopback_ports
from nodeagent.shared.records import drain_records
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.volumes.mounts import local_mounts
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

INTERVAL_S = 60.0  # between two runs if there is no event
MIN_NODES_INTERVAL_S = 2.0  # between two requests for the list of nodes, which may be long


def dump(services: Iterable[RunningContainer]) -> str:
    """Return the record of these services, with only the data that their registrations need."""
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
    with as_host_error("read", "the Swarm's services in Consul", ValueError, KeyError, TypeError):
        return tuple(_parse_service(item) for item in json_text.parse(text or "[]"))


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
        """Update the records of services, ports and drained nodes; raises HostError."""
        has_changed = self._swarm_event.is_set()
        if has_changed:
            self._swarm_event.clear()
        now = self.host.clock.monotonic()
        if not has_changed and now < self._nodes_due_at:
            return
        # A request would start an Engine that was stopped on purpose.
        if not spec.is_server or not self.host.systemd.unit(paths.ENGINE_UNIT).is_active:
            self._nodes_due_at = math.inf
            return
        if has_changed:
            self.publish_services()
            key = KvKeys(spec.key_prefix).loopback_ports
            entry = self.host.consul.get(key).get(key, ABSENT)  # before the Swarm, as below
            services = self.host.engine.swarm_services()
            if (text := " ".join(loopback_ports(services))) != entry.value:
                self.host.consul.transact(Op("cas", key, text, index=entry.index))
            self._wake_for_updates(services)
            self._nodes_due_at = self._nodes_seen_at + MIN_NODES_INTERVAL_S
        if now >= self._nodes_due_at:
            self._nodes_seen_at, self._nodes_due_at = now, math.inf
            drain_records.publish(self.host, KvKeys(spec.key_prefix))

    def _wake_for_updates(self, services: Iterable[SwarmService]) -> None:
        """Wake the loop for the step `drain`: after a rollback, new ports, or new data."""
        updates = set()
        for service in services:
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
