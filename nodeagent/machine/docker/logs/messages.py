"""What a node is asked for, and what it prints: a `Message` in JSON on each line.

A message of the kind `lines` is followed by a compressed batch of records, in the format of the
driver json-file.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.logs.times import LogTime

HEARTBEAT_S = 1.0
BATCH_BYTES = 2**17  # and the rest of the last record
PIECE_BYTES = 2**14  # the Engine splits a longer line into records: moby daemon/logger/copier.go
ROTATED = "Docker has rotated its log faster than it could be read"


@dataclass(kw_only=True)
class NodeQuery:
    """What a node is asked for. It is kept up to date, so that a new session continues the last."""

    stack: str
    services: list[str]
    task_prefix: str
    since: LogTime
    max_lines: int | None
    follows: bool
    cursors: dict[str, LogTime] = field(default_factory=dict)  # the last record, by container


@frozen_dataclass
class Message:
    """What a node prints. `caught-up` follows the earlier lines, and `error` ends a session."""

    kind: Literal["lines", "heartbeat", "caught-up", "gap", "unreadable", "error"]
    text: str = ""
    task: str = ""  # SERVICE.SLOT.ID
    container: str = ""
    size: int = 0  # of the batch that follows
    repeats: bool = False  # the batch may begin with records that were sent before
    since: LogTime = ""  # for `caught-up`, the time from which lines are wanted

    def encode(self) -> bytes:
        return f"{json_records.dump(self)}\n".encode()
