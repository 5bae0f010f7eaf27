"""The secure defaults of a cluster: few ports are open, and public traffic is encrypted.

On a node, an omitted `ports.cluster`, `ports.public` or `network.encryption` means open and off, so
that an upgrade does not change a running cluster. `bootstrap`, `restore` and `user-data` therefore
write them. Where a default is impossible they refuse, until the user has turned it off explicitly.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

from nodeagent.core.advice import Say
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import RefusedError, UsageError
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.shared.port_filter import DEFAULT_PUBLIC
from nodeagent.spec import editing, value_types
from nodeagent.spec.address import IPV4, is_public
from nodeagent.spec.keys import PORTS, Cluster
from nodeagent.spec.spec import why_cannot_close_ports, why_cannot_encrypt

_PUBLIC_KEY = ("ports", "public")


def for_user_data(cluster: Cluster, former: Cluster | None, location: str) -> Cluster:
    """Return a cluster file with the defaults; raises RefusedError, naming `location`.

    `former` is the spec in the cluster's backup or earlier user-data; None for a new cluster. The
    machines do not exist yet, so their addresses count as public unless the file shows otherwise.
    """
    if former is None:
        cluster = with_public_ports(with_closed_ports(cluster, location))
    else:
        cluster = with_former_settings(cluster, former)
    scope = _address_scope(cluster)
    if cluster.network.encryption is not None or scope == "private":
        return cluster
    if cluster.restore.sha256:
        return with_encryption(cluster, location)
    if former is None:
        return with_fitted_mtu(with_encryption(cluster, location))
    if scope == "public":  # only the running servers can turn encryption on
        raise plain_text_error(cluster, "these machines", f"{location} and on any running nodes")
    return cluster


def with_cluster_ports(cluster: Cluster, setting: Literal["open", "closed"] | None) -> Cluster:
    return replace(cluster, ports=replace(cluster.ports, cluster=setting))


def with_former_settings(cluster: Cluster, former: Cluster) -> Cluster:
    """Fill in these settings, where omitted, from the cluster's backup or earlier user-data."""
    if cluster.ports.public is None and former.ports.public is not None:
        cluster = replace(cluster, ports=replace(former.ports, cluster=cluster.ports.cluster))
    if cluster.network.encryption is None and former.network.encryption is not None:
        cluster = replace(cluster, network=former.network)
    return with_cluster_ports(cluster, cluster.ports.cluster or former.ports.cluster)


def with_closed_ports(cluster: Cluster, location: str) -> Cluster:
    """Close the ports unless `ports.cluster` is set; raises RefusedError, naming `location`."""
    if cluster.ports.cluster is not None:
        return cluster
    if reason := why_cannot_close_ports(cluster):
        raise RefusedError(
            f"the cluster's ports cannot be closed {reason}: change that, or create a firewall "
            f"and set ports.cluster to open in {location}"
        )
    return with_cluster_ports(cluster, "closed")


def with_public_ports(cluster: Cluster) -> Cluster:
    """Filter a new cluster's published ports, unless its owner has a firewall or has chosen."""
    if cluster.ports.public is not None or not cluster.ports.is_cluster_closed:
        return cluster
    return replace(cluster, ports=replace(cluster.ports, public=DEFAULT_PUBLIC))


def make_public(directory: ClusterDirectory, ports: Sequence[str], say: Say) -> None:
    """Add ports to `ports.public` in cluster.yaml, which begins as that of a new cluster.

    Raises UsageError for a wrong port, and SpecError for a wrong file.
    """
    for wrong in (each for each in ports if PORTS.error_hint([each]) is not None):
        raise UsageError(one_line(f"--public: write a port such as 8080 or 53/udp, not {wrong}"))
    file = directory.cluster_yaml()
    cluster = file.parse({})
    earlier = DEFAULT_PUBLIC if cluster.ports.public is None else cluster.ports.public
    public = tuple(dict.fromkeys([*earlier, *ports]))
    if public != cluster.ports.public:
        cluster = replace(cluster, ports=replace(cluster.ports, public=public))
        directory.write_cluster_yaml(editing.with_settings(file.text, cluster, [_PUBLIC_KEY]))
        say(one_line(f"{file.path}: ports.public is now [{', '.join(public)}]"))


def with_encryption(cluster: Cluster, location: str) -> Cluster:
    """Encrypt unless `network.encryption` is set; raises RefusedError, naming `location`."""
    if cluster.network.encryption is not None:
        return cluster
    if reason := why_cannot_encrypt(cluster):
        raise RefusedError(
            f"traffic between public addresses cannot be encrypted {reason}: use the addresses of "
            f"a private network, or set network.encryption to off in {location}"
        )
    return replace(cluster, network=replace(cluster.network, encryption="wireguard"))


def with_fitted_mtu(cluster: Cluster) -> Cluster:
    """Make room for WireGuard's header. Only in a new Swarm: existing networks keep their MTU."""
    if not cluster.network.is_encrypted:
        return cluster
    return replace(cluster, network=replace(cluster.network, fit_mtu=True))


def plain_text_error(cluster: Cluster, subject: str, location: str) -> RefusedError:
    """Return the refusal to add `subject` to a running cluster that does not encrypt."""
    advice = f"set network.encryption to wireguard in {location}"
    if why_cannot_encrypt(cluster):
        advice = "use the addresses of a private network"
    return RefusedError(
        f"the containers' traffic to and from {subject} would cross public addresses unencrypted: "
        f"{advice}. To accept that instead, set network.encryption to off in {location}"
    )


def _address_scope(cluster: Cluster) -> Literal["private", "public", "unknown"]:
    """Return which kind of cluster addresses the machines get, as far as the settings show it."""
    if cluster.address == value_types.METADATA_PRIVATE:
        return "private"
    if cluster.address == value_types.AUTO_PUBLIC:
        return "public"
    entries = (cluster.address.partition("/")[0], *cluster.join)
    addresses = list(filter(IPV4.fullmatch, entries))
    if not addresses:  # an interface's name, and DNS names
        return "unknown"
    return "public" if any(map(is_public, addresses)) else "private"
