"""Chooses defaults for the settings of a new cluster that are missing from cluster.yaml."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from nodeagent.core.errors import UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.bootstrap.machine_facts import FactsByName, common_address, resolve_address
from nodeagent.laptop.bootstrap.network_checks import can_close
from nodeagent.laptop.bootstrap.preflight import why_cannot_encrypt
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

    def for_first_nodes(self, targets: Sequence[Target], facts: FactsByName) -> Cluster:
        detected = _new_cluster(self.name, targets, facts)
        cluster = self.complete(detected, baked_sections(targets, facts))
        is_selected = (
            resolve_address(cluster.address, facts[each.name]) == each.address for each in targets
        )
        if not any(is_selected):  # cluster.yaml has the network of an earlier cluster
            cluster = replace(cluster, address=detected.address)
        if self.source is None:  # a restore keeps it: surviving workers may not port-knock
            cluster = with_closed_ports(cluster, targets)
            written_keys = self.directory.cluster_yaml().dotted_keys
            cluster = _with_encryption(cluster, written_keys, targets, facts, self.say)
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


def _settings_from_backup(source: RestoreSource, defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Return the cluster file in a backup, with `servers`, `address` and `join` from `defaults`."""
    saved = spec.dump(spec.parse(source.backup.spec, "the backup's node.yaml", Spec))
    for key in ("role", "restore", "rehearsal"):
        saved.pop(key, None)
    # The default image of a node's spec differs from that of a cluster file.
    saved["consul"] = {"image": FIRST_CONSUL_IMAGE, **saved.get("consul", {})}
    return saved | {key: defaults[key] for key in ("servers", "address", "join")}


def _with_encryption(
    cluster: Cluster,
    written_keys: Sequence[str],
    targets: Sequence[Target],
    facts: FactsByName,
    say: Callable[[str], None],
) -> Cluster:
    """Turn on encryption for public addresses, and fit the MTU, unless the user has set these."""
    network = cluster.network
    is_possible = cluster.is_secured and cluster.swarm.mode != "classic"
    is_needed = any(is_public(target.address) for target in targets)
    if network.encryption is None and is_needed and is_possible:
        if lack := why_cannot_encrypt(targets, facts):
            say(f"{lack}, so the containers' traffic between the nodes will not be encrypted.")
        else:
            network = replace(network, encryption="wireguard")
    if network.is_encrypted and "network.fit_mtu" not in written_keys:
        network = replace(network, fit_mtu=True)
    return replace(cluster, network=network)


def with_closed_ports(cluster: Cluster, targets: Sequence[Target]) -> Cluster:
    """Close the ports of a new cluster on public addresses, unless `ports.cluster` is set."""
    has_public_address = any(is_public(target.address) for target in targets)
    if has_public_address and cluster.ports.cluster is None and can_close(cluster):
        return replace(cluster, ports=replace(cluster.ports, cluster="closed"))
    return cluster
