"""Fills in the values of a spec that come from the provider's metadata service.

One spec serves all machines. It can say `metadata:private` for the address and `metadata:region`
for the datacenter or a label. Each machine asks the service once in each boot, because the answer
is cached in paths.METADATA, and never if the spec has no such value.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent import paths
from nodeagent.errors import Problem, SpecError
from nodeagent.machine import records
from nodeagent.machine.model import Droplet
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec
from nodeagent.spec.value_types import PRIVATE, REGION


def fetch(spec: Spec, host: Host) -> Spec:
    """Return the spec with what the metadata service says, now or earlier in this boot.

    Raises HostError when the service cannot be asked, and SpecError when it has no such value.
    """
    if not needs_metadata(spec):
        return spec
    record_of_boot = host.files.read(paths.METADATA)
    spec = from_cache(spec, record_of_boot)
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
    record = records.dump(droplet)
    host.files.write(paths.METADATA, record, 0o644)
    return filled_spec


def from_cache(spec: Spec, text: str | None) -> Spec:
    """Return the spec with the values that were kept in this boot, if any were.

    `text` is that of paths.METADATA. What cannot be read counts as nothing: it is asked for again.
    """
    droplet = records.parse(Droplet, text)
    return _fill(spec, droplet) if droplet else spec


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
