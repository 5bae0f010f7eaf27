"""Writes settings to a directory's cluster.yaml, and keeps what its owner has written there."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TypeVar

from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.spec import editing, spec, value_types
from nodeagent.spec.address import IPV4
from nodeagent.spec.keys import Cluster

CLUSTER_YAML_HEADER = """\
# The settings of all nodes. After an edit, run `nodeagent push` for this directory.
"""
#: The settings that follow from which machines are servers.
SERVER_KEYS = [("servers",), ("join",)]
AnyCluster = TypeVar("AnyCluster", bound=Cluster)


def complete_cluster_yaml(directory: ClusterDirectory, cluster: Cluster) -> None:
    """Write all of `cluster` to cluster.yaml; what the owner has written there stays as it is."""
    cluster_yaml = directory.cluster_yaml()
    named_keys = editing.lines_by_key(cluster_yaml.text)
    keys = [key for key in editing.flatten(cluster) if key not in named_keys]
    if cluster.worker_labels == value_types.allowed_labels(
        cluster.labels
    ):  # it follows `labels` then
        keys = [key for key in keys if key != ("worker_labels",)]
    written = editing.flatten(cluster_yaml.parse(spec.dump(cluster)))
    values = editing.flatten(cluster)
    keys += [key for key in (*SERVER_KEYS, ("address",)) if written.get(key) != values.get(key)]
    text = editing.with_settings(cluster_yaml.text or CLUSTER_YAML_HEADER, cluster, keys)
    directory.write_cluster_yaml(text)


def with_servers(
    cluster: AnyCluster, servers: Sequence[Target], former_servers: Sequence[Target] = ()
) -> AnyCluster:
    """Return the cluster with `servers` and `join` for these servers, and without the former ones.

    There may be more servers than the list has, made from user-data. So the number is lowered only
    if the list had them all. A `join` without addresses is the owner's, and stays.
    """
    names = {server.name for server in servers}
    removed_count = sum(former.name not in names for former in former_servers)
    count = max(cluster.servers, len(servers))
    if cluster.servers == len(servers) + removed_count:
        count = len(servers)
    if cluster.join and not any(map(IPV4.fullmatch, cluster.join)):
        return replace(cluster, servers=count)
    addresses = [server.address for server in servers if IPV4.fullmatch(server.address)]
    obsolete = {former.address for former in former_servers} - set(addresses)
    join = [entry for entry in (*cluster.join, *addresses) if entry not in obsolete]
    return replace(cluster, servers=count, join=tuple(dict.fromkeys(join)))


def write_servers(directory: ClusterDirectory, before: Cluster, after: Cluster) -> None:
    """Write `servers` and `join` to cluster.yaml, which reads as `before`, if they have changed."""
    old, new = editing.flatten(before), editing.flatten(after)
    keys = [key for key in SERVER_KEYS if old.get(key) != new.get(key)]
    if keys:
        text = directory.cluster_yaml().text
        directory.write_cluster_yaml(editing.with_settings(text, after, keys))
