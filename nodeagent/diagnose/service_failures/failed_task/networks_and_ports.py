"""Explains a task that could not be attached to its networks, or get its ports on the host.

The wordings are those of moby daemon/libnetwork/ (ipamapi, portallocator, drivers/bridge,
drivers/overlay) and daemon/cluster/executor/container/adapter.go.
"""

from __future__ import annotations

import shlex
from dataclasses import replace

from nodeagent.agent.features.service_failures.records import PortHolder, printable
from nodeagent.core import paths
from nodeagent.diagnose.service_failures.failed_task.settings_and_remedies import (
    DIAGNOSE,
    KnownError,
    TaskContext,
)
from nodeagent.diagnose.service_failures.failure_types import Explanation, on_node

# The Engine moves a VXLAN interface into its network's namespace as soon as it has made it. One
# with such a name in the host's namespace is left over (drivers/overlay/ov_network.go).
_DELETE_LEFTOVER_VXLAN = (
    "ls /sys/class/net | grep -E '^vx-[0-9a-f]{6}-' | xargs -r -n 1 ip link delete"
)
_LIST_SUBNETS = (
    "docker network ls -q | xargs docker network inspect -f '{{.Name}} {{.Scope}} {{.IPAM.Config}}'"
)
_NETWORKS = ("Networks",)

_PORT_ERRORS = (
    KnownError(
        "host-port-taken",
        r":(?P<port>\d+) failed: port is already allocated",
        "port $port is taken on $node by another container",
        "stop that container, or publish another port",
        look=("docker ps --filter publish=$port",),
        settings=("Ports",),
    ),
    KnownError(
        "host-port-taken",
        r":(?P<port>\d+)(?:/\w+|:[\d.]+:\d+/\w+)?: (?:bind: )?address already in use",
        "port $port is taken on $node by another program",
        "stop that program, or publish another port",
        look=("ss -lntup sport = :$port",),
        settings=("Ports",),
    ),
)
_NETWORK_ERRORS = (
    KnownError(
        "network-pool-overlaps",
        r"Pool overlaps with other one|networks have overlapping IPv4|overlaps with",
        "the subnet of one of its networks overlaps that of another network on $node",
        "remove the other network on that node if nothing uses it, or make the service's network "
        "again with another subnet",
        look=(_LIST_SUBNETS,),
        settings=_NETWORKS,
    ),
    KnownError(
        "network-no-subnet",
        r"non-overlapping IPv4 address pool|address pools have been fully subnetted",
        "$node has no free subnet left for a network that the task needs",
        "remove networks that nothing uses, or add default-address-pools to engine.options",
        look=(_LIST_SUBNETS, "ip route"),
    ),
    KnownError(
        "network-no-address",
        r"missing network attachments",
        "$node got no address in one of the service's networks, which is probably full",
        "each task, each service and each node takes an address: use a larger subnet, or spread "
        "the services over several networks",
        settings=_NETWORKS,
    ),
    KnownError(
        "network-no-address",
        r"[Nn]o available (IPv[46] )?addresses|could not find an available IP",
        "a network that the task needs has no free address left on $node",
        "use a larger subnet, or spread the containers over several networks",
        look=(_LIST_SUBNETS,),
        settings=_NETWORKS,
    ),
    KnownError(
        "network-stale-endpoint",
        r"Address already in use|endpoint with name \S+ already exists|has active endpoints",
        "an earlier container still holds the task's address or name in a network on $node",
        "if it lasts, `docker network disconnect --force` removes the endpoint, and a restart of "
        "the node's Engine removes all such",
        look=("docker network ls -q -f scope=swarm | xargs docker network inspect",),
    ),
    KnownError(
        "network-name-taken",
        r"network with name (?P<network>\S+) already exists|network \S+ is ambiguous",
        "$node has a network of its own with the name of one of the service's networks",
        "remove it on that node if nothing uses it",
        look=(_LIST_SUBNETS,),
    ),
    KnownError(
        "network-config-missing",
        r'configuration network "?(?P<network>[^\s"]+)"? does not exist',
        "the network $network, from which a network of the service takes its settings, is missing "
        "on $node",
        "every node needs its own, from `docker network create --config-only`",
        settings=_NETWORKS,
    ),
    KnownError(
        "network-missing",
        r"network \S+ not found|[Nn]o such network|could not find a network",
        "one of the service's networks does not exist on $node",
        "if it was removed and made again, the service still has the old one's id: deploy it again",
        look=("docker network ls",),
        settings=_NETWORKS,
    ),
    KnownError(
        "network-vxlan-unsupported",
        r"vxlan.*not supported",
        "the kernel of $node cannot make VXLAN interfaces, which overlay networks need",
        "install the kernel's extra modules, or reboot if the running kernel's were removed",
        look=(DIAGNOSE,),
    ),
    KnownError(
        "network-vxlan-port-taken",
        r"(vxlan|sandbox join).*address already in use",
        "another program or tunnel on $node has the UDP port of the overlay networks",
        look=("ip -details link show type vxlan", "ss -lnup"),
    ),
    KnownError(
        "network-firewall-rules",
        r"iptables|ip6tables|nftables|No chain/target/match",
        "the Engine on $node cannot add the container's firewall rules",
        "a reload of a firewall may have removed the Engine's chains",
        look=(DIAGNOSE,),
    ),
    KnownError(
        "network-join-failed",
        r"sandbox join failed|failed to (create|add) endpoint|\bveth|failed to add interface"
        r"|set up container networking|NetworkDriver\.|IpamDriver\.|cannot join secure network"
        r"|docker_gwbridge|external connectivity|gateway_\w+"
        r"|parent interface|invalid subinterface vlan name|-o parent|(mac|ip)vlan port",
        "$node cannot attach the container to one of its networks: $error",
        look=(DIAGNOSE,),
        settings=_NETWORKS,
    ),
)


