"""What a node looks at before it decides on its membership in the cluster's native Swarm.

The Engine's own answer and the cluster's record are enough for most rounds. `observe` asks further
questions only in the cases that need the answers, each in a function of its own: the address has
changed, the Engine waits for managers, it is in another Swarm, or it has just joined again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Network

from nodeagent.machine.consul_api import majority
from nodeagent.machine.model import (
    ABSENT,
    MANAGER_SERVICE,
    NODE_SERVICE,
    EngineInfo,
    Entries,
    Entry,
    Interface,
    SwarmInfo,
    SwarmNode,
)
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import address_of
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.node.adoption import Adoption
from nodeagent.steps.records import kv_keys
from nodeagent.steps.records.backup_records import Restored
from nodeagent.steps.records.swarm_record import Keys
from nodeagent.steps.swarm import manager_redirect, overlay_mtu, saved_labels, swarm_nodes

# The Engine's default for a new Swarm's networks is 10.0.0.0/24 and what follows.
_FIRST_DEFAULT_NETWORKS = IPv4Network("10.0.0.0/16")
_OTHER_POOLS = ("10.64.0.0/10", "10.128.0.0/10", "10.192.0.0/10", "192.168.128.0/17")


@dataclass(frozen=True)
class NativeState:
    """This node's Engine, the cluster's record, and what some cases need beside them."""

    node: str
    address: str  # this machine's in the cluster, without a port
    swarm: SwarmInfo | None  # None: the Engine does not answer
    entries: Entries  # the keys about the Swarm that this node's role can read
    managers: Mapping[str, bool]  # ip:port of those in Consul's catalogue, and whether they answer
    is_bare: bool = False  # this Engine's Swarm has no other node, service, secret or config
    pool: str = ""  # for the networks of a new Swarm; "": the Engine's default
    adoption: Adoption | None = None

    # Only where this machine has another address than its Engine gave the Swarm:
    names: Mapping[str, str] = field(default_factory=dict)  # all nodes' names by their addresses
    # Only while this server has a new Swarm to itself:
    new_ingress: overlay_mtu.ReplaceIngress | None = None
    # Only where this Engine is no manager:
    standing: Entry = ABSENT  # the servers' answer whether the Swarm still lists this Engine
    estrangement: manager_redirect.Estrangement | None = None  # from a Swarm that was restored
    restore_with_old_keys: Restored | None = None  # for which the Engine needs a restart
    # Only where this server manages another Swarm than the recorded one:
    is_servers_choice: bool = False  # and a majority of the servers do
    # Only for a manager that holds the join lock:
    former: tuple[SwarmNode, ...] = ()  # what it was in the Swarm before it joined again
    machine: str = ""  # its node id in Consul

    def entry(self, key: str) -> Entry:
        """Return a key of Consul's KV; ABSENT if it is not there."""
        return self.entries.get(key, ABSENT)

    def own_join_lock(self, spec: NodeSpec) -> str:
        """Return the key of the join lock that this node holds; "" for none."""
        locks = Keys.of(spec).join_locks
        return next((key for key in locks if self.entry(key).held_by(self.node)), "")

    @property
    def has_moved(self) -> bool:
        """Whether the Engine is in its Swarm at an address that this machine no longer has."""
        if self.swarm is None:
            return False
        if self.is_adopted and self.adoption and self.adoption.address == self.address:
            return False  # its owner may have given the Swarm another one
        return self.swarm.address not in ("", self.address)

    @property
    def is_adopted(self) -> bool:
        """Whether the Engine is still the member of its owner's Swarm that it was at first."""
        if self.swarm is None or self.adoption is None:
            return False
        return self.swarm.node_id in ("", self.adoption.node_id) and self.swarm.state != "inactive"

    @property
    def is_managing(self) -> bool:
        """Whether the Engine is a manager, in a Swarm that it has joined to the end."""
        if self.swarm is None:
            return False
        return self.swarm.is_manager and self.swarm.state == "active"


def observe(spec: NodeSpec, host: Host, engine: EngineInfo | None) -> NativeState:
    """Look at this node's membership; `engine` is None when the Engine does not answer."""
    swarm = engine.swarm if engine else None
    readable_keys = "swarm/" if spec.is_server else "worker/"
    interfaces = host.network.interfaces()
    state = NativeState(
        node=host.network.hostname(),
        address=address_of(spec, host),
        swarm=swarm,
        entries=host.consul.get(f"{spec.key_prefix}{readable_keys}"),
        managers=host.consul.instances(MANAGER_SERVICE),
        pool=free_pool(interfaces),
        is_bare=_is_bare(host, swarm),
        adoption=Adoption.read(host.files),
    )
    if engine is None or swarm is None:
        return state
    is_new = state.is_bare and not state.is_adopted
    if is_new and "initialised" in state.entry(Keys.of(spec).state).value:
        state = replace(state, new_ingress=overlay_mtu.ingress_to_replace(host, engine.version))
    if state.has_moved:
        return _with_answering_managers(host, state)
    if swarm.node_id and not swarm.is_manager:
        estrangement = manager_redirect.observe(spec, host, swarm, state.entries, state.managers)
        is_estranged = estrangement is not None
        restored = manager_redirect.restore_with_old_keys(
            spec, host, swarm, state.entries, is_estranged=is_estranged
        )
        state = replace(state, estrangement=estrangement, restore_with_old_keys=restored)
        return _with_standing(spec, host, state)
    if _is_in_another_swarm(spec, state, swarm):
        is_servers_choice = _is_swarm_of_most_servers(spec, host)
        return replace(state, is_servers_choice=is_servers_choice)
    if state.is_managing and state.own_join_lock(spec):
        return _with_former_entries(spec, host, state, swarm)
    return state


