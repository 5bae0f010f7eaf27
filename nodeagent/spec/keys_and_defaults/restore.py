"""The spec's section `restore`: the backup that a new cluster starts from."""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key


@frozen_dataclass(kw_only=True)
class Restore:
    """The backup from which new servers restore the cluster; running servers ignore it."""

    archive: str | None = spec_key(value_types.LOCATION, "the backup's file", None)
    sha256: str | None = spec_key(
        value_types.SHA256,
        "its digest, which user-data adds; without `archive`, it comes from a server that has it",
        None,
    )