def explain_network(task: TaskContext) -> Explanation | None:
    """Return what is wrong with a port or a network; None if the task has another error."""
    if "error creating vxlan interface: file exists" in task.error:
        return task.explanation(
            "network-vxlan-left-over",
            f"a VXLAN interface left over on {task.node} blocks one of the service's networks",
            task.quoted_error,
            "if the fix finds none, it is in a namespace that only a reboot removes",
            remedy=task.repair_node(_DELETE_LEFTOVER_VXLAN),
        )
    port = task.explain_known(_PORT_ERRORS)
    if port is not None:
        return _with_port_holder(task, port)
    found = task.explain_known(_NETWORK_ERRORS)
    if found is None or not task.attachments:
        return found
    if found.kind == "network-pool-overlaps":
        found = _with_overlapping_network(task, found)
    return replace(found, evidence=(*found.evidence, f"its networks: {_network_list(task)}"))


def _with_port_holder(task: TaskContext, found: Explanation) -> Explanation:
    """Name the holder. Only the owner knows which of the two is to have the port."""
    if not task.report.port_holders:
        return found
    holder = task.report.port_holders[0]
    cause = f"port {holder.port} is taken on {task.node} by {_holder_name(holder)}"
    return replace(found, cause=cause, look=() if holder.container else found.look)


def _holder_name(holder: PortHolder) -> str:
    if holder.service:
        return f"a task of the service {holder.service}"
    if holder.container:
        return f"the container {holder.container}"
    if holder.unit == "init.scope":
        return "a socket unit of systemd"
    if holder.unit == paths.ENGINE_UNIT:
        return "the Engine itself: for the routing mesh, or in a docker-proxy that is left over"
    if holder.unit and holder.programs:
        return f"{holder.unit}, which runs {holder.programs}"
    return holder.unit or holder.programs or "another program"


def _with_overlapping_network(task: TaskContext, found: Explanation) -> Explanation:
    own_ids = {attachment.network_id for attachment in task.attachments}
    for other in task.report.networks:
        for attachment in task.attachments:
            if other.id not in own_ids and other.overlaps in attachment.subnets:
                name = printable(attachment.network_name)
                cause = (
                    f"its network {name} ({other.overlaps}) overlaps the network {other.name} "
                    f"({other.subnet}) on {task.node}"
                )
                look = on_node(task.node, f"docker network inspect -- {shlex.quote(other.name)}")
                return replace(found, cause=cause, look=(look,))
    return found


def _network_list(task: TaskContext) -> str:
    """Return the names of the task's networks, each with its subnets."""
    networks = [" ".join([each.network_name, *each.subnets]) for each in task.attachments]
    return printable(", ".join(networks))
