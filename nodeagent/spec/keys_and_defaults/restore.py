"""The spec's section `restore`: the backup that a new cluster starts from."""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key

TIME = value_types.string_matching(
    r"[0-9]{4}-[0-9]{2}-[0-9]{2}([T ][0-9]{2}:[0-9]{2}(:[0-9]{2})?)? UTC",
    "a day, a minute or a second, such as 2026-12-24 18:00 UTC",
)
SOURCES = value_types.list_of(
    value_types.string_matching(
        r"[A-Za-z0-9_.-]+(:[^\n]+)?", "a name that `nodeagent restore` lists"
    ),
    "a list of names of nodes and repositories",
)


@frozen_dataclass(kw_only=True)
class Restore:
    """The backup from which new servers restore the cluster; running servers ignore it."""

    archive: str | None = spec_key(value_types.LOCATION, "the backup's file", None)
    sha256: str | None = spec_key(
        value_types.SHA256,
        "its digest, which user-data adds; without `archive`, it comes from a server that has it",
        None,
    )
    at: str | None = spec_key(
        TIME, "the volumes come from their last backups up to this time: `restore --at`", None
    )
    sources: tuple[str, ...] = spec_key(
        SOURCES, "whose backups of a volume are meant, where several have it: `restore --from`", ()
    )
