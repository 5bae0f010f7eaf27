"""What Consul's KV has of the cluster's backups, and of its restoration from one.

Servers write these records. Each `parse` takes what any release has written, and anything else for
no record.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Annotated, Any, Literal, TypeVar

from nodeagent.machine import json_text, records

T = TypeVar("T")
_GARBLED = (ValueError, TypeError, KeyError, AttributeError, OverflowError)
_PLAIN_TYPES: Mapping[str, Any] = {"str": str, "int": int, "float": json_text.time_of, "bool": bool}


def from_json(cls: type[T], data: Any, **others: Any) -> T:
    """Return a data class from JSON, without keys that it lacks; raises one of _GARBLED.

    `others` are the fields that are neither texts nor numbers.
    """
    values = dict(others)
    data_class: Any = cls  # mypy has no name for "any data class"
    for key in fields(data_class):
        if key.name in data and key.name not in others:
            values[key.name] = _PLAIN_TYPES[str(key.type)](data[key.name])
    return cls(**values)


def dump(record: Any) -> str:
    return records.dump(record)


@dataclass(frozen=True)
class Stored:
    """One backup's file."""

    name: str  # see features/backups/retention.py
    sha256: str
    size: int
    is_sent: bool = False  # `backups.send` has taken it


@dataclass(frozen=True)
class Failure:
    """The last attempt at something that has not worked since."""

    at: float  # in s since 1970, as all times here
    words: str


@dataclass(frozen=True)
class Index:
    """The backups that the last server to take one has."""

    backups: tuple[Stored, ...] = ()  # the oldest first
    taken_at: float = 0.0
    sent_at: float = 0.0  # when the newest that has left the cluster was taken
    keepers: tuple[str, ...] = ()  # the workers that keep copies
    # By the name of a server that could take none, or by `backups.before` or `backups.send`.
    failures: Mapping[str, Failure] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> Index:
        try:
            data = json_text.parse(text)
            failures = {str(of): from_json(Failure, each) for of, each in data["failures"].items()}
            return from_json(
                cls,
                data,
                backups=tuple(from_json(Stored, each) for each in data["backups"]),
                keepers=tuple(map(str, data["keepers"])),
                failures=failures,
            )
        except _GARBLED:
            return cls()


Work = Literal["", "backup", "restore consul", "restore swarm"]


@dataclass(frozen=True)
class Claim:
    """Which server is at work, by compare-and-set.

    A backup's snapshot of Consul has the claim under which it was taken. So that claim is back once
    the snapshot is restored, and tells new servers that the rest is still to be done.
    """

    work: str = ""  # a `Work`
    node: str = ""
    backup: str = ""  # its id
    since: float = 0.0

    @classmethod
    def parse(cls, text: str) -> Claim:
        try:
            return from_json(cls, json_text.parse(text))
        except _GARBLED:
            return cls()


@dataclass(frozen=True)
class FormerNode:
    """A node as it was when a backup was taken."""

    name: str
    is_server: bool
    address: str
    machine: str  # its id in Consul
    entry: str = ""  # its id in a native Swarm
    availability: str = "active"
    labels: Mapping[str, str] = field(default_factory=dict)
    tokens: tuple[str, ...] = ()  # the descriptions of a worker's in Consul

    @classmethod
    def of(cls, data: Any) -> FormerNode:
        labels = {str(name): str(value) for name, value in data["labels"].items()}
        return from_json(cls, data, labels=labels, tokens=tuple(map(str, data["tokens"])))


@dataclass(frozen=True)
class Restored:
    """From which backup this cluster has come back, and who is still missed."""

    sha256: str  # of the file
    taken_at: float
    at: float
    node: str  # the server that restores the Swarm
    address: str  # that server's
    is_done: bool = False  # Consul and Swarm are back: nodes may join
    vacant: tuple[FormerNode, ...] = ()  # neither back, nor replaced
    seated: tuple[str, ...] = ()  # ids in Consul of the machines that are back, or replace one
    workers: tuple[str, ...] = ()  # the backup's, by their ids in the Swarm; 0.2.0 writes none

    @classmethod
    def parse(cls, text: str) -> Restored | None:
        try:
            data = json_text.parse(text)
            vacant = tuple(map(FormerNode.of, data["vacant"]))
            seated = tuple(map(str, data["seated"]))
            workers = tuple(map(str, data.get("workers", ())))
            return from_json(cls, data, vacant=vacant, seated=seated, workers=workers)
        except _GARBLED:
            return None


@dataclass(frozen=True)
class Summary:
    """What this node has last heard of the backups (paths.BACKUP_SUMMARY); anybody may read it."""

    every_s: int = 0  # 0: the spec asks for none
    since: float = 0.0  # when the last one was taken; without any, when this node began to wait
    taken_at: float = 0.0
    sent_at: float = 0.0
    tried_at: float = 0.0  # the last attempt, whether it worked or not
    has_command: bool = False  # `backups.send`
    trouble: str = ""
    vacant: str = ""  # the labels that wait for a new machine, in words

    @classmethod
    def parse(cls, text: str | None) -> Summary | None:
        try:
            return from_json(cls, json_text.parse(text or ""))
        except _GARBLED:
            return None


@dataclass(frozen=True)
class Progress:
    """How far this server's restoration has come (paths.RESTORE_PROGRESS)."""

    message: Annotated[str, records.Key("sentence")] = (
        "the restoration to begin"  # completes "waits for", or says what blocks it
    )
    fix: str = ""  # only where it is blocked
    is_done: bool = False

    @classmethod
    def parse(cls, text: str | None) -> Progress:
        return records.parse(cls, text) or cls()
