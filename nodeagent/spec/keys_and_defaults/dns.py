"""The spec's section `dns`: who outside the cluster can resolve its names."""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key


@frozen_dataclass(kw_only=True)
class Dns:
    """Which machines outside the cluster can resolve its names."""

    clients: tuple[str, ...] = spec_key(
        value_types.NETWORKS,
        "networks from which this node answers queries for names in Consul's domain, at port 8600 "
        "of its cluster address",
        (),
    )
