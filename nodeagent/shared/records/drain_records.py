"""The records that nodes and servers exchange about a drain, and the drain's timeouts.

- `DrainRequest`: asks for a node to be drained. It is in Consul at `nodes/NODE/drain`, where root
  on a worker can write anything.
- `DrainStatus`: the progress of that request, at `nodes/NODE/moved`.
- `Cordon`: what a server has done to the node, as a label of the node in the Swarm. It is written
  in one update with the availability, so the node's original availability cannot get lost.
- `DrainedNodes`: the nodes that an operator has drained or paused, and since when.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import field, replace
from typing import Annotated

from nodeagent.core import json_records, json_text
from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import UpdateSlot
from nodeagent.shared.volumes.local_data import LocalData

CORDON_LABEL = "nodeagent.drain"
_MAX_MESSAGE_LENGTH = 600

# The reasons for which a node is drained.
MANUAL = "asked"  # by `nodeagent drain`
LEAVE = "leave"
OPTIONS = "options"  # its Engine is restarted to apply the spec's options
REBOOT = "reboot"
SHUTDOWN = "shutdown"
TERMINATION_NOTICE = "notice"  # the provider has announced that it will terminate the machine
UPDATE = "update"
SHUTDOWN_REASONS = (REBOOT, SHUTDOWN, TERMINATION_NOTICE)  # such a drain ends at the next boot

MOVE_TIMEOUT_S = 300  # the default time for new tasks to start running
MAX_MOVE_TIMEOUT_S = 3600

# For a server's first response, or an election; a machine that shuts down waits no longer.
NO_RESPONSE_TIMEOUT_S = 30
UNDRAIN_TIMEOUT_S = 90  # for a server to end a drain
STOP_OLD_TASKS_S = 30  # on top of the time for new tasks: by default, old ones have 10 s to stop
SHUTDOWN_MOVE_TIMEOUT_S = 60  # for new tasks, when the machine is shutting down
# Reserved before a provider's deadline for the remaining containers: by default they have 10 s
# between SIGTERM and SIGKILL, and the Engine leaves its Swarm first.
STOP_CONTAINERS_S = 15
# Reserved before that, for the servers to give up new tasks and drain the node.
GIVE_UP_S = 5


@frozen_dataclass
class DrainRequest:
    """A request to move all tasks off a node."""

    id: str  # new for each request
    reason: Annotated[str, json_records.Key("why")]
    # The node's id in Consul, so that the request does not apply to a new machine of the same name.
    machine_id: Annotated[str, json_records.Key("machine")] = ""
    # For new tasks to start running.
    timeout_s: Annotated[int, json_records.Key("within_s")] = MOVE_TIMEOUT_S
    is_forced: bool = False  # drain the node even if a new task does not run, or lacks its data

    @classmethod
    def for_restart(cls, now: float) -> DrainRequest:
        """Return an agent's own request. It is forced, as the restart stops the tasks anyway."""
        return cls(str(int(now * 1000)), OPTIONS, is_forced=True)

    @property
    def is_for_restart(self) -> bool:
        return self.reason == OPTIONS and self.is_forced

    @property
    def made_at(self) -> float:
        return int(self.id) / 1000

    @property
    def max_wait_s(self) -> int:
        """How long a client waits for the drain: for new tasks to start, and old ones to stop."""
        return self.timeout_s + STOP_OLD_TASKS_S

    def matching(self, status: DrainStatus | None) -> DrainStatus | None:
        """Return the status if it is about this request, and not left from an earlier one."""
        return status if status is not None and status.id == self.id else None

    def dump(self) -> str:
        return json_records.dump(self)

    @classmethod
    def parse(cls, text: str) -> DrainRequest | None:
        """Parse the output of `dump`; None for any other text, or if a key is missing."""
        request = json_records.parse_complete(cls, text)
        if request is None or not re.fullmatch("[0-9]{1,20}", request.id):
            return None
        if request.reason not in (MANUAL, LEAVE, OPTIONS, *SHUTDOWN_REASONS):
            return None
        return replace(request, timeout_s=min(request.timeout_s, MAX_MOVE_TIMEOUT_S))


