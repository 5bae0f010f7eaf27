"""Services whose ports the Swarm publishes on every node, which no node sees by itself.

Managers write them into the cluster's record in Consul, and each node registers those for which it
answers (registrar.py).
"""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.features.services import drained_nodes, unschedulable_tasks
from nodeagent.features.services.container_services import is_known, setting
from nodeagent.machine import background_thread, json_text
from nodeagent.machine.model import ABSENT, Callback, JsonObject, Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.published_containers import Containers, Published, RunningContainer
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records.kv_keys import Keys

log = logging.getLogger(__name__)

LOOK_S = 60.0  # between looks without news; after a failure, too
NODES_S = 2.0  # at least, between two looks at the list of nodes, which may be long
PAUSE_S = 0.1  # at least, between two looks: the managers note much when many tasks start


def dump(services: Iterable[RunningContainer]) -> str:
    """Return what is written down of these services, without variables of other purposes."""
    rows = []
    for service in services:
        variables = [pair for pair in service.variables if is_known(setting(pair[0])[0])]
        ports = [(port.inside, port.protocol, port.port) for port in service.ports]
        rows.append(
            {
                "name": service.name,
                "image": service.image,
                "ports": ports,
                "variables": variables,
                "labels": service.labels,
            }
        )
    return json.dumps(sorted(rows, key=lambda row: str(row["name"])))


def parse(text: str) -> tuple[RunningContainer, ...]:
    """Return the services in this text of `dump`; raises HostError if it is none."""
    try:
        return tuple(_service(row) for row in json_text.parse(text or "[]"))
    except (ValueError, KeyError, TypeError) as error:
        raise HostError("read", "the Swarm's services in Consul", error) from error


def _service(row: JsonObject) -> RunningContainer:
    return RunningContainer(
        id="",
        name=row["name"],
        image=row["image"],
        pid=0,
        ports=tuple(
            Published(inside, protocol, "", port) for inside, protocol, port in row["ports"]
        ),
        variables=tuple((key, value) for key, value in row["variables"]),
        labels=tuple((key, value) for key, value in row["labels"]),
        service=row["name"],
        is_everywhere=True,
    )


@dataclass
class Publisher:
    """Keeps the record as the Swarm is, on a manager."""

    host: Host
    containers: Containers
    wake: Callback = lambda: None  # the agent's loop
    _spec: NodeSpec | None = None
    _news: threading.Event = field(default_factory=threading.Event)
    _nodes_seen_at: float = float("-inf")  # by the monotonic clock
    _seen_updates: set[tuple[str, int]] = field(default_factory=set)  # services' ids and versions

    def follow(self, spec: NodeSpec) -> None:
        """Do as this spec says from now on; any thread can call it."""
        is_first = self._spec is None
        self._spec = spec
        if is_first:
            self._news.set()

    def run(self, stop: threading.Event) -> None:
        """Do so until `stop`."""
        background_thread.start("swarm", partial(self.containers.watch_swarm, self._news.set), stop)
        background_thread.keep_up(self._settle_always, stop)

    def _settle_always(self, stop: threading.Event) -> None:
        has_seen_nodes = True
        while not stop.is_set():
            self._news.wait(LOOK_S if has_seen_nodes else NODES_S)
            self._news.clear()
            try:
                has_seen_nodes = True
                has_seen_nodes = self.look()
            except HostError as error:
                log.debug("%s", error)
            stop.wait(PAUSE_S)

    def look(self) -> bool:
        """Write down the services, and who is drained; return False where that has to wait."""
        spec = self._spec
        if spec is None or not spec.is_server:
            return True
        if not self.host.systemd.unit(paths.ENGINE_UNIT).is_active:
            return True  # a call would start an Engine that somebody has stopped
        self.settle()
        self._wake_for_updates()
        now = self.host.clock.monotonic()
        if now - self._nodes_seen_at < NODES_S:
            return False
        self._nodes_seen_at = now
        drained_nodes.settle(self.host, Keys(spec.key_prefix))
        unschedulable_tasks.settle(self.host, Keys(spec.key_prefix))
        return True

    def _wake_for_updates(self) -> None:
        """Wake the loop after a rollback or a change of ports: the step `drain` may have a part."""
        updates = set()
        for service in self.host.engine.swarm_services():
            if service.is_rolled_back or service.has_new_endpoint:
                updates.add((service.id, service.version))
        if updates - self._seen_updates:
            self.wake()
        self._seen_updates = updates

    def settle(self) -> None:
        """Write the services down, if they have changed; raises HostError where no manager is.

        What Consul has is read first, so that of two managers the one that has seen an older Swarm
        does not overwrite the other's record.
        """
        spec = self._spec
        if spec is None or not spec.is_server or spec.services == "off":
            return
        key = Keys(spec.key_prefix).published
        entry = self.host.consul.get(key).get(key, ABSENT)
        text = dump(self.host.engine.swarm_published())
        if text != (entry.value or dump(())):
            self.host.consul.transact(Op("cas", key, text, index=entry.index))
