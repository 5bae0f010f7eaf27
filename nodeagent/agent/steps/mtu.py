"""Keeps the MTU of overlay networks within that of the network between the nodes.

The Engine assumes an MTU of 1500 for that network, whatever its interface has, and large responses
then hang (moby #36689). A node with a smaller MTU publishes it in Consul's catalogue (step
`services`). One server records the smallest (`members`), and each node caches that on its disk
(`services`) and gives it to its Engine (`engine`).

The recorded MTU only ever decreases: each change restarts all Engines, and a node that comes and
goes must not cause that again and again.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from nodeagent.agent.converge.changes import Change, RemoveFile, WriteFile
from nodeagent.agent.converge.cluster_changes import UpdateRecord
from nodeagent.agent.converge.markers import GracePeriod
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.dockerd import major_minor
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.swarm_nodes import Registrations
from nodeagent.spec.address import interface_with_address, node_address
from nodeagent.spec.daemon_json import DRIVER_MTU
from nodeagent.spec.spec import NodeSpec

DEFAULT_MTU = 1500  # even if an interface has more: the path to other nodes often does not
MIN_MTU = 1280  # of IPv6 (RFC 8200), and so of any network; root on a worker may report anything
WIREGUARD_OVERHEAD_BYTES = 60  # the headers of IPv4, UDP and WireGuard, and its authentication tag
GRACE_PERIOD_S = 600.0  # briefly trying another MTU must not restart all Engines
MTU_OPTION_MIN_VERSION = (24, 0)  # the first Engine with `default-network-opts`


@frozen_dataclass
class Mtus:
    """The MTUs of the network below this node's overlay networks."""

    interface: int = DEFAULT_MTU  # of the cluster address's interface, less any overhead
    own: int = DEFAULT_MTU  # the one that this node uses and publishes
    cluster: int = DEFAULT_MTU  # the smallest of any node
    is_new: bool = False  # the node has not been in a Swarm yet
    mismatch: GracePeriod = GracePeriod(paths.MTU_MISMATCH)  # since `interface` and `own` differ

    @property
    def for_overlays(self) -> int:
        return min(self.own, self.cluster)


@frozen_dataclass
class ReplaceIngress:
    """Recreate the network `ingress` with an MTU.

    An Engine without `default-network-opts` accepts an MTU only when a network is created. For
    `ingress`, the last harmless moment for that is before any node has joined the new Swarm.
    """

    mtu: int

    def __str__(self) -> str:
        return f"recreate the network ingress, for packets of {self.mtu} bytes"

    def apply(self, host: Host) -> None:
        host.engine.swarm_replace_ingress({DRIVER_MTU: str(self.mtu)})


def parse(text: str | None) -> int:
    """Return the MTU in a text, within its limits; the default for anything else."""
    digits = (text or "").strip()
    if not (digits.isascii() and digits.isdigit() and len(digits) <= len("65536")):
        return DEFAULT_MTU
    return min(max(int(digits), MIN_MTU), DEFAULT_MTU)


def observe(spec: NodeSpec, host: Host) -> Mtus:
    overhead_bytes = WIREGUARD_OVERHEAD_BYTES if spec.network.fit_mtu else 0
    return Mtus(
        interface=max(interface_mtu(spec, host) - overhead_bytes, MIN_MTU),
        own=read_node_mtu(host),
        cluster=parse(host.files.read(paths.CLUSTER_MTU)),
        is_new=not host.files.exists(paths.SWARM_MODE),
        mismatch=GracePeriod.observe(host, paths.MTU_MISMATCH),
    )


def interface_mtu(spec: NodeSpec, host: Host) -> int:
    name = interface_with_address(node_address(spec, host), host.network.interfaces())
    return parse(host.files.read(Path("/sys/class/net", name, "mtu")))


def read_node_mtu(host: Host) -> int:
    return parse(host.files.read(paths.OWN_MTU))


def track_interface_mtu(mtus: Mtus) -> Change | None:
    """Adopt the interface's MTU as the node's: at once on a new node, else after a grace period."""
    if mtus.interface == mtus.own:
        return mtus.mismatch.clear() if mtus.mismatch.is_started else None
    elapsed_s = mtus.mismatch.elapsed_s()
    if mtus.is_new or (elapsed_s is not None and elapsed_s >= GRACE_PERIOD_S):
        return WriteFile(paths.OWN_MTU, f"{mtus.interface}\n", 0o600)
    if elapsed_s is None:
        return mtus.mismatch.start()
    return None


def record_smallest(
    spec: NodeSpec, registered: Registrations, entries: Entries
) -> Iterator[Change]:
    """Yield the change that lowers the cluster's MTU in Consul, if a node has a smaller one."""
    key = KvKeys(spec.key_prefix).mtu
    entry = entries.get(key, ABSENT)
    published = [(parse(service.meta.get("mtu")), node) for node, service in registered.items()]
    smallest, node = min(published, default=(DEFAULT_MTU, ""))
    if smallest < parse(entry.value):
        reason = f"limit overlay networks to the {smallest} bytes that {node} can send"
        yield UpdateRecord(key, str(smallest), entry.index, reason)


def cache_cluster_mtu(recorded: str, cached: str | None) -> Iterator[Change]:
    """Cache the cluster's MTU on this disk, because the Engine starts before Consul answers."""
    if parse(recorded) == parse(cached):
        return
    if parse(recorded) == DEFAULT_MTU:
        yield RemoveFile(paths.CLUSTER_MTU)
    else:
        yield WriteFile(paths.CLUSTER_MTU, f"{parse(recorded)}\n", 0o600)


def ingress_to_replace(host: Host, version: str) -> ReplaceIngress | None:
    """Return the change if `ingress` needs it; call it only on a manager of the Swarm."""
    own = read_node_mtu(host)
    if own == DEFAULT_MTU or major_minor(version) >= MTU_OPTION_MIN_VERSION:
        return None
    return None if DRIVER_MTU in host.engine.swarm_ingress_options() else ReplaceIngress(own)
