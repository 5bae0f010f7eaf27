"""The spec's section `backups`: how often, how much space, and where they are sent."""

from __future__ import annotations

from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import duration_s
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key

PERIOD = value_types.string_matching(
    r"[1-9][0-9]{0,4}[mhd]|never", "a duration such as 1h, 15m or 1d; or never"
)
PAUSE = value_types.string_matching(
    r"[1-9][0-9]{0,2}[sm]|never", "a duration such as 15s or 2m; or never"
)
REPOSITORY = value_types.string_matching(
    r"/[^\n]*|[a-z][a-z0-9]*:[^\n]+",
    "an address that restic takes, such as s3:HOST/BUCKET or sftp:USER@HOST:/PATH",
)
COMMAND = value_types.string_matching(r"\s*\S[\s\S]*", "a command for the shell")
SEND_TO_RESTIC = f'{paths.LAUNCHER} send-to-restic "$1"'


@frozen_dataclass(kw_only=True)
class Volumes:
    """The backups that each node takes of its services' volumes."""

    repository: str | None = spec_key(
        REPOSITORY,
        "where restic stores them, in a repository for each machine; left out, there are none",
        None,
    )
    max_pause: str = spec_key(
        PAUSE,
        "how long a container may be paused for a consistent copy of its volumes",
        "15s",
    )

    @property
    def max_pause_s(self) -> int:
        """Return `max_pause` in seconds; 0 for never."""
        return 0 if self.max_pause == "never" else duration_s(self.max_pause)


@frozen_dataclass(kw_only=True)
class Backups:
    """The backups that the servers take of the cluster."""

    every: str = spec_key(PERIOD, "how often a backup is taken; never: only on request", "1h")
    size: str = spec_key(
        value_types.SIZE, "how much of a node's disk all backups together may use", "1g"
    )
    before: str | None = spec_key(
        COMMAND,
        "a shell command that runs on the server before each backup, in an empty directory; the "
        "files that it leaves there are in the backup",
        None,
    )
    send: str | None = spec_key(
        COMMAND,
        "a shell command that copies each backup off the cluster; the backup's path is $1",
        None,
    )

    volumes: Volumes = spec_key(Volumes, "the backups of the services' volumes", Volumes())

    @property
    def send_command(self) -> str | None:
        """Return `send`; without it, backups go where those of the volumes do."""
        if self.send is None and self.volumes.repository:
            return SEND_TO_RESTIC
        return self.send

    @property
    def every_s(self) -> int:
        """Return `every` in seconds; 0 for never."""
        return 0 if self.every == "never" else duration_s(self.every)

    @property
    def size_bytes(self) -> int:
        return int(self.size[:-1]) << {"k": 10, "m": 20, "g": 30}[self.size[-1]]
