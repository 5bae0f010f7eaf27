"""What backups need of the outside beside a `Host`; the rules of `protocols.py` hold here, too.

Only short-lived processes use it, so its calls may take longer than the agent's watchdog allows.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Protocol

from nodeagent.machine.model import JsonObject, Member
from nodeagent.machine.swarm_store import SwarmStore


class BackupTools(Protocol):
    """Sealed files, Consul's snapshots, the Swarm's state, and the owner's commands."""

    def write_backup(
        self, path: Path, cluster: str, key: bytes, parts: Mapping[str, bytes], owners: Path
    ) -> None:
        """Seal these parts and the files below `owners`; it never fills the disk."""

    def read_backup(
        self, path: Path, key: bytes, into: Path | None = None
    ) -> tuple[dict[str, bytes], list[str]]:
        """Return the parts and the names of the owner's files; `into` gets these files.

        Raises RefusedError for what is no backup, too new, for another key, or damaged.
        """

    def size(self, path: Path) -> int: ...
    def digest(self, path: Path) -> str: ...

    def consul_snapshot(self) -> bytes:
        """Return a snapshot of Consul's data, whose own checksums are right."""

    def restore_consul(self, snapshot: bytes) -> None:
        """Replace all of Consul's data, on all its servers."""

    def enter_in_catalogue(self, member: Member) -> None:
        """Register a living member as Consul's leader does, but that one only once a minute."""

    def swarm_contents(self) -> JsonObject:
        """Return the API's `swarm`, and lists by `service`, `secret`, `config`, `network`."""

    def swarm_create(self, kind: str, definition: JsonObject, account: str = "") -> str:
        """Create one of these and return its id; `account` is a service's for its registry."""

    def read_swarm(self, directory: Path) -> SwarmStore:
        """Read the state of this running manager; a manager at work can make one attempt fail."""

    def begin_swarm(
        self, directory: Path, store: SwarmStore, swarm_spec: JsonObject, address: str
    ) -> None:
        """Make this Engine, which is in no Swarm, the only manager of the one in `store`."""

    def managers_among(self, addresses: Collection[str], swarm_id: str) -> list[str]:
        """Return the addresses at which a manager of this Swarm answers."""

    def answering(self, addresses: Collection[str], port: int) -> list[str]:
        """Return the addresses that take a connection at this port."""

    def await_callers(self, address: str, callers: Collection[str], timeout_s: float) -> None:
        """Return when each caller has tried to reach a manager here, or after the time."""

    def run_owners(self, command: str, path: Path, timeout_s: float) -> None:
        """Run the owner's command with `path` as $1, and in it if it is a directory."""
