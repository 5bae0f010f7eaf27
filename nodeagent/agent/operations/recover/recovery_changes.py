"""The changes that a recovery makes on a node, for recover.py and recovery_tasks.py.

Each change modifies the files of a stopped daemon, or makes a running daemon continue without the
lost servers. The process can be killed after any change, so each is safe to repeat.
"""

from __future__ import annotations

import contextlib
import json
import time
from pathlib import Path

from nodeagent.agent.converge.changes import Change, RemoveContainer, StopUnit
from nodeagent.agent.converge.swarm_copies import COPY_TIME_FORMAT, refuse_last_copy
from nodeagent.agent.steps import consul_config
from nodeagent.agent.steps.acls import forget_now
from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.model import Pin, RaftPeer
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec

PEERS_JSON = paths.CONSUL_DATA / "raft" / "peers.json"  # read by Consul at its start, then removed
GOSSIP_TIMEOUT_S = 15  # an Engine opens its gossip port as soon as it has registered in its Swarm


@frozen_dataclass
class StopEngine:
    """Stop the user's Engine, so that its Swarm's state can be copied or moved away."""

    def __str__(self) -> str:
        return f"stop {paths.ENGINE_UNIT}, and this machine's containers with it"

    def apply(self, host: Host) -> None:
        # The socket first, or the next client would start the Engine again.
        host.systemd.stop(paths.ENGINE_SOCKET_UNIT)
        host.systemd.stop(paths.ENGINE_UNIT)


@frozen_dataclass
class CopyData:
    """Copy a stopped daemon's data to a directory where nothing changes it.

    Only root can read the copy, because it holds the cluster's secrets.
    """

    path: Path
    to: Path

    def __str__(self) -> str:
        return f"copy {self.path} to {self.to}"

    def apply(self, host: Host) -> None:
        host.files.make_private_directory(paths.RECOVERY_COPIES)
        host.files.make_private_directory(self.to.parent)
        host.files.copy_tree(self.path, self.to)


@frozen_dataclass
class MoveDataAway:
    """Move a stopped daemon's data away, by copying and then removing it."""

    path: Path
    to: Path

    def __str__(self) -> str:
        return f"copy {self.path} to {self.to} and remove it"

    def apply(self, host: Host) -> None:
        # Not renamed: the two may be on different file systems.
        CopyData(self.path, self.to).apply(host)
        host.files.remove_tree(self.path)


@frozen_dataclass
class SetSwarmAside:
    """Move a stopped Engine's Swarm state away, unless no other manager has that state."""

    removal: MoveDataAway
    other_manager: str = ""  # its address, if this node may not know it

    def __str__(self) -> str:
        return str(self.removal)

    def apply(self, host: Host) -> None:
        refuse_last_copy(host, self.other_manager)
        self.removal.apply(host)


@frozen_dataclass
class PutSwarmBack:
    """Give a stopped Engine that is in no Swarm the state that was set aside. The copy stays."""

    copy: Path
    directory: Path

    def __str__(self) -> str:
        return f"copy {self.copy} back to {self.directory}"

    def apply(self, host: Host) -> None:
        if not host.files.names(self.directory):  # the Engine creates it at its start
            host.files.remove_tree(self.directory)
        host.files.copy_tree(self.copy, self.directory)


@frozen_dataclass
class SetConsulBootstrap:
    """Set `bootstrap_expect`, which the step `consul` keeps as it finds it.

    With None, this Consul joins a cluster and never starts one. Otherwise several survivors that
    rejoin at once could elect a leader among themselves, and start a new, empty cluster.
    """

    servers: int | None

    def __str__(self) -> str:
        if self.servers is None:
            return "have Consul here join a cluster and never start one"
        return f"have Consul start a new cluster once {self.servers} servers have met"

    def apply(self, host: Host) -> None:
        config = json_text.parse(host.files.read(paths.CONSUL_CONFIG) or "{}")
        if config.pop("bootstrap_expect", None) == self.servers:
            return
        if self.servers is not None:
            config["bootstrap_expect"] = self.servers
        host.files.write(paths.CONSUL_CONFIG, json.dumps(config, indent=2) + "\n", 0o600)


