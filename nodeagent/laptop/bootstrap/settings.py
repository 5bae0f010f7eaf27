"""Chooses defaults for the settings of a new cluster that are missing from cluster.yaml."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from nodeagent.core.errors import UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop import protection
from nodeagent.laptop.bootstrap.machine_facts import FactsByName, common_address, resolve_address
from nodeagent.laptop.directory.directory import ClusterDirectory, ClusterYaml, StrictCheck
from nodeagent.laptop.directory.records import servers_among
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.shared import baked_settings
from nodeagent.shared.backups.restore_source import RestoreSource
from nodeagent.spec import spec
from nodeagent.spec.address import is_public
from nodeagent.spec.keys import FIRST_CONSUL_IMAGE, NEW_CONSUL_IMAGE, Cluster, Consul
from nodeagent.spec.spec import Spec

Sections = Mapping[str, Any]  # of a cluster file


@frozen_dataclass
class NewClusterSettings:
    """Completes the user's cluster.yaml for a cluster with this name and these servers."""

    directory: ClusterDirectory
    name: str
    servers: Sequence[Target]
    source: RestoreSource | None  # the backup to restore the cluster from
    say: Callable[[str], None]
    check_strictly: StrictCheck

    def for_first_nodes(
        self, targets: Sequence[Target], facts: FactsByName, *, may_be_open: bool
    ) -> Cluster:
        """Return the settings for these machines; raises RefusedError if they cannot be secure."""
        detected = _new_cluster(self.name, targets, facts)
        cluster = self.complete(detected, baked_sections(targets, facts))
        is_selected = (
            resolve_address(cluster.address, facts[each.name]) == each.address for each in targets
        )
        if not any(is_selected):  # cluster.yaml has the network of an earlier cluster
            cluster = replace(cluster, address=detected.address)
        return self._protect(cluster, targets, may_be_open=may_be_open)

    def _protect(
        self, cluster: Cluster, targets: Sequence[Target], *, may_be_open: bool
    ) -> Cluster:
        """Close the ports and encrypt between public addresses, unless the user has chosen."""
        cluster_yaml = self.directory.cluster_yaml()
        location = str(cluster_yaml.path)
        if self.source is not None:
            cluster = protection.with_former_settings(cluster, _saved_spec(self.source))
        # A restored cluster keeps its setting, because its surviving workers may not port-knock.
        if self.source is None or cluster.rehearsal:
            if may_be_open and cluster.ports.cluster is None:
                cluster = protection.with_cluster_ports(cluster, "open")
            cluster = protection.with_closed_ports(cluster, location)
        if self.source is None:
            cluster = protection.with_public_ports(cluster)
        if any(is_public(target.address) for target in targets):
            cluster = protection.with_encryption(cluster, location)
        if self.source is None and "network.fit_mtu" not in cluster_yaml.dotted_keys:
            cluster = protection.with_fitted_mtu(cluster)
        return cluster

    def complete(
        self,
        detected: Cluster,
        images: Mapping[str, Sections] | None = None,
    ) -> Cluster:
        """Return the new cluster's settings: the user's cluster.yaml, completed with defaults.

        The defaults come from the backup, or otherwise from the settings baked into the machines'
        images, and finally from `detected`.
        """
        cluster_yaml = self.directory.cluster_yaml()
        defaults = spec.dump(detected)
        if self.source is not None:
            defaults = _settings_from_backup(self.source, defaults)
        elif images:
            defaults |= self._settings_from_image(images, cluster_yaml)
        cluster = cluster_yaml.parse(defaults)
        former_servers = servers_among(self.directory.machines())
        if former_servers and set(cluster.join) == {server.address for server in former_servers}:
            # Both keys were written for the servers of an earlier cluster in this directory.
            cluster = replace(cluster, servers=detected.servers, join=detected.join)
        self.check_strictly(cluster, str(cluster_yaml.path), cluster_yaml.lines)
        servers = len(self.servers)
        if cluster.cluster != self.name or cluster.servers != servers:
            raise UsageError(
                f"{cluster_yaml.path} is about cluster {cluster.cluster} with {cluster.servers} "
                f"servers, and the list has {servers} for {self.name}: correct one of them"
            )
        return cluster

    def _settings_from_image(
        self, images: Mapping[str, Sections], cluster_yaml: ClusterYaml
    ) -> Sections:
        """Return the baked settings of a server's image that cluster.yaml does not set.

        Workers' images are ignored: otherwise root on a worker could choose what the servers run.
        """
        server = next((server.name for server in self.servers if server.name in images), None)
        if server is None:
            return {}
        keys_in_file = cluster_yaml.content or {}
        inherited = {key: value for key, value in images[server].items() if key not in keys_in_file}
        if inherited:
            self.say(f"{server}: the cluster takes from its baked image: {', '.join(inherited)}")
        return inherited


def _new_cluster(name: str, targets: Sequence[Target], facts: FactsByName) -> Cluster:
    servers = tuple(server.address for server in servers_among(targets))
    return Cluster(
        cluster=name,
        servers=len(servers),
        address=common_address(targets, facts),
        join=servers,
        consul=Consul(image=NEW_CONSUL_IMAGE),
    )


def baked_sections(targets: Iterable[Target], facts: FactsByName) -> dict[str, Sections]:
    """Return the settings baked into these machines' images, by name; raises SpecError."""
    images: dict[str, Sections] = {}
    for target in targets:
        text = facts[target.name].baked
        if text:
            images[target.name] = baked_settings.parse(text, target.name)
    return images


def _saved_spec(source: RestoreSource) -> Spec:
    return spec.parse(source.backup.spec, "the backup's node.yaml", Spec)


def _settings_from_backup(source: RestoreSource, defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Return the cluster file in a backup, with `servers`, `address` and `join` from `defaults`."""
    saved = spec.dump(_saved_spec(source))
    for key in ("role", "restore", "rehearsal"):
        saved.pop(key, None)
    # The default image of a node's spec differs from that of a cluster file.
    saved["consul"] = {"image": FIRST_CONSUL_IMAGE, **saved.get("consul", {})}
    return saved | {key: defaults[key] for key in ("servers", "address", "join")}
