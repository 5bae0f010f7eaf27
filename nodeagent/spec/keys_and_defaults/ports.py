"""The spec's section `ports`: who reaches published ports, and the cluster's own."""

from __future__ import annotations

import re
from typing import Any, Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key


def _ports_hint(value: Any) -> str | None:
    """Validate a list of ports, or a single one."""
    for port in value if isinstance(value, list) else [value]:
        if isinstance(port, bool) or not re.fullmatch(_PORT, str(port)):
            return f"{value_types.format_value(port)} is not a port"
        numbers = [int(number) for number in re.findall("[0-9]+", str(port))]
        if numbers != sorted(set(numbers)) or numbers[-1] > 65535:
            return f"{value_types.format_value(port)} is not within 1-65535, the lower one first"
    return None


_PORT = r"[1-9][0-9]{0,4}(-[1-9][0-9]{0,4})?(/tcp|/udp)?"
_PORT_SCHEMA = {"type": ["integer", "string"], "pattern": f"^(?:{_PORT})$", "minimum": 1}
PORTS = value_types.ValueType(
    "a list of ports such as 443, 53/udp or 8000-8100/tcp",
    {**_PORT_SCHEMA, "type": ["array", "integer", "string"], "items": _PORT_SCHEMA},
    _ports_hint,
    normalize=lambda value: [str(port) for port in (value if isinstance(value, list) else [value])],
)


@frozen_dataclass(kw_only=True)
class Ports:
    """Who reaches the ports that containers publish, and the cluster's own."""

    public: tuple[str, ...] | None = spec_key(
        PORTS,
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
