"""Serves the program and Consul's image to new machines, and encrypted backups to other nodes.

Every server does this, so a cluster needs no other hosting, and no server is special. The files are
sent over plain HTTP to any client: user-data identifies each file by its SHA-256, and a machine
accepts no other content. `machine/network/file_server.py` is the HTTP server; this module decides
where it listens and which files it serves.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.steps import identity
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.backups import backup_names
from nodeagent.spec.address import node_address
from nodeagent.spec.spec import NodeSpec, Spec

log = logging.getLogger(__name__)


class FileListener(Protocol):
    """An HTTP server for files, which listens on one address at a time."""

    def listen(self, address: str, port: int) -> None:
        """Listen on this address only; an empty one stops listening. Raises HostError."""


def _artifact_paths(files: Files, sha256: str) -> tuple[Path, ...]:
    """Return the paths where this node may store the file with this SHA-256."""
    backups = []
    with contextlib.suppress(HostError):
        names = files.names(paths.BACKUPS)
        backups = [
            paths.BACKUPS / name
            for name in names
            if name.endswith(backup_names.name_suffix(sha256))
        ]
    return paths.release(sha256), paths.IMAGES / sha256, paths.RESTORE_FILES / sha256, *backups


@dataclass
class ArtifactServer:
    """Serves files on a server's cluster address. A worker serves none."""

    files: Files
    make_server: Callable[[], FileListener]  # called only on servers, to save memory
    server: FileListener | None = None

    def after_round(self, _spec: NodeSpec, _cycle: Cycle) -> None:
        """Listen on this node's present address. A failure is retried after the next round."""
        self._listen(self._server_address())

    def before_first_round(self, spec: Spec, host: Host) -> None:
        """Start listening early: a new cluster's other machines download the program from here."""
        if spec.is_server:
            with contextlib.suppress(HostError):  # the step `identity` reports why
                self._listen(node_address(spec, host))

    def _listen(self, address: str) -> None:
        if self.server is None:
            if not address:
                return
            self.server = self.make_server()
        try:
            self.server.listen(address, port_numbers.FILES_PORT)
        except HostError as error:
            log.debug("%s", error)

    def _server_address(self) -> str:
        """Return this node's cluster address; "" if it is not a server."""
        try:
            record = identity.IdentityRecord.parse(self.files.read(paths.IDENTITY) or "{}")
        except (HostError, ValueError, TypeError, KeyError):
            return ""  # there is no record yet, or it is invalid, which `identity` reports
        return record.address if record.role == "server" else ""


def make_file_server() -> FileListener:
    """Return the HTTP server of `ArtifactServer`."""
    from nodeagent.machine.network.file_server import FileServer

    return FileServer(partial(_artifact_paths, LocalFiles()))
