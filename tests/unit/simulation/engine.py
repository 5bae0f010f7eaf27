"""The Docker Engine of one machine's owner, with its options and its part in a native Swarm."""
# ruff: noqa: ARG002 - protocols have parameters that a simulation does not need

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from nodeagent.agent.steps import swarm_mode
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, Secret
from nodeagent.machine.docker import dockerd
from nodeagent.machine.docker.containers import RunningContainer
from nodeagent.machine.model import (
    CommandWord,
    EngineInfo,
    JsonObject,
    LogEnd,
    LogSettings,
    Pin,
    SwarmFiles,
    SwarmInfo,
    SwarmObjects,
    SwarmSnapshot,
)
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.machine.volumes.listings import ListedContainer
from nodeagent.spec import daemon_json
from tests.unit.simulation.certificates import trust_each_other
from tests.unit.simulation.orchestrator import listed_service
from tests.unit.simulation.swarm import Swarm

#: The file in which an Engine keeps that it is in a Swarm. Only managers have the raft beside it.
SWARM_STATE = Path("/var/lib/docker") / swarm_mode.SWARM_STATE
_RAFT = SWARM_STATE.parent / "raft"
SWARM_LOG = _RAFT / "wal"  # it has one character for each entry
#: If it exists at the Engine's start, the node's certificate has expired.
EXPIRED = SWARM_STATE.with_name("expired")

_NO_LEADER = "rpc error: code = Unknown desc = The swarm does not have a leader."


class FakeProgram:
    """Fulfils `EngineProgram`: the installed `dockerd`, whether it runs or not."""

    def __init__(self, machine) -> None:
        self.machine = machine
        self.installed_version = "26.1.5"
        self.is_with_consul = True  # whether the build can use Consul, if it is old enough to
        self.refused_options: dict[str, str] = {}  # a piece of daemon.json: the error about it
        self.stored_networks: tuple[str, ...] = ("bridge", "host", "none")
        self.logged_objects = SwarmObjects()  # that need a pin
        self.snapshot: SwarmSnapshot | None = None
        self.logged_pins: tuple[Pin, ...] = ()
        self.asked = 0  # how often it had to judge a file of options

    def version(self) -> str:
        return self.installed_version

    def has_consul(self) -> bool:
        return self.is_with_consul

    def validation_error(self, options: Path, command: tuple[CommandWord, ...]) -> str:
        self.asked += 1
        text = self.machine.files.read(options) or ""
        errors = [error for piece, error in self.refused_options.items() if piece in text]
        return errors[0] if errors else ""

    def networks(self, data_root: str) -> tuple[str, ...]:
        return self.stored_networks

    def swarm_files(self, directory: Path) -> SwarmFiles:
        files = self.machine.files
        if not files.exists(directory / SWARM_STATE.name):
            raise HostError("read", directory, "No such file or directory")
        state = json.loads(files.texts[directory / SWARM_STATE.name])
        log = files.read(directory / SWARM_LOG.relative_to(SWARM_STATE.parent))
        return SwarmFiles(
            state["swarm"],
            state["node"],
            expires_at=0.0 if files.exists(directory / EXPIRED.name) else 1e12,
            log_end=None if log is None else LogEnd(2, len(log)),
        )

    def swarm_snapshot(self, directory: Path, unlock_key: object = None) -> SwarmSnapshot | None:
        if not self.machine.files.exists(SWARM_LOG):  # it is removed with the log
            self.snapshot = None
        return self.snapshot

    def swarm_objects(self, directory: Path) -> SwarmObjects:
        assert self.swarm_files(directory).log_end is not None
        return self.logged_objects

    def rewrite_swarm_log(self, directory: Path, endpoint: str, pins: Sequence[Pin] = ()) -> None:
        assert not self.machine.engine_is_up
        self.logged_pins += tuple(pins)
        self.snapshot = None  # what is left is small
        if pins:
            self.logged_objects = SwarmObjects()
        self.machine.engine.become_only_manager()

    def renew_swarm_certificate(self, directory: Path) -> None:
        assert not self.machine.engine_is_up
        assert self.machine.files.exists(SWARM_LOG), "the CA's key is there"
        self.machine.files.remove(EXPIRED)


