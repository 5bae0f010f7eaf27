"""Derives the cluster file for additional machines from a running cluster.

`nodeagent user-data --role ROLE` on a server needs no cluster file: the server's own spec contains
all shared settings, and values that may have changed are read from the running cluster. New
machines download nodeagent and Consul's image from the servers, so their user-data needs no other
download source.
"""

from __future__ import annotations

import dataclasses
import ipaddress

from nodeagent.agent.steps import quorum
from nodeagent.agent.steps.consul_binary import PullArchive, recorded_archive, store_archive
from nodeagent.agent.steps.consul_config import is_dns_name
from nodeagent.core import paths
from nodeagent.core.errors import UsageError
from nodeagent.machine.protocols import Host, Web
from nodeagent.spec import spec
from nodeagent.spec.address import (
    address_for_any_subnet,
    find_address,
    node_address,
    subnet_containing,
)
from nodeagent.spec.keys import Agent, Cluster, Consul, Restore


def running_cluster(host: Host) -> Cluster:
    """Return the cluster file for the user-data of additional machines.

    Raises UsageError if this node cannot provide what they need, and HostError.
    """
    node = _own_spec(host)
    if node is None or not node.is_server:
        raise UsageError("this machine is not a server: run this on one, or pass a cluster file")
    recorded_digest = host.files.read(paths.RELEASE_DIGEST) or ""
    digest = recorded_digest.strip()
    if not digest or not host.files.exists(paths.release(digest)):
        raise UsageError(
            "this server has no release file to serve to new machines: run "
            "`python3 nodeagent-….pyz install` here once with that file, or pass a cluster file"
        )

    # A node's spec is a superset of the cluster file.
    values = {}
    for field in dataclasses.fields(Cluster):
        values[field.name] = getattr(node, field.name)
    values["address"] = _address_for_all_nodes(node, host)
    values["join"] = _current_join(node, host)
    values["consul"] = _consul_source(node.consul, host)
    values["agent"] = Agent(sha256=digest)
    if not quorum.needs_restore(node, host):
        values["restore"] = Restore()
    return Cluster(**values)


def _own_spec(host: Host) -> spec.Spec | None:
    """Return this machine's spec; None if it is not a node."""
    text = host.files.read(paths.SPEC)
    if text is None:
        return None
    return spec.parse(text, str(paths.SPEC), spec.Spec)


def _address_for_all_nodes(node: spec.Spec, host: Host) -> str:
    """Return this node's `address`, widened if it matches only this node or misses any member."""
    try:
        network = ipaddress.IPv4Network(node.address, strict=False)
    except ValueError:
        return node.address
    own_address = node_address(node, host)
    interfaces = host.network.interfaces()
    if network.prefixlen == 32:
        network = subnet_containing(own_address, interfaces)
    members = [ipaddress.ip_address(member.address) for member in host.consul.members()]
    if network.prefixlen < 32 and all(member in network for member in members):
        return str(network)
    wider = address_for_any_subnet(own_address)
    if network.prefixlen < 32 and find_address(wider, interfaces) != own_address:
        return str(network)  # new machines probably have two such addresses too
    return wider


def _current_join(node: spec.Spec, host: Host) -> tuple[str, ...]:
    """Return the servers' DNS names from the spec, and the servers' current addresses."""
    names = [entry for entry in node.join if is_dns_name(entry)]
    addresses = []
    for member in host.consul.members():
        if member.server and member.alive:
            addresses.append(member.address)
    if not addresses:  # Consul has just started
        addresses.append(node_address(node, host))
    entries = names + sorted(addresses)
    return tuple(dict.fromkeys(entries))  # each once


def _consul_source(consul: Consul, host: Host) -> Consul:
    """Return where new machines get Consul: the same archive, or the image from this node."""
    if consul.archive or consul.runtime == "binary":
        return consul
    digest = _image_archive(consul, host)
    return dataclasses.replace(consul, sha256=digest)


def _image_archive(consul: Consul, host: Host) -> str:
    """Return the digest of the archive of Consul's image that this node keeps for new machines.

    If systemd runs Consul, the archive already exists. Otherwise it is created once per image.
    """
    if consul.sha256 and host.files.exists(paths.IMAGES / consul.sha256):
        return consul.sha256
    recorded_image, recorded_digest = recorded_archive(host)
    if recorded_image == consul.image and host.files.exists(paths.IMAGES / recorded_digest):
        return recorded_digest
    if host.system_engine.info() is None:  # somebody has removed the file
        PullArchive(consul.image).apply(host)
        return recorded_archive(host)[1]
    new_file = paths.IMAGES / "consul.tar"
    host.system_engine.save_image(consul.image, new_file)
    return store_archive(host, consul.image, new_file)


def with_agent_digest(cluster: Cluster, web: Web) -> Cluster:
    """Return the cluster with `agent.sha256` filled in, if it gives only `agent.url`.

    A new machine runs the downloaded file only if it has this digest.
    """
    agent = cluster.agent
    if not agent.url or agent.sha256:
        return cluster
    digest = web.digest(agent.url)
    pinned = dataclasses.replace(agent, sha256=digest)
    return dataclasses.replace(cluster, agent=pinned)
