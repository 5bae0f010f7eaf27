"""The changes that create a Swarm and change its members; see consul_changes.py for their rules."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import field
from typing import ClassVar

from nodeagent.agent.converge.changes import renew_lock_session, try_until_success
from nodeagent.core import json_text
from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host

CLUSTER_LABEL = "nodeagent.cluster"  # on a Swarm: the cluster whose agents made it


@frozen_dataclass
class InitSwarm:
    """Create the cluster's Swarm, with this Engine as its first manager."""

    address: str  # of this machine, which the others reach it at
    cluster: str
    session: str  # of the lock under which this node may do it
    pool: str = ""  # for its networks, such as 10.64.0.0/10; "": the Engine's default

    def __str__(self) -> str:
        return f"initialise the cluster's Swarm on {self.address}"

    def apply(self, host: Host) -> None:
        renew_lock_session(self.session, host)
        labels = {CLUSTER_LABEL: self.cluster}
        host.engine.swarm_init(self.address, labels, self.pool)


@frozen_dataclass
class PublishSwarm:
    """Put the join tokens and the final state into the record, in one transaction.

    Only a manager can: the tokens are read from its Engine when the change is made.
    """

    leaves_daemons_alone: ClassVar[bool] = True

    key: str  # of the record
    value: str  # the record, in JSON
    seen_index: int
    worker_entry: str  # the one key of the record that workers can read
    manager_token: str
    reason: str = "publish the Swarm's join tokens to the cluster"

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        worker_token, manager_token = host.engine.swarm_tokens()
        record = json_text.parse(self.value)
        worker_entry = json.dumps({**record, "token": worker_token})
        host.consul.transact(
            Op("cas", self.key, self.value, index=self.seen_index),
            Op("set", self.worker_entry, worker_entry),
            Op("set", self.manager_token, manager_token),
        )


@frozen_dataclass
class JoinSwarm:
    """Join the Swarm through the first of its managers that accepts this node."""

    address: str  # of this machine, which the others reach it at
    managers: tuple[str, ...]  # ip:port of each; tried in this order
    role: str  # manager | worker, as the token decides
    token: Secret
    session: str = ""  # of the lock that serialises managers; workers need none

    def __str__(self) -> str:
        return f"join the cluster's Swarm as {self.role} through {' or '.join(self.managers)}"

    def apply(self, host: Host) -> None:
        renew_lock_session(self.session, host)

        def join(manager: str) -> None:
            token = self.token.reveal()
            host.engine.swarm_join(self.address, manager, token)

        try_until_success(self.managers, join, host)


@frozen_dataclass
class ChangeSwarmNode:
    """Change the role or the availability of a Swarm node, or add labels to it."""

    node_id: str
    reason: str
    role: str = ""  # manager | worker; "": as it is
    availability: str = ""  # active | pause | drain; "": as it is
    labels: Mapping[str, str] = field(default_factory=dict)
    is_forced: bool = False  # drain it even if services have data there

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        host.engine.swarm_update_node(
            self.node_id,
            role=self.role,
            availability=self.availability,
            labels=self.labels,
        )


@frozen_dataclass
class DemoteThisNode:
    """Make this manager a worker, like `docker node demote` with its own id."""

    node_id: str
    node: str  # its name, for the message

    def __str__(self) -> str:
        return f"demote {self.node}: others are the managers now"

    def apply(self, host: Host) -> None:
        host.engine.swarm_demote_self(self.node_id)


@frozen_dataclass
class RemoveSwarmNode:
    """Remove a node from the Swarm, like `docker node rm`; the Swarm refuses that for a manager."""

    node_id: str
    node: str  # its name, for the message

    def __str__(self) -> str:
        return f"remove {self.node} from the Swarm's list (its entry {self.node_id})"

    def apply(self, host: Host) -> None:
        host.engine.swarm_remove_node(self.node_id)


@frozen_dataclass
class LeaveSwarm:
    """Leave the Swarm, even as its last manager, in which case the Swarm's state is lost."""

    reason: str
    session: str = ""  # of the lock that serialises managers; workers need none

    def __str__(self) -> str:
        return f"leave this Engine's Swarm: {self.reason}"

    def apply(self, host: Host) -> None:
        renew_lock_session(self.session, host)
        host.engine.swarm_leave()
