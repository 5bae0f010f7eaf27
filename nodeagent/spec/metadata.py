"""Give a spec this machine's own values: what the metadata service says, and the address it keeps.

One spec serves all machines. It can say `metadata:private` for the address and `metadata:region`
for the datacenter or a label, which each machine then asks of the provider's metadata service: once
in each boot, for the answer is kept in paths.METADATA, and never if the spec leaves nothing open.
Whoever works with the spec of a node has it from `settle`.
"""

from __future__ import annotations

import json
from dataclasses import asdict, replace

from nodeagent import paths
from nodeagent.errors import HostError, Problem, SpecError
from nodeagent.machine import json_text
from nodeagent.machine.model import Droplet
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import kept_address
from nodeagent.spec.spec import Spec
from nodeagent.spec.value_types import PRIVATE, REGION


def settle(spec: Spec, host: Host) -> Spec:
    """Return the spec with this machine's own values.

    Raises HostError when the service cannot be asked, and SpecError when it has no such value.
    """
    spec = _with_metadata(spec, host)
    try:
        identity = host.files.read(paths.IDENTITY)
        is_member = host.files.exists(paths.SWARM_MODE)
    except HostError:  # the step `identity` says what is wrong
        return spec
    interfaces = host.network.interfaces()
    address = kept_address(spec.address, interfaces, identity, is_member=is_member)
    return replace(spec, address=address)


def _with_metadata(spec: Spec, host: Host) -> Spec:
    """Return the spec with what the metadata service says, now or earlier in this boot."""
    if not needs_metadata(spec):
        return spec
    record_of_boot = host.files.read(paths.METADATA)
    spec = known(spec, record_of_boot)
    if not needs_metadata(spec):
        return spec
    droplet = host.metadata.ask()
    filled_spec = _fill(spec, droplet)
    if needs_metadata(filled_spec):
        problem = Problem(
            file=str(paths.SPEC),
            line=None,
            path="address",
            message=f"found {PRIVATE}, and the metadata service names no private network here",
            hint="create the machine in a VPC, or give an address, a network or an interface",
        )
        raise SpecError((problem,))
    record = json.dumps(asdict(droplet))
    host.files.write(paths.METADATA, record, 0o644)
    return filled_spec


def known(spec: Spec, text: str | None) -> Spec:
    """Return the spec with the values that were kept in this boot, if any were.

    `text` is that of paths.METADATA. What cannot be read counts as nothing: it is asked for again.
    """
    try:
        record = json_text.parse(text or "")
        droplet = Droplet(**record)
        return _fill(spec, droplet)
    except (ValueError, TypeError):
        return spec


def needs_metadata(spec: Spec) -> bool:
    """Whether the spec leaves open what only the provider's metadata service can say."""
    return spec.address == PRIVATE or REGION in (spec.datacenter, *(spec.labels or {}).values())


def _fill(spec: Spec, droplet: Droplet) -> Spec:
    """Put in what the spec leaves open; without a private network, the address stays open."""
    if spec.address == PRIVATE and droplet.private_address:
        spec = replace(spec, address=droplet.private_address)
    if spec.datacenter == REGION:
        spec = replace(spec, datacenter=droplet.region)
    for name, value in (spec.labels or {}).items():
        if value == REGION:
            spec = replace(spec, labels={**(spec.labels or {}), name: droplet.region})
    return spec
