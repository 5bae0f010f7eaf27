"""What is in a backup. Every later release has to read these parts: add, and never change."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from nodeagent.errors import RefusedError
from nodeagent.machine import json_text
from nodeagent.machine.backup_tools import BackupTools
from nodeagent.machine.model import JsonObject
from nodeagent.machine.protocols import Pki
from nodeagent.machine.swarm_store import SwarmStore
from nodeagent.spec.secrets import Secrets, ServerSecrets
from nodeagent.steps.records import backup_records
from nodeagent.steps.records.backup_records import FormerNode

KINDS = ("service", "secret", "config", "network")  # what has a name in a Swarm
MAX_NAMES = 12  # of one kind, in a description


@dataclass(frozen=True)
class Manifest:
    """Of what, when and by what a backup was taken."""

    id: str
    cluster: str
    taken_at: float  # in s since 1970
    node: str
    nodeagent: str  # the versions there
    engine: str
    consul: str
    nodes: tuple[FormerNode, ...] = ()
    swarm_index: int = 0  # how far a native Swarm's log had come
    swarm_term: int = 0


@dataclass(frozen=True)
class Backup:
    """A backup that is open."""

    manifest: Manifest
    spec: str  # the text of a server's node.yaml
    secrets: str = field(repr=False)  # and of its secrets.json; "" without security
    consul: bytes = field(repr=False)  # Consul's snapshot
    store: SwarmStore | None = field(repr=False)  # None: a classic Swarm, which is all in Consul
    listed: JsonObject = field(repr=False)  # the same by the API: `BackupTools.swarm_contents`
    files: Sequence[str] = ()  # the names of the owner's

    def parts(self) -> dict[str, bytes]:
        parts = {
            "manifest.json": backup_records.dump(self.manifest).encode(),
            "node.yaml": self.spec.encode("utf-8", "surrogateescape"),
            "secrets.json": self.secrets.encode(),
            "consul.snap": self.consul,
        }
        if self.store is not None:
            parts["swarm.pb"] = self.store.dump()
            parts["swarm.json"] = json.dumps(self.listed).encode()
        return parts

    def named(self, kind: str) -> dict[str, JsonObject]:
        return by_name(self.listed, kind)


def by_name(listed: JsonObject, kind: str) -> dict[str, JsonObject]:
    """Return the objects of one of KINDS in a Swarm's contents."""
    return {each.get("Spec", each)["Name"]: each for each in listed.get(kind) or ()}


def key_of(secrets: Secrets | None, pki: Pki) -> bytes:
    """Return the key that seals backups; without security it is one that everybody knows.

    It derives from the cluster key, which no rotation changes: the owner's first file opens all.
    """
    if isinstance(secrets, ServerSecrets):
        return pki.derive(secrets.cluster_key, "backups")
    return bytes(32)


def read(tools: BackupTools, path: Path, key: bytes, into: Path | None = None) -> Backup:
    """Open a backup; `into` gets the owner's files. Raises RefusedError and HostError."""
    parts, files = tools.read_backup(path, key, into)
    try:
        data = json_text.parse(parts["manifest.json"])
        nodes = tuple(map(FormerNode.of, data["nodes"]))
        manifest = backup_records.from_json(Manifest, data, nodes=nodes)
        store = None
        if "swarm.pb" in parts:
            store = SwarmStore.parse(manifest.swarm_index, manifest.swarm_term, parts["swarm.pb"])
        return Backup(
            manifest,
            spec=parts["node.yaml"].decode("utf-8", "surrogateescape"),
            secrets=parts["secrets.json"].decode(),
            consul=parts["consul.snap"],
            store=store,
            listed=json_text.parse_answer(parts.get("swarm.json", b"{}").decode()),
            files=files,
        )
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise RefusedError(f"{path} lacks a part of a backup: take another one") from error


def date(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(at))


def describe(backup: Backup) -> Iterator[str]:
    """Say from when a backup is, and in a line for each kind of thing what it has."""
    manifest = backup.manifest
    yield f"backup of cluster {manifest.cluster}, from {date(manifest.taken_at)}"
    versions = f"nodeagent {manifest.nodeagent}, Engine {manifest.engine}, Consul {manifest.consul}"
    yield f"taken on {manifest.node}: {versions}"
    names_by_kind = {
        "server": [node.name for node in manifest.nodes if node.is_server],
        "worker": [node.name for node in manifest.nodes if not node.is_server],
        **{kind: list(backup.named(kind)) for kind in KINDS},
        "file": list(backup.files),
    }
    for kind, names in names_by_kind.items():
        shown = sorted(names)[:MAX_NAMES]
        if len(names) > len(shown):
            shown.append("…")
        if names:
            yield f"{len(names)} {kind}{'s' if len(names) > 1 else ''}: {', '.join(shown)}"
