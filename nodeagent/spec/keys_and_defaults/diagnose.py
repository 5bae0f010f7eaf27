"""The spec's section `diagnose`: the checks that are muted."""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key

CHECK = value_types.string_matching(
    r"[a-z*][a-z0-9.*-]*", "the id of a check, or a pattern such as host.*"
)
MUTE = value_types.list_of(CHECK, "a list of ids of checks, or patterns such as host.*")


@frozen_dataclass(kw_only=True)
class Diagnose:
    """Settings of `nodeagent diagnose` on this node."""

    mute: tuple[str, ...] = spec_key(
        MUTE, "checks to ignore, by id or pattern: their findings are only counted", ()
    )
