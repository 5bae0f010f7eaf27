"""Publishes the list of Swarm services with ingress ports, which the routing mesh serves.

Every node answers on those ports, but only managers can list them. So managers write the list to
Consul, and each node registers the services for which it answers (registrar.py).
"""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from nodeagent import paths
from nodeagent.converge.cycle import Cycle
from nodeagent.errors import HostError
from nodeagent.features.services import drained_nodes_for_diagnose, lost_tasks_for_diagnose
from nodeagent.features.services.container_services import is_known_setting, parse_setting_key
from nodeagent.machine import background_thread, json_text
from nodeagent.machine.model import ABSENT, Callback, JsonObject, Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.published_ports_from_disk import Containers, PublishedPort, RunningContainer
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records.kv_keys import KvKeys

log = logging.getLogger(__name__)

INTERVAL_S = 60.0  # between two runs if there is no event, and after a failure
MIN_NODES_INTERVAL_S = 2.0  # between two requests for the list of nodes, which may be long
MIN_INTERVAL_S = 0.1  # between two runs: there are many events when many tasks start


def dump(services: Iterable[RunningContainer]) -> str:
    """Return the record of these services, without their unrelated environment variables."""
    items = []
    for service in services:
        variables = [
            pair for pair in service.variables if is_known_setting(parse_setting_key(pair[0])[0])
        ]
        ports = [(port.container_port, port.protocol, port.port) for port in service.ports]
        items.append(
            {
                "name": service.name,
                "image": service.image,
                "ports": ports,
                "variables": variables,
                "labels": service.labels,
            }
        )
    return json.dumps(sorted(items, key=lambda item: str(item["name"])))


def parse(text: str) -> tuple[RunningContainer, ...]:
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
    """On a manager, keeps Consul's records of the Swarm up to date, in a background thread.

    Those are the ingress services, the drained nodes and the unschedulable tasks.
    """

    host: Host
    containers: Containers
    wake: Callback = lambda: None  # wakes the agent's loop
    _spec: NodeSpec | None = None
    _wake_event: threading.Event = field(default_factory=threading.Event)
    _nodes_seen_at: float = float("-inf")  # by the monotonic clock
    _seen_updates: set[tuple[str, int]] = field(default_factory=set)  # services' ids and versions

    def after_round(self, spec: NodeSpec, _cycle: Cycle) -> None:
        """Use this spec from now on; any thread can call it."""
        is_first = self._spec is None
        self._spec = spec
        if is_first:
            self._wake_event.set()

    def run(self, stop: threading.Event) -> None:
        """Watch the Swarm and publish its changes, until `stop` is set."""
        background_thread.start(
            "swarm", partial(self.containers.watch_swarm, self._wake_event.set), stop
        )
        background_thread.run_with_restarts(self._reconcile_until_stopped, stop)

    def _reconcile_until_stopped(self, stop: threading.Event) -> None:
        has_seen_nodes = True
        while not stop.is_set():
            self._wake_event.wait(INTERVAL_S if has_seen_nodes else MIN_NODES_INTERVAL_S)
            self._wake_event.clear()
            try:
                has_seen_nodes = True
                has_seen_nodes = self.publish_all()
            except HostError as error:
                log.debug("%s", error)
            stop.wait(MIN_INTERVAL_S)

    def publish_all(self) -> bool:
        """Update all three records; return False if those about nodes have to wait."""
        spec = self._spec
        if spec is None or not spec.is_server:
            return True
        if not self.host.systemd.unit(paths.ENGINE_UNIT).is_active:
            return True  # a call would start an Engine that somebody has stopped
        self.publish_services()
        self._wake_for_updates()
        now = self.host.clock.monotonic()
        if now - self._nodes_seen_at < MIN_NODES_INTERVAL_S:
            return False
        self._nodes_seen_at = now
        drained_nodes_for_diagnose.publish(self.host, KvKeys(spec.key_prefix))
        lost_tasks_for_diagnose.publish(self.host, KvKeys(spec.key_prefix))
        return True

    def _wake_for_updates(self) -> None:
        """Wake the loop after a rollback or a change of ports: the step `drain` may have work."""
        updates = set()
        for service in self.host.engine.swarm_services():
            if service.is_rolled_back or service.has_new_endpoint:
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
