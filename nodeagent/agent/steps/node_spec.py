"""Resolves the spec for this machine: node.yaml is the same on many, and leaves values open.

The open values are the provider's metadata, which of its addresses the machine has in the cluster,
and what runs its Consul. Everything that runs steps or reads these values gets its `NodeSpec` here.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from nodeagent.agent.steps import consul_binary
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.spec import spec as spec_file
from nodeagent.spec.address import (
    fetch_metadata,
    metadata_from_cache,
    needs_metadata,
    pinned_address,
)
from nodeagent.spec.spec import NodeSpec, Spec


def load(host: Host, path: Path | None = None, *, may_ask_provider: bool = True) -> NodeSpec:
    """Read this node's spec, by default from paths.SPEC, and resolve it. Raises like `resolve`."""
    spec = spec_file.load(path or paths.SPEC, Spec)
    return resolve(spec, host, may_ask_provider=may_ask_provider)


def resolve(spec: Spec, host: Host, *, may_ask_provider: bool = True) -> NodeSpec:
    """Return the spec with this machine's own values.

    Raises HostError when the provider's metadata is needed and is unavailable, and SpecError when
    it lacks a value. A caller that must change nothing passes `may_ask_provider=False`, because the
    provider's answer is cached in a file.
    """
    if not may_ask_provider:
        spec = metadata_from_cache(spec, host.files.read(paths.METADATA))
        if needs_metadata(spec):
            raise HostError("read", paths.METADATA, "the agent has not asked the provider yet")
    return NodeSpec(consul_binary.resolve_runtime(with_address(spec, host), host))


def with_address(spec: Spec, host: Host) -> Spec:
    """Resolve only the metadata and address, without querying an Engine. Raises like `resolve`."""
    spec = fetch_metadata(spec, host)
    try:
        identity = host.files.read(paths.IDENTITY)
        is_member = host.files.exists(paths.SWARM_MODE)
    except HostError:  # the step `identity` reports it
        return spec
    interfaces = host.network.interfaces()
    address = pinned_address(spec.address, interfaces, identity, is_member=is_member)
    return replace(spec, address=address)
