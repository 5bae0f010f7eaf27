"""Servers give new machines the program and Consul's image, and other nodes the sealed backups.

So nothing has to be hosted elsewhere for a cluster, and no server is special. The files go over
plain HTTP to whoever asks: user-data names both by their SHA-256, and a machine takes nothing else.
`machine/adapters/file_server.py` answers; this module says where it listens and which files it has.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.features.backups import retention
from nodeagent.machine.protocols import Files
from nodeagent.steps.node import identity

log = logging.getLogger(__name__)


class Listens(Protocol):
    """What answers other machines, at one address at a time."""

    def listen(self, address: str, port: int) -> None:
        """Answer there and nowhere else; with an empty address, nowhere. Raises HostError."""


def places(files: Files, sha256: str) -> tuple[Path, ...]:
    """Return where the file with this digest can be, if this node has it to give."""
    backups = []
    with contextlib.suppress(HostError):
        names = files.names(paths.BACKUPS)
        backups = [
            paths.BACKUPS / name for name in names if name.endswith(retention.ending(sha256))
        ]
    return paths.release(sha256), paths.IMAGES / sha256, paths.RESTORE_FILES / sha256, *backups


@dataclass
class ArtifactServer:
    """Has a server of the cluster give files at its cluster address; a worker gives none."""

    files: Files
    make_server: Callable[[], Listens]  # called on servers alone: it takes memory
    server: Listens | None = None

    def settle(self) -> None:
        """Listen where this node has its address now; a failure is tried again at the next call."""
        address = self._server_address()
        if self.server is None:
            if not address:
                return
            self.server = self.make_server()
        try:
            self.server.listen(address, paths.FILES_PORT)
        except HostError as error:
            log.debug("%s", error)

    def _server_address(self) -> str:
        """Return this node's address in its cluster; "" if it is no server there."""
        try:
            record = identity.Record.parse(self.files.read(paths.IDENTITY) or "{}")
        except (HostError, ValueError, TypeError, KeyError):
            return ""  # there is no record yet, or the step `identity` says what is wrong
        return record.address if record.role == "server" else ""
