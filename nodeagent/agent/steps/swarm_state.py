"""Observes what a node needs to know about its membership in the cluster's native Swarm.

The Engine's own info and the cluster's record are enough for most rounds. `observe` makes further
queries only in the cases that need them, each in a function of its own: the address has changed,
the Engine waits for managers, it is in another Swarm, or it has just joined again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from ipaddress import IPv4Network
from pathlib import Path

from nodeagent.agent.converge import swarm_copies
from nodeagent.agent.steps import manager_copy, mtu, saved_labels
from nodeagent.agent.steps.surviving_worker import (
    LostManagers,
    observe_after_restore,
    restore_with_old_keys,
    without_ports,
)
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import majority
from nodeagent.machine.model import (
    ABSENT,
    MANAGER_SERVICE,
    NODE_SERVICE,
    EngineInfo,
    Entries,
    Entry,
    Interface,
    SwarmInfo,
)
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records.backup_records import RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.swarm_records import Adoption, SwarmKeys, SwarmRecord
from nodeagent.spec.address import node_address
from nodeagent.spec.spec import NodeSpec

# The Engine's default for a new Swarm's networks is 10.0.0.0/24 and what follows.
_FIRST_DEFAULT_NETWORKS = IPv4Network("10.0.0.0/16")
_OTHER_POOLS = ("10.64.0.0/10", "10.128.0.0/10", "10.192.0.0/10", "192.168.128.0/17")


@frozen_dataclass
class NativeState:
    """This node's Engine, the cluster's record, and further facts that some cases need."""

    node: str
    address: str  # this machine's in the cluster, without a port
    swarm: SwarmInfo | None  # None: the Engine does not answer
    entries: Entries  # the keys about the Swarm that this node's role can read
    # Only for an Engine that has to join or to find its managers: the ip:port of those in Consul's
    # catalogue, and whether they answer.
    managers: Mapping[str, bool] = field(default_factory=dict)
    # Only if the Engine may have to leave its Swarm:
    is_empty: bool = False  # this Engine's Swarm has no other node, service, secret or config

    pool: str = ""  # for the networks of a new Swarm; "": the Engine's default
    adoption: Adoption | None = None

    # Only if the Engine is in no Swarm:
    unloaded_membership: Path | None = None  # on the disk; the Engine reads it only when it starts
    has_left_state_behind: bool = False  # in the default data-root
    # Only if this machine's address is not the one that its Engine advertises:
    names: Mapping[str, str] = field(default_factory=dict)  # all nodes' names by their addresses
    # Only while this server has a new Swarm to itself:
    new_ingress: mtu.ReplaceIngress | None = None
    # Only if this Engine is not a manager:
    removal_status: Entry = ABSENT  # the servers' answer whether the Swarm has removed this Engine
    lost_managers: LostManagers | None = None  # after a restore
    restore_with_old_keys: RestoreRecord | None = None  # for which the Engine needs a restart
    # Only if this server manages a Swarm other than the recorded one:
    is_swarm_of_most_servers: bool = False  # a majority of the servers manage this one
    # Only for a manager that holds the join lock:
    former_entries: tuple[SwarmNode, ...] = ()  # its entries from before it joined again
    machine_id: str = ""  # its node id in Consul
    # Only on a server:
    copy: manager_copy.CopyState = manager_copy.CopyState()
    was_renewal_started: bool = False  # of an expired certificate
    is_renewing: bool = False
    has_set_aside_swarm: bool = False  # it is in no Swarm, and `recover` has saved its state
    has_lost_managers: bool = False  # it has no leader, and most managers are not live servers

    def entry(self, key: str) -> Entry:
        """Return a key of Consul's KV; ABSENT if it is not there."""
        return self.entries.get(key, ABSENT)

    def own_join_lock(self, spec: NodeSpec) -> str:
        """Return the key of the join lock that this node holds; "" for none."""
        locks = SwarmKeys.from_spec(spec).join_locks
        return next((key for key in locks if self.entry(key).held_by(self.node)), "")

    @property
    def has_new_address(self) -> bool:
        """Whether the Engine is in its Swarm at an address that this machine no longer has."""
        if self.swarm is None:
            return False
        if self.is_adopted and self.adoption and self.adoption.address == self.address:
            return False  # the owner may have advertised another one on purpose
        return self.swarm.address not in ("", self.address)

    @property
    def is_adopted(self) -> bool:
        """Whether the Engine is still the same Swarm member that it was when it was adopted."""
        if self.swarm is None or self.adoption is None:
            return False
        return self.swarm.node_id in ("", self.adoption.node_id) and self.swarm.state != "inactive"

    @property
    def is_active_manager(self) -> bool:
        """Whether the Engine is a manager, in a Swarm that it has finished joining."""
        if self.swarm is None:
            return False
        return self.swarm.is_manager and self.swarm.state == "active"