def _is_bare(host: Host, swarm: SwarmInfo | None) -> bool:
    """Whether this Engine's Swarm has no other node, and nothing in it."""
    if swarm is None or swarm.state != "active":
        return False
    return swarm.nodes == 1 and host.engine.swarm_is_bare()


def _with_standing(spec: NodeSpec, host: Host, state: NativeState) -> NativeState:
    """Read what the servers say of an Engine that cannot ask the managers itself."""
    key = saved_labels.standing_key(spec, state.node)
    entries = host.consul.get(key)
    return replace(state, standing=entries.get(key, ABSENT))


def _with_answering_managers(host: Host, state: NativeState) -> NativeState:
    """Ask each manager itself: Consul may have the last word of a node before it went down."""
    managers = {}
    for address, is_healthy in state.managers.items():
        managers[address] = is_healthy and host.network.reaches(address)
    nodes = host.consul.nodes()  # their addresses by their names
    names = {address: name for name, address in nodes.items()}
    return replace(state, managers=managers, names=names)


def _with_former_entries(
    spec: NodeSpec, host: Host, state: NativeState, swarm: SwarmInfo
) -> NativeState:
    """Add what this manager was before it joined again, and whether it was leaving then."""
    registered = dict(host.consul.registrations(NODE_SERVICE))
    registered.pop(state.node, None)  # it may name the former entry yet
    ids_in_use = {swarm.node_id, *swarm_nodes.ids_in_use(registered)}
    nodes = host.engine.swarm_nodes()
    former = swarm_nodes.former_entries(nodes, state.node, ids_in_use)
    if not former:
        return state
    keys = kv_keys.Keys(spec.key_prefix)
    leaving = host.consul.get(keys.leaving(state.node))
    return replace(
        state,
        former=tuple(former),
        entries={**state.entries, **leaving},
        machine=_machine_id(host, state.node),
    )


def _machine_id(host: Host, node: str) -> str:
    """Return Consul's id of a node; "" if gossip has none of that name."""
    machine_ids = {}
    for member in host.consul.members():
        machine_ids[member.name] = member.node_id
    return machine_ids.get(node, "")


def _is_in_another_swarm(spec: NodeSpec, state: NativeState, swarm: SwarmInfo) -> bool:
    """Whether this server manages a Swarm with a leader that is not the recorded one."""
    if not spec.is_server or not state.is_managing:
        return False
    if swarm.error:
        return False
    keys = Keys.of(spec)
    record = state.entry(keys.state).value
    return record != "" and swarm.cluster_id not in record


def _is_swarm_of_most_servers(spec: NodeSpec, host: Host) -> bool:
    """Whether a majority of the cluster's servers are managers of this Engine's Swarm.

    Then the recorded Swarm has lost its quorum for good: an Engine is in one Swarm only.
    """
    members = host.consul.members()
    nodes = host.engine.swarm_nodes()
    servers = {member.name for member in members if member.server}
    managers = {node.name for node in nodes if node.is_reachable}
    servers_in_swarm = servers & managers
    server_count = max(spec.servers, len(servers))
    return len(servers_in_swarm) >= majority(server_count)


def free_pool(interfaces: Sequence[Interface]) -> str:
    """Return where a new Swarm's networks hide none of this machine's; "" for the Engine's default.

    Many providers have their private networks in the default range, too: containers would not reach
    the machines there.
    """
    surroundings = [_surroundings(interface) for interface in interfaces]

    def is_free(pool: IPv4Network) -> bool:
        return not any(pool.overlaps(network) for network in surroundings)

    if is_free(_FIRST_DEFAULT_NETWORKS):
        return ""
    for pool in _OTHER_POOLS:
        if is_free(IPv4Network(pool)):
            return pool
    return ""


def _surroundings(interface: Interface) -> IPv4Network:
    """A machine knows its own part; the network around it is a /16 or larger, as a rule."""
    address, _, prefix_length = interface.address.partition("/")
    network_length = min(int(prefix_length), 16)
    return IPv4Network(f"{address}/{network_length}", strict=False)