@frozen_dataclass
class DrainStatus:
    """The progress of a drain request, as the servers report it."""

    id: str  # of the request
    state: str  # moving | done | stopped
    message: Annotated[str, json_records.Key("sentence")]
    local_data: tuple[LocalData, ...] = ()  # the services whose data has stopped the drain
    waits_for: str = ""  # the message, worded to follow "waiting for"; 0.7.0 does not write it

    def dump(self) -> str:
        return json_records.dump(self)

    @classmethod
    def parse(cls, text: str) -> DrainStatus | None:
        """Read what `dump` returned, with each text cut to one line; None for anything else."""
        status = json_records.parse(cls, text)
        if status is None:
            return None
        message = one_line(status.message[:_MAX_MESSAGE_LENGTH])
        waits_for = one_line(status.waits_for[:_MAX_MESSAGE_LENGTH])
        return replace(status, message=message, waits_for=waits_for)


@frozen_dataclass
class Cordon:
    """Records that a server is keeping new tasks off a node, and how to undo that."""

    id: str  # of the request
    reason: Annotated[str, json_records.Key("why")]
    original_availability: Annotated[str, json_records.Key("had")]  # restored when the drain ends
    # The availability that the server set. Any other value on the node was set by the owner.
    availability: Annotated[str, json_records.Key("has")]
    since: json_records.Seconds  # since 1970
    # The services that cannot move, by name, each with the reason.
    unmovable: Annotated[Mapping[str, str], json_records.Key("stay")] = field(default_factory=dict)
    # Why draining would degrade a service.
    problem: Annotated[str, json_records.Key("trouble")] = ""

    @classmethod
    def from_node(cls, node: SwarmNode) -> Cordon | None:
        """Return the cordon in a node's label; None if the label is missing or damaged."""
        return json_records.parse(cls, node.labels.get(CORDON_LABEL))

    def added_to(self, labels: Mapping[str, str]) -> dict[str, str]:
        """Return a node's labels together with the label for this cordon."""
        return {**labels, CORDON_LABEL: json_records.dump(self)}


def availability_without_cordon(node: SwarmNode) -> str:
    """Return the availability that the owner has given a node, whether it is cordoned or not."""
    cordon = Cordon.from_node(node)
    if cordon is None or cordon.availability != node.availability:
        return node.availability
    return cordon.original_availability


# -- Manually drained nodes

DrainedNodes = dict[str, tuple[str, float]]  # by a node's name: drain | pause, and since when


def parse(text: str) -> DrainedNodes:
    """Parse the record of drained nodes. A damaged record counts as empty, and is rewritten."""
    try:
        items = json_text.parse(text or "{}").items()
        return {
            node: (str(availability), json_text.valid_seconds(since))
            for node, (availability, since) in items
        }
    except (ValueError, TypeError, AttributeError):
        return {}


def publish(host: Host, keys: KvKeys) -> None:
    """Update the record of drained nodes; raises HostError if this node is not a manager.

    Only managers see a node's availability, and the Swarm does not store when it changed. So
    managers write both to Consul, where `diagnose` can read them on every node. A node that the
    servers have drained, for an update or because it is leaving, is left out.
    """
    entry = host.consul.get(keys.drained_nodes).get(keys.drained_nodes, ABSENT)
    before = parse(entry.value)
    record: DrainedNodes = {}
    for node in host.engine.swarm_nodes():
        if node.availability == "active" or node.state != "ready":
            continue
        cordon = Cordon.from_node(node)
        if (
            cordon is not None
            and cordon.reason != MANUAL
            and availability_without_cordon(node) == "active"
        ):
            continue
        known = before.get(node.name)
        if known is not None and known[0] == node.availability:
            record[node.name] = known
        elif not _is_drained_by_us(host, keys, node.name):
            record[node.name] = (node.availability, host.clock.now())
    text = json.dumps(record, sort_keys=True)
    if text != (entry.value or "{}"):
        host.consul.transact(Op("cas", keys.drained_nodes, text, index=entry.index))


def _is_drained_by_us(host: Host, keys: KvKeys, node: str) -> bool:
    """Whether the servers have drained this node, for its update or because it leaves."""
    entries = host.consul.get(keys.update_slot, keys.leaving(node))
    update_slot = UpdateSlot.parse(entries.get(keys.update_slot, ABSENT).value)
    is_updated = (
        update_slot.node == node
        and bool(update_slot.phase)
        and update_slot.availability == "active"
    )
    return is_updated or keys.leaving(node) in entries