class FakeEngine:
    """Fulfils `SwarmEngine`: answers as the running Engine does.

    Its unit in systemd starts and stops it, see `Machine.engine_is_up`.
    """

    def __init__(self, machine) -> None:
        self.volume_entries: tuple[JsonObject, ...] = ()
        self.machine = machine
        self.world = machine.world
        self.runs_with: str | None = None  # the text of daemon.json as it was last read
        self.store: Mapping[str, str] = {}  # the options for a cluster store that are in force
        self.hidden_options: set[str] = set()  # those in force that `info` does not show
        self.logs: dict[str, LogSettings] = {}  # by container
        self.own_containers: dict[str, str] = {}  # their states; none has a restart policy
        self.image_count = 0
        self.start_errors: dict[str, str] = {}  # those that could not start: the reason
        self.ingress: Mapping[str, str] = {}  # that network's options
        self.swarm_id = ""
        self.advertised_address = ""  # under which the Swarm knows this node
        # The run of docker.service in which libnetwork takes the Swarm for inactive.
        self.invocation_without_gossip: str | None = None
        self.state = "inactive"  # what it says of a Swarm while it is in none
        self.node_id = ""
        self.inits = 0
        self.joins = 0
        self.neighbours = {machine.name}  # whom it knows by a classic Swarm's gossip
        self.own_name = ""  # a host name of its own, until its next start
        self.has_stale_error = False  # of a manager, until its next start
        self.start_failure = ""  # of its Swarm node, until its next start
        self.is_removed_from_swarm = False  # the Swarm that it believes to be in refuses it

    # Options.

    def info(self) -> EngineInfo | None:
        self.machine.require_answer("the Docker Engine")
        if not self.machine.engine_is_up:
            return None
        configured = json.loads(self.runs_with or "{}")
        options = {"log-driver": "json-file", "live-restore": False, "labels": [], "debug": False}
        for name in options.keys() - self.hidden_options:
            options[name] = configured.get(name, options[name])
        for name in daemon_json.CLUSTER_STORE_OPTIONS:
            options[name] = self.store.get(name, "")
        version = self.machine.program.installed_version
        return EngineInfo(
            version,
            options,
            self._swarm_info(),
            self.own_name or self.machine.name,
            data_root=str(daemon_json.data_root(self.runs_with, ())),
            storage_driver=configured.get("storage-driver", "overlay2"),
            container_count=len(self.logs),
            image_count=self.image_count,
        )

    def read_options(self, *, is_start: bool) -> None:
        """Read daemon.json as Engine 20.10 does.

        A start puts every option in force. A reload takes a cluster store only if there is none.
        """
        if is_start:
            self.own_containers = dict.fromkeys(self.own_containers, "exited")
            self.neighbours = {self.machine.name}
            self.own_name = ""
            self.has_stale_error = False
            for swarm in self.world.swarms.values():
                swarm.mistaken.pop(self.machine.name, None)
        self.runs_with = self.machine.files.read(paths.DAEMON_JSON)
        configured = json.loads(self.runs_with or "{}")
        if is_start or not self.store:
            self.store = {
                name: configured[name]
                for name in daemon_json.CLUSTER_STORE_OPTIONS
                if name in configured
            }

    def start_error(self) -> str:
        """Return the error of 20.10 or 23.0 over the option for a cluster store, or ""."""
        configured = json.loads(self.machine.files.read(paths.DAEMON_JSON) or "{}")
        if "cluster-store" not in configured:
            return ""
        version = dockerd.major_minor(self.machine.program.installed_version)
        if version >= daemon_json.CLUSTER_STORE_REMOVED_IN:
            return "the 'cluster-store' option has been removed"
        if not self.machine.program.has_consul():
            return "discovery initialization failed (discovery service not supported)"
        return ""

    def is_open_for(self, client_tls: tuple[str, str]) -> bool:
        """Whether a client with this certificate and these CAs can use the Engine's TCP port."""
        port = self.machine.systemd.port
        return (
            self.machine.engine_is_up
            and port is not None
            and not port.is_plain
            and port.address == f"{self.machine.address}:{port_numbers.ENGINE_PORT}"
            and trust_each_other((port.certificate, port.authorities), client_tls)
        )

    def log_settings(self) -> Mapping[str, LogSettings]:
        self._require_running()
        return self.logs

    def container_start_errors(self) -> Mapping[str, str]:
        self._require_running()
        return dict(self.start_errors)

    def _require_running(self) -> None:
        """Raise HostError unless the Engine runs."""
        if not self.machine.engine_is_up:
            raise HostError("ask", "the Docker Engine", "connection refused")

    # This node's membership in a Swarm, in memory and on disk.

    @property
    def is_reachable(self) -> bool:
        """Whether the rest of the Swarm can reach this node.

        A manager listens only at the address that it was first given. A worker does not listen.
        """
        if not self.machine.engine_is_up or self.start_failure:
            return False
        swarm = self.world.swarms.get(self.swarm_id)
        is_worker = swarm is not None and self.machine.name not in swarm.managers
        return is_worker or self.advertised_address == self.machine.address

    def _swarm_info(self) -> SwarmInfo:
        swarm = self.world.swarms.get(self.swarm_id)
        address = self.advertised_address
        if swarm is None:
            return SwarmInfo(state=self.state)
        if self.start_failure:
            return SwarmInfo(
                "error", cluster_id=swarm.id, error=self.start_failure, address=address
            )
        if self.is_removed_from_swarm or self.node_id in swarm.outside_raft:
            return SwarmInfo("pending", self.node_id, cluster_id=swarm.id, address=address)
        if self.machine.name not in swarm.managers:
            return SwarmInfo("active", self.node_id, cluster_id=swarm.id, address=address)
        if not self.is_reachable:
            error = f"failed to listen on remote API address: listen tcp {address}:2377"
            return SwarmInfo("error", cluster_id=swarm.id, error=error, address=address)
        return SwarmInfo(
            state="active",
            node_id=self.node_id,
            is_manager=True,
            cluster_id=swarm.id,
            labels=swarm.labels,
            nodes=swarm.nodes,
            error="" if self._has_leader(swarm) else _NO_LEADER,
            address=address,
            has_stale_error=self.has_stale_error,
            managers=tuple(f"{each.address}:2377" for each in self._raft_members(swarm)),
            certificate_life_s=swarm.certificate_life_s,
            heartbeat_ns=swarm.heartbeat_ns,
        )

    def _raft_members(self, swarm: Swarm) -> list[SwarmNode]:
        managers = [self.node_in(swarm, name) for name in sorted(swarm.managers)]
        departed = [node for node in swarm.departed if node.role == "manager"]
        return managers + [node for node in departed if node.id not in swarm.outside_raft]

    def _has_leader(self, swarm: Swarm) -> bool:
        reachable = sum(self.world.machines[name].engine.is_reachable for name in swarm.managers)
        return reachable > swarm.voters // 2

    def _write_membership(self) -> None:
        """Write to the disk which Swarm this node is in, and whether it is a manager there."""
        address = f"{self.advertised_address}:2377"
        state = {
            "swarm": self.swarm_id,
            "node": self.node_id,
            "ListenAddr": address,
            "AdvertiseAddr": address,
        }
        files = self.machine.files
        files.write(SWARM_STATE, json.dumps(state), 0o600)
        if self.machine.name in self.world.swarms[self.swarm_id].managers:
            files.write(SWARM_LOG, "", 0o600)
        else:
            files.remove_tree(_RAFT)
            self.machine.program.snapshot = None

    def read_membership(self) -> None:
        """Continue, as a start does, as the Swarm node that the disk says.

        If the disk has another node than before, or none, the Swarm loses the one before. A node
        that already runs on another machine is noted in `World.duplicate_starts`.
        """
        state = json.loads(self.machine.files.read(SWARM_STATE) or "{}")
        name = self.machine.name
        previous_swarm = self.world.swarms.get(self.swarm_id)
        if previous_swarm is not None and state.get("node") != self.node_id:
            self._depart(previous_swarm)
        self.swarm_id = state.get("swarm", "")
        self.node_id = state.get("node", "")
        self.advertised_address = str(state.get("AdvertiseAddr", "")).partition(":")[0]
        swarm = self.world.swarms.get(self.swarm_id)
        self.start_failure = self._start_swarm_node(swarm, state) if swarm else ""
        self.is_removed_from_swarm = (
            swarm is not None and name not in swarm.managers | swarm.workers
        )
        for other in self.world.machines.values():
            if other is not self.machine and self.node_id and other.engine.node_id == self.node_id:
                message = f"{name} has started as Swarm node {self.node_id}"
                self.world.duplicate_starts.append(message)

    def _start_swarm_node(self, swarm: Swarm, state: JsonObject) -> str:
        """Return the error, if any. A manager without a log joins the Raft, or begins another."""
        if self.machine.files.exists(EXPIRED):
            return "certificate (1 - id) not valid after Thu, 01 Jan 2026 00:00:00 UTC"
        listed = [node for node in swarm.departed if node.id == self.node_id]
        is_manager = self.machine.name in swarm.managers or self.node_id in swarm.outside_raft
        if not is_manager or self.machine.files.exists(SWARM_LOG):
            if self.node_id not in swarm.outside_raft:
                self._return_to(swarm)
            return ""
        if not state.get("JoinInProgress"):
            self.world.duplicate_starts.append(f"{self.machine.name} has begun a second Swarm")
        self.start_failure = "manager stopped: failed to join the raft"  # so it has no vote
        if self.swarm_managed_at(state.get("RemoteAddr", "")) is None:
            return self.start_failure
        if not self._has_leader(swarm):
            return self.start_failure
        assert listed, "a member of the Raft that has lost its log panics"
        swarm.outside_raft.discard(self.node_id)
        self._return_to(swarm)
        self._write_membership()
        return ""

    def _return_to(self, swarm: Swarm) -> None:
        """Be a member again whom the Swarm has listed as down, and has not removed."""
        name = self.machine.name
        for node in swarm.departed:
            if node.id == self.node_id:
                swarm.departed.remove(node)
                members = swarm.managers if node.role == "manager" else swarm.workers
                members.add(name)
                swarm.node_labels[name] = dict(node.labels)
                return

    def _depart(self, swarm: Swarm) -> None:
        """Have the Swarm list this node as down. Should it join again, it is a new node."""
        name = self.machine.name
        if name in swarm.managers | swarm.workers:
            node = self.node_in(swarm, name)
            swarm.departed.append(replace(node, state="down", is_reachable=False))
            swarm.managers.discard(name)
            swarm.workers.discard(name)
        swarm.drained.discard(name)
        swarm.paused.discard(name)
        swarm.node_labels.pop(name, None)

    # What a manager is asked about the Swarm's nodes, and does to them.

    def _require_manager(self, *, needs_leader: bool = True) -> Swarm:
        """Return the Swarm that this node manages; raise HostError if it cannot do that now."""
        self._require_running()
        swarm = self.world.swarms.get(self.swarm_id)
        if swarm is None or self.machine.name not in swarm.managers or not self.is_reachable:
            raise HostError("ask", "the Docker Engine", "this node is not a swarm manager")
        if needs_leader and not self._has_leader(swarm):
            raise HostError("ask", "the Docker Engine", _NO_LEADER)
        return swarm

    def node_in(self, swarm: Swarm, name: str, leader: str = "") -> SwarmNode:
        """Return the entry that `docker node ls` has for a member, given by its machine's name."""
        engine = self.world.machines[name].engine
        is_manager = name in swarm.managers
        is_up = engine.is_reachable and engine.swarm_id == swarm.id
        return SwarmNode(
            id=engine.node_id,
            name=swarm.mistaken.get(name) or engine.own_name or name,
            role="manager" if is_manager else "worker",
            state="ready" if is_up and name not in swarm.falsely_down else "down",
            availability=swarm.availability(name),
            address=engine.advertised_address,
            is_reachable=is_manager and is_up,
            is_leader=name == leader,
            labels=dict(swarm.node_labels.get(name, {})),
            is_raft_member=is_manager,
        )

    def swarm_ingress_options(self) -> Mapping[str, str]:
        return self.ingress

    def swarm_replace_ingress(self, options: Mapping[str, str]) -> None:
        self.ingress = options

    def swarm_nodes(self) -> tuple[SwarmNode, ...]:
        swarm = self._require_manager()
        leader = min(swarm.managers)
        names = (*sorted(swarm.managers), *sorted(swarm.workers))
        members = [self.node_in(swarm, name, leader) for name in names]
        return (*members, *swarm.departed)

    def swarm_ingress_services(self) -> tuple[RunningContainer, ...]:
        return self._require_manager().published

    def _node_with_id(self, node_id: str) -> SwarmNode | None:
        return next((node for node in self.swarm_nodes() if node.id == node_id), None)

    def swarm_missing_task_count(self) -> int:
        return self._require_manager().lacking

    def swarm_active_task_count(self, node_id: str) -> int:
        swarm = self._require_manager()
        names = [node.name for node in self.swarm_nodes() if node.id == node_id]
        counted = sum(swarm.tasks.get(name, 0) for name in names)
        return counted + len(swarm.orchestrator.on_node(node_id))

    def swarm_update_node(
        self,
        node_id: str,
        *,
        role: str = "",
        availability: str = "",
        labels: Mapping[str, str] | None = None,
    ) -> None:
        operation = "change a node of"
        swarm = self._require_manager()
        node = self._node_with_id(node_id)
        if node is None:
            raise HostError(operation, "the Docker Engine", f"node {node_id} not found")
        if node.id in swarm.outside_raft:  # it cannot be demoted, so the adapter removes it
            swarm.departed.remove(node)
            return
        if node in swarm.departed:
            position = swarm.departed.index(node)
            swarm.departed[position] = replace(node, role=role or node.role)
            return
        if role == "worker" and swarm.managers == {node.name}:
            cause = "attempting to demote the last manager of the swarm"
            raise HostError(operation, "the Docker Engine", cause)
        if role:
            self._change_role(swarm, node.name, role)
        if labels:
            swarm.node_labels[node.name] = {**labels, **node.labels}
        if availability:
            self._set_availability(swarm, node.name, availability)

    def swarm_demote_self(self, node_id: str) -> None:
        self.swarm_update_node(node_id, role="worker")

    def _set_availability(self, swarm: Swarm, name: str, availability: str) -> None:
        swarm.drained.discard(name)
        swarm.paused.discard(name)
        if availability == "pause":
            swarm.paused.add(name)
        if availability == "drain":
            swarm.drained.add(name)
            if not swarm.is_slow:
                swarm.tasks.pop(name, None)

    def swarm_set_node(self, node: SwarmNode, availability: str, labels: Mapping[str, str]) -> None:
        swarm = self._require_manager()
        now = self._node_with_id(node.id)
        if now is None or (now.availability, now.labels) != (node.availability, node.labels):
            return
        if now in swarm.departed:
            position = swarm.departed.index(now)
            swarm.departed[position] = replace(now, availability=availability, labels=labels)
            return
        swarm.node_labels[now.name] = dict(labels)
        self._set_availability(swarm, now.name, availability)

    def swarm_services(self) -> tuple[SwarmService, ...]:
        return tuple(self._require_manager().orchestrator.services.values())

    def swarm_service_tasks(self) -> tuple[SwarmTask, ...]:
        return tuple(task.listed for task in self._require_manager().orchestrator.tasks)

    def swarm_attached_nodes(self) -> frozenset[str]:
        return frozenset(self._require_manager().orchestrator.attached_nodes)

    def query(self, path: str) -> Any:
        """No service is simulated in the API's own form: a test replaces this method for that."""
        self._require_running()
        if path.startswith(("/containers/", "/networks")):
            return None
        self._require_manager()
        return []

    def swarm_update_service(self, service: SwarmService, spec: JsonObject | None) -> str:
        return self._require_manager().orchestrator.update(service, spec, self.swarm_nodes())

    def swarm_create_service(self, spec: JsonObject) -> str:
        services = self._require_manager().orchestrator.services
        if spec["Name"] in services:
            return "name conflicts with an existing object"
        services[spec["Name"]] = listed_service(spec)
        return ""

    def swarm_remove_service(self, service: SwarmService) -> bool:
        services = self._require_manager().orchestrator.services
        if service.name not in services or services[service.name].spec != service.spec:
            return False
        del services[service.name]
        return True

    def swarm_task_log(self, task: SwarmTask, lines: int) -> str:
        self._require_manager()
        return ""

    def volumes(self) -> tuple[JsonObject, ...]:
        self._require_running()
        return self.volume_entries

    def listed_containers(self) -> list[ListedContainer]:
        self._require_running()
        states = self.own_containers.items()
        return [ListedContainer({"Id": name, "State": state}) for name, state in states]

    def start_container(self, name: str) -> None:
        self._require_running()
        self.own_containers[name] = "running"

    def has_tasks(self) -> bool:
        self._require_running()
        swarm = self.world.swarms.get(self.swarm_id)
        return swarm is not None and bool(swarm.orchestrator.on_node(self.node_id))

    def _change_role(self, swarm: Swarm, name: str, role: str) -> None:
        swarm.managers.discard(name)
        swarm.workers.discard(name)
        if role == "manager":
            swarm.managers.add(name)
        else:
            swarm.workers.add(name)
        self.world.machines[name].engine._write_membership()

    def swarm_remove_node(self, node_id: str) -> None:
        swarm = self._require_manager()
        node = self._node_with_id(node_id)
        if node is None:
            return
        if node.role == "manager":
            raise HostError("remove a node of", "the Docker Engine", "it is a manager: demote it")
        if node in swarm.departed:
            swarm.departed.remove(node)
        else:
            swarm.workers.discard(node.name)

    @property
    def is_in_gossip(self) -> bool:
        invocation = self.machine.systemd.unit(paths.ENGINE_UNIT).invocation
        is_member = self.machine.engine_is_up and self.swarm_id != ""
        return is_member and invocation != self.invocation_without_gossip

    def swarm_force_new_cluster(self, address: str) -> None:
        self._require_manager(needs_leader=False)
        assert address == self.advertised_address, "it would go on announcing the old one"
        self.become_only_manager()

    def become_only_manager(self) -> None:
        swarm, own_name = self.world.swarms[self.swarm_id], self.machine.name
        for name in sorted(swarm.managers - {own_name}):
            node = self.node_in(swarm, name, leader=own_name)
            swarm.departed.append(replace(node, state="down", is_reachable=False))
        swarm.managers = {own_name}
        swarm.departed = [replace(node, is_raft_member=False) for node in swarm.departed]
        swarm.outside_raft |= {node.id for node in swarm.departed}
        swarm.continued_from.add(own_name)

    def swarm_set_certificate_life(self, life_s: int, labels: Mapping[str, str]) -> None:
        swarm = self._require_manager()
        swarm.certificate_life_s, swarm.labels = life_s, {**swarm.labels, **labels}

    def swarm_set_heartbeat(self, period_ns: int, labels: Mapping[str, str | None]) -> None:
        swarm = self._require_manager()
        merged = {**swarm.labels, **labels}
        swarm.labels = {key: value for key, value in merged.items() if value is not None}
        swarm.heartbeat_ns = period_ns

    def swarm_tokens(self) -> tuple[str, str]:
        return self._require_manager().tokens

    def swarm_unlock_key(self) -> Secret:
        self._require_manager()
        return Secret("")

    def swarm_rotate_tokens(self) -> None:
        self._require_manager().rotations += 1

    def swarm_is_empty(self) -> bool:
        swarm = self._require_manager()
        return not swarm.services and swarm.nodes == 1

    # Into a Swarm, and out of it.

    def _require_no_store(self, operation: str) -> None:
        """Raise HostError if a cluster store or live-restore is in force.

        Neither works together with a native Swarm, says moby's `verifySwarmCompatible`.
        """
        if self.store or json.loads(self.runs_with or "{}").get("live-restore"):
            cause = "--cluster-store and --live-restore are incompatible with swarm mode"
            raise HostError(operation, "the Docker Engine", cause)

    def swarm_init(self, address: str, labels: Mapping[str, str], pool: str = "") -> None:
        operation = "initialise a Swarm on"
        self._require_running()
        self._require_no_store(operation)
        if self.swarm_id:
            raise HostError(operation, "the Docker Engine", "already part of a swarm")
        if address != self.machine.address:
            raise HostError(operation, "the Docker Engine", "not on this machine")
        swarm = Swarm(f"swarm-{next(self.world.ids)}", dict(labels), managers={self.machine.name})
        self.world.swarms[swarm.id] = swarm
        self._become_member(swarm)
        self.inits += 1

    def swarm_join(self, address: str, manager: str, token: str) -> None:
        self._require_running()
        self._require_no_store("join")
        if self.swarm_id:
            raise HostError("join", "the Docker Engine", "it is in a Swarm already")
        if address != self.machine.address:
            raise HostError("join", "the Docker Engine", "not on this machine")
        swarm = self.swarm_managed_at(manager)
        if swarm is None:
            raise HostError("join", "the Docker Engine", "connection refused")
        if not self._has_leader(swarm):
            raise HostError("join", "the Docker Engine", _NO_LEADER)
        if token not in swarm.tokens:
            raise HostError("join", "the Docker Engine", "invalid join token")
        _, manager_token = swarm.tokens
        if token == manager_token:
            swarm.managers.add(self.machine.name)
        else:
            swarm.workers.add(self.machine.name)
        self._become_member(swarm)
        self.joins += 1

    def swarm_managed_at(self, endpoint: str) -> Swarm | None:
        """Return the Swarm whose manager listens at ADDRESS:2377, if one does."""
        machines = {f"{machine.address}:2377": machine for machine in self.world.machines.values()}
        machine = machines.get(endpoint)
        if machine is None or not machine.engine.is_reachable:
            return None
        swarm = self.world.swarms.get(machine.engine.swarm_id)
        if swarm is None or machine.name not in swarm.managers:
            return None
        return swarm

    def _become_member(self, swarm: Swarm) -> None:
        """Take part in a Swarm that lists this machine already, as a new node."""
        self.swarm_id = swarm.id
        self.node_id = f"node-{next(self.world.ids)}"
        self.advertised_address = self.machine.address
        self._write_membership()

    def swarm_leave(self) -> None:
        self._require_running()
        swarm = self.world.swarms.get(self.swarm_id)
        if swarm is not None:
            self._depart(swarm)
        self.machine.files.remove_tree(SWARM_STATE.parent)
        self.swarm_id = ""
        self.node_id = ""
        self.advertised_address = ""
        self.state = "inactive"
        self.start_failure = ""
        self.is_removed_from_swarm = False
