"""The spec's section `backups`: how often, how much space, and where they are sent."""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import duration_s, spec_key


@frozen_dataclass(kw_only=True)
class Backups:
    """The backups that the servers take of the cluster."""

    every: str = spec_key(
        value_types.PERIOD, "how often a backup is taken; never: only on request", "1h"
    )
    size: str = spec_key(
        value_types.SIZE, "how much of a node's disk all backups together may use", "1g"
    )
    before: str | None = spec_key(
        value_types.COMMAND,
        "a shell command that runs on the server before each backup, in an empty directory; the "
        "files that it leaves there are in the backup",
        None,
    )
    send: str | None = spec_key(
        value_types.COMMAND,
        "a shell command that copies each backup off the cluster; the backup's path is $1",
        None,
    )

    @property
    def every_s(self) -> int:
        """Return `every` in seconds; 0 for never."""
        return 0 if self.every == "never" else duration_s(self.every)

    @property
    def size_bytes(self) -> int:
        return int(self.size[:-1]) << {"k": 10, "m": 20, "g": 30}[self.size[-1]]
