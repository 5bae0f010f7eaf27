"""The spec's section `swarm`: native or classic, and classic Swarm's image."""

from __future__ import annotations

from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key


@frozen_dataclass(kw_only=True)
class Swarm:
    """Which kind of Swarm, and where the containers of a classic one come from."""

    mode: Literal["auto", "classic", "native"] = spec_key(
        value_types.ValueType("auto, classic or native", {"enum": ["auto", "classic", "native"]}),
        "the Engine's own Swarm, or classic Swarm in containers; auto: classic on an Engine of "
        "20.10 that can keep its networks in Consul, else native",
        "auto",
    )
    image: str = spec_key(value_types.IMAGE, "classic Swarm's image", "swarm:1.2.9")
    archive: str | None = spec_key(
        value_types.LOCATION, "instead of the registry: a `docker save` file with that image", None
    )
    sha256: str | None = spec_key(value_types.SHA256, "the archive's digest", None)
