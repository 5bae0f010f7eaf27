"""Fills in the values of a spec that come from the provider's metadata service.

One spec serves all machines. It can say `metadata:private` for the address and `metadata:region`
for the datacenter or a label. A machine queries the service once per boot, and caches the answer in
paths.METADATA. It never does so if the spec has no such value.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.core import json_records, paths
from nodeagent.core.errors import Problem, SpecError
from nodeagent.machine.model import Droplet
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec
from nodeagent.spec.value_types import METADATA_PRIVATE, METADATA_REGION


def fetch(spec: Spec, host: Host) -> Spec:
    """Return the spec with the provider's metadata filled in, from the cache or from the service.

    Raises HostError if the service cannot be reached, and SpecError if it lacks a needed value.
    """
    if not needs_metadata(spec):
        return spec
    cached_text = host.files.read(paths.METADATA)
    spec = from_cache(spec, cached_text)
    if not needs_metadata(spec):
        return spec
    droplet = host.metadata.query()
    filled_spec = _fill_placeholders(spec, droplet)
    if needs_metadata(filled_spec):
        problem = Problem(
            file=str(paths.SPEC),
            line=None,
            path="address",
            message=(
                f"found {METADATA_PRIVATE}, and the metadata service names no private network here"
            ),
            hint="create the machine in a VPC, or give an address, a network or an interface",
        )
        raise SpecError((problem,))
    record = json_records.dump(droplet)
    host.files.write(paths.METADATA, record, 0o644)
    return filled_spec


def from_cache(spec: Spec, text: str | None) -> Spec:
    """Return the spec with the metadata that was cached in this boot, if there is any.

    `text` is that of paths.METADATA. A damaged cache counts as empty, so the service is queried
    again.
    """
    droplet = json_records.parse(Droplet, text)
    return _fill_placeholders(spec, droplet) if droplet else spec


def needs_metadata(spec: Spec) -> bool:
    """Whether the spec has a placeholder for a value from the provider's metadata service."""
    return spec.address == METADATA_PRIVATE or METADATA_REGION in (
        spec.datacenter,
        *(spec.labels or {}).values(),
    )


def _fill_placeholders(spec: Spec, droplet: Droplet) -> Spec:
    """Replace the placeholders; that of the address remains if there is no private network."""
    if spec.address == METADATA_PRIVATE and droplet.private_address:
        spec = replace(spec, address=droplet.private_address)
    if spec.datacenter == METADATA_REGION:
        spec = replace(spec, datacenter=droplet.region)
    for name, value in (spec.labels or {}).items():
        if value == METADATA_REGION:
            spec = replace(spec, labels={**(spec.labels or {}), name: droplet.region})
    return spec
