"""The secure defaults of a cluster: its own ports are closed, and public traffic is encrypted.

On a node, an omitted `ports.cluster` or `network.encryption` means open and off, so that an upgrade
does not change a running cluster. `bootstrap`, `restore` and `user-data` therefore write both
settings. Where a default is impossible they refuse, until the user has turned it off explicitly.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Literal

from nodeagent.core.errors import RefusedError
from nodeagent.spec import value_types
from nodeagent.spec.address import IPV4, is_public
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import why_cannot_close_ports, why_cannot_encrypt


def for_user_data(cluster: Cluster, former: Cluster | None, location: str) -> Cluster:
    """Return a cluster file with both defaults; raises RefusedError, naming `location`.

    `former` is the spec in the cluster's backup or earlier user-data; None for a new cluster. The
    machines do not exist yet, so their addresses count as public unless the file shows otherwise.
    """
    if former is None:
        cluster = with_closed_ports(cluster, location)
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
    """Fill in both settings, where omitted, from the cluster's backup or earlier user-data."""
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