def observe(spec: NodeSpec, host: Host, engine: EngineInfo | None) -> NativeState:
    """Observe this node's membership; `engine` is None when the Engine does not answer."""
    swarm = engine.swarm if engine else None
    readable_keys = "swarm/" if spec.is_server else "worker/"
    interfaces = host.network.interfaces()
    state = NativeState(
        node=host.network.hostname(),
        address=node_address(spec, host),
        swarm=swarm,
        entries=host.consul.get(f"{spec.key_prefix}{readable_keys}"),
        pool=free_pool(interfaces),
        adoption=Adoption.read(host.files),
        was_renewal_started=host.files.exists(paths.RENEWAL_STARTED),
    )
    if engine is None or swarm is None:
        return state
    state = replace(state, copy=manager_copy.observe(spec, host, engine, state.entries))
    state = _with_state_on_disk(host, state, swarm)
    if state.was_renewal_started:
        state = replace(state, is_renewing=host.systemd.unit(paths.RENEWAL_UNIT).is_active)
    if spec.is_server and (swarm.error or swarm.state == "pending"):
        state = replace(state, has_lost_managers=_has_lost_managers(host, swarm))
    published_id = _published_swarm_id(spec, state)
    is_in_other_swarm = published_id != "" and swarm.cluster_id not in ("", published_id)
    is_joining = published_id != "" and swarm.state == "inactive"
    is_restored = KvKeys(spec.key_prefix).restored in state.entries
    if is_joining or is_restored or state.has_new_address:
        state = replace(state, managers=host.consul.instances(MANAGER_SERVICE))
    has_copy = is_joining and spec.is_server and swarm_copies.newest_set_aside(host) is not None
    state = replace(state, has_set_aside_swarm=has_copy)
    if is_in_other_swarm or not spec.is_server:
        state = replace(state, is_empty=_is_empty_swarm(host, swarm))
    state = replace(state, new_ingress=_ingress_to_replace(spec, host, state, engine))
    if state.has_new_address:
        return _with_answering_managers(host, state)
    if swarm.node_id and not swarm.is_manager:
        lost_managers = observe_after_restore(spec, host, swarm, state.entries, state.managers)
        has_lost_managers = lost_managers is not None
        restored = restore_with_old_keys(
            spec, host, swarm, state.entries, has_lost_managers=has_lost_managers
        )
        state = replace(state, lost_managers=lost_managers, restore_with_old_keys=restored)
        return _with_removal_status(spec, host, state)
    if is_in_other_swarm and spec.is_server and state.is_active_manager and not swarm.error:
        is_swarm_of_most_servers = _is_swarm_of_most_servers(spec, host)
        return replace(state, is_swarm_of_most_servers=is_swarm_of_most_servers)
    if state.is_active_manager and state.own_join_lock(spec):
        return _with_former_entries(spec, host, state, swarm)
    return state


def _with_state_on_disk(host: Host, state: NativeState, swarm: SwarmInfo) -> NativeState:
    """Add what the disk has of a Swarm, if the Engine reports none."""
    if swarm.state != "inactive":
        return state
    directory = swarm_copies.swarm_directory(host)
    if swarm_copies.has_membership(host, directory):
        return replace(state, unloaded_membership=directory)
    return replace(state, has_left_state_behind=swarm_copies.has_left_state_behind(host))


def _has_lost_managers(host: Host, swarm: SwarmInfo) -> bool:
    """Whether the managers that this Engine knows would lack a quorum if all servers took part."""
    servers = {each.address for each in host.consul.members() if each.server and each.alive}
    known = without_ports(swarm.managers)
    return bool(known) and len(servers.intersection(known)) < majority(len(known))


def _published_swarm_id(spec: NodeSpec, state: NativeState) -> str:
    """Return the id of the cluster's Swarm; "" before it is published, or for an invalid record."""
    keys = SwarmKeys.from_spec(spec)
    entry = state.entries.get(keys.state if spec.is_server else keys.worker_entry)
    try:
        record = SwarmRecord.parse(entry)
    except ValueError:
        return ""
    return record.swarm_id if record is not None and record.phase == "published" else ""


