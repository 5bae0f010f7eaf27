"""The spec's section `ports`: who reaches published ports, and the cluster's own."""

from __future__ import annotations

from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key


@frozen_dataclass(kw_only=True)
class Ports:
    """Who reaches the ports that containers publish, and the cluster's own."""

    public: tuple[str, ...] | None = spec_key(
        value_types.PORTS,
        "the ports that everybody reaches; all others answer only the cluster's machines and "
        "`networks`; left out, everybody reaches all",
        None,
    )
    networks: tuple[str, ...] = spec_key(
        value_types.ANY_NETWORKS, "further networks whose machines reach all of them", ()
    )
    cluster: Literal["open", "closed"] | None = spec_key(
        value_types.one_of("open", "closed"),
        "the ports of Consul, the Swarm and the agent; closed: they answer only the cluster's "
        "nodes; left out, they are open, but `bootstrap` closes them on public addresses",
        None,
    )

    @property
    def is_cluster_closed(self) -> bool:
        return self.cluster == "closed"
