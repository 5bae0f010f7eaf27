"""The spec's section `network`: the encryption of containers' traffic between the nodes."""

from __future__ import annotations

from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key

ENCRYPTION = value_types.ValueType(
    "wireguard or off",
    {"enum": ["wireguard", "off", False]},
    normalize=lambda value: value or "off",
)


@frozen_dataclass(kw_only=True)
class Network:
    """What happens to the packets of overlay networks between the nodes."""

    encryption: Literal["wireguard", "off"] | None = spec_key(
        ENCRYPTION,
        "wireguard: they are encrypted; left out, they are not, but `bootstrap` turns it on for "
        "public addresses",
        None,
    )
    fit_mtu: bool = spec_key(
        value_types.BOOLEAN,
        "make the MTU of overlay networks smaller by WireGuard's 60 bytes; in a running cluster, "
        "a change restarts Docker",
        False,
    )

    @property
    def is_encrypted(self) -> bool:
        return self.encryption == "wireguard"
