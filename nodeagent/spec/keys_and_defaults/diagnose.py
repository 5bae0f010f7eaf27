"""The spec's section `diagnose`: the checks that are muted."""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key


@frozen_dataclass(kw_only=True)
class Diagnose:
    """Settings of `nodeagent diagnose` on this node."""

    mute: tuple[str, ...] = spec_key(
        value_types.MUTE, "checks to ignore, by id or pattern: their findings are only counted", ()
    )