@frozen_dataclass
class MakeOnlyVoter:
    """Make this server the only one with a vote in Consul, from Consul's next start on.

    https://developer.hashicorp.com/consul/docs/troubleshoot/recover-from-server-failures
    """

    peer: RaftPeer

    def __str__(self) -> str:
        return f"write {PEERS_JSON}: {self.peer.name} alone"

    def apply(self, host: Host) -> None:
        entry = {
            "id": self.peer.id,
            "address": f"{self.peer.address}:{port_numbers.CONSUL_RPC_PORT}",
            "non_voter": False,
        }
        text = json.dumps([entry]) + "\n"
        host.files.write(PEERS_JSON, text, 0o600)


@frozen_dataclass
class RewriteSwarmLog:
    """Make a stopped Engine the only manager of its Swarm, at this address and with these pins.

    A leader reschedules tasks as soon as it is elected, so pins through its API would be too late.
    """

    directory: Path
    endpoint: str
    pins: tuple[Pin, ...] = ()

    def __str__(self) -> str:
        text = f"make this node the Swarm's only manager, at {self.endpoint}"
        names = one_line(", ".join(pin.service for pin in self.pins))
        return f"pin {names}, and {text}" if names else text

    def apply(self, host: Host) -> None:
        host.engine_program.rewrite_swarm_log(self.directory, self.endpoint, self.pins)


@frozen_dataclass
class ForceNewSwarmCluster:
    """Make this manager the only one of its Swarm: `docker swarm init --force-new-cluster`."""

    address: str  # where the other nodes reach it

    def __str__(self) -> str:
        return "make this node the Swarm's only manager; services, networks and secrets stay"

    def apply(self, host: Host) -> None:
        host.engine.swarm_force_new_cluster(self.address)


@frozen_dataclass
class RestartEngineWithoutGossip:
    """Restart the Engine if `ForceNewSwarmCluster` has left it without overlay networks.

    That call stops the node and starts it again. If libnetwork handles the stop only after the
    start, it takes the Swarm for inactive until the Engine restarts (moby libnetwork/agent.go,
    `agentClose`). No task with a network then starts here, and the gossip port stays closed.
    """

    address: str

    def __str__(self) -> str:
        return f"restart {paths.ENGINE_UNIT} if its overlay networks do not start"

    def apply(self, host: Host) -> None:
        for _ in polling.attempts(host.clock, interval_s=0.5, timeout_s=GOSSIP_TIMEOUT_S):
            if host.network.can_connect(f"{self.address}:{port_numbers.ENGINE_GOSSIP_PORT}"):
                return
        host.systemd.restart(paths.ENGINE_UNIT)


@frozen_dataclass
class ForgetServer:
    """Remove a lost server from Consul: its tokens, its membership and its catalogue entries."""

    name: str
    spec: NodeSpec

    def __str__(self) -> str:
        return f"take {self.name} and its tokens out of Consul"

    def apply(self, host: Host) -> None:
        if self.spec.is_secured:
            with contextlib.suppress(UsageError):  # it has no tokens
                forget_now(self.spec, host, self.name, lambda _line: None)
        members = {member.name for member in host.consul.members()}
        if self.name in members:
            host.consul.force_leave(self.name)
        # This comes last, because `recover` treats a server that is still in the catalogue as
        # unfinished work.
        host.consul.deregister_node(self.name)


def stop_consul(spec: NodeSpec) -> Change:
    if spec.consul.runtime == "container":  # the step `consul` recreates it, with the same data
        return RemoveContainer(consul_config.CONTAINER)
    return StopUnit(paths.CONSUL_UNIT, "recover changes its data")


def force_new_swarm_cluster(address: str) -> tuple[Change, ...]:
    return ForceNewSwarmCluster(address), RestartEngineWithoutGossip(address)


def new_copies_directory(now: float) -> Path:
    """Return the directory for the copies of a run that begins at `now`, in s since 1970."""
    utc = time.gmtime(now)
    return paths.RECOVERY_COPIES / time.strftime(COPY_TIME_FORMAT, utc)