def _ingress_to_replace(
    spec: NodeSpec, host: Host, state: NativeState, engine: EngineInfo
) -> mtu.ReplaceIngress | None:
    """Return the change that the network `ingress` of a new and empty Swarm needs, if any."""
    record = state.entry(SwarmKeys.from_spec(spec).state).value
    is_alone = engine.swarm.state == "active" and engine.swarm.nodes == 1
    if "initialised" not in record or state.is_adopted or not is_alone:
        return None
    replacement = mtu.ingress_to_replace(host, engine.version)
    if replacement is None or not host.engine.swarm_is_empty():
        return None
    return replacement


def _is_empty_swarm(host: Host, swarm: SwarmInfo) -> bool:
    """Whether this Engine's Swarm has no other node, and nothing in it."""
    if swarm.state != "active":
        return False
    return swarm.nodes == 1 and host.engine.swarm_is_empty()


def _with_removal_status(spec: NodeSpec, host: Host, state: NativeState) -> NativeState:
    """Add the servers' answer for an Engine that cannot query the managers itself."""
    key = saved_labels.removal_status_key(spec, state.node)
    entries = host.consul.get(key)
    return replace(state, removal_status=entries.get(key, ABSENT))


def _with_answering_managers(host: Host, state: NativeState) -> NativeState:
    """Connect to each manager: Consul may still show a node's last status before it went down."""
    managers = {}
    for address, is_healthy in state.managers.items():
        managers[address] = is_healthy and host.network.can_connect(address)
    nodes = host.consul.nodes()  # their addresses by their names
    names = {address: name for name, address in nodes.items()}
    return replace(state, managers=managers, names=names)


def _with_former_entries(
    spec: NodeSpec, host: Host, state: NativeState, swarm: SwarmInfo
) -> NativeState:
    """Add this manager's entries from before it joined again, and whether it was leaving then."""
    registered = dict(host.consul.registrations(NODE_SERVICE))
    registered.pop(state.node, None)  # it may still name the former entry
    ids_in_use = {swarm.node_id, *swarm_nodes.ids_in_use(registered)}
    nodes = host.engine.swarm_nodes()
    former = swarm_nodes.former_entries(nodes, state.node, ids_in_use)
    if not former:
        return state
    keys = KvKeys(spec.key_prefix)
    leaving = host.consul.get(keys.leaving(state.node))
    return replace(
        state,
        former_entries=tuple(former),
        entries={**state.entries, **leaving},
        machine_id=_machine_id(host, state.node),
    )


def _machine_id(host: Host, node: str) -> str:
    """Return Consul's id of a node; "" if gossip has none of that name."""
    machine_ids = {}
    for member in host.consul.members():
        machine_ids[member.name] = member.node_id
    return machine_ids.get(node, "")


def _is_swarm_of_most_servers(spec: NodeSpec, host: Host) -> bool:
    """Whether a majority of the cluster's servers are managers of this Engine's Swarm.

    Then the recorded Swarm has lost its quorum permanently: an Engine is in one Swarm only.
    """
    members = host.consul.members()
    nodes = host.engine.swarm_nodes()
    servers = {member.name for member in members if member.server}
    managers = {node.name for node in nodes if node.is_reachable}
    servers_in_swarm = servers & managers
    server_count = max(spec.servers, len(servers))
    return len(servers_in_swarm) >= majority(server_count)


# -- The address pool


def free_pool(interfaces: Sequence[Interface]) -> str:
    """Return an address pool that overlaps none of this machine's networks; "" for the default.

    Many providers have their private networks in the Engine's default range, too. Containers would
    then not reach the machines there.
    """
    networks = [_enclosing_network(interface) for interface in interfaces]

    def is_free(pool: IPv4Network) -> bool:
        return not any(pool.overlaps(network) for network in networks)

    if is_free(_FIRST_DEFAULT_NETWORKS):
        return ""
    for pool in _OTHER_POOLS:
        if is_free(IPv4Network(pool)):
            return pool
    return ""


def _enclosing_network(interface: Interface) -> IPv4Network:
    """Return the network around an interface's subnet, which is usually a /16 or larger."""
    address, _, prefix_length = interface.address.partition("/")
    network_length = min(int(prefix_length), 16)
    return IPv4Network(f"{address}/{network_length}", strict=False)
