"""The spec's section `agent`: where a new machine gets nodeagent from."""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key

REQUIREMENT = value_types.string_matching(
    r"[A-Za-z0-9][A-Za-z0-9_.\[\]=<>!~, +-]*", "a pip requirement such as nodeagent==1.0"
)


@frozen_dataclass(kw_only=True)
class Agent:
    """Where a new machine gets nodeagent from; if nothing is set, it is baked into the image."""

    url: str | None = spec_key(value_types.LOCATION, "the self-contained file of a release", None)
    sha256: str | None = spec_key(
        value_types.SHA256,
        "that file's digest; without it, user-data gets it from the file; without `url`, the "
        "servers that `join` names are asked for the file",
        None,
    )
    package: str | None = spec_key(REQUIREMENT, "a requirement for a package index", None)
    index: str | None = spec_key(value_types.LOCATION, "a package index other than pip's own", None)
