"""An empty Swarm on a Unix socket, which records what `docker stack deploy` creates in it."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping, Sequence
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import parse_qs, urlsplit

from tests.servers import serving

API_VERSION = "1.52"

#: The bodies of the requests to create something: by `services`, `networks`, `configs` or
#: `secrets`, and then by name.
Created = dict[str, dict[str, dict[str, Any]]]


class ClientRefuses(Exception):
    """The text is the client's error."""


class _Engine(ThreadingUnixStreamServer):
    def __init__(self, path: Path) -> None:
        super().__init__(str(path), _Handler)
        self.created: Created = {"services": {}, "networks": {}, "configs": {}, "secrets": {}}


class _Handler(BaseHTTPRequestHandler):
    server: _Engine

    def do_HEAD(self) -> None:
        self._answer(200, None)

    def do_GET(self) -> None:
        """Every external network, config and secret exists, and its id is its name."""
        url = urlsplit(self.path)
        section, *name = url.path.split("/")[2:]
        filters = json.loads(parse_qs(url.query).get("filters", ["{}"])[0])
        if section == "info":
            self._answer(200, {"Swarm": {"LocalNodeState": "active", "ControlAvailable": True}})
        elif not name:
            names = filters.get("name", ())
            self._answer(200, [{"ID": each, "Spec": {"Name": each}} for each in names])
        elif section == "networks":
            self._answer(200, {"Name": name[0], "Scope": "swarm"})
        else:
            self._answer(404, {"message": "not found"})

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.created[self.path.split("/")[2]][body["Name"]] = body
        self._answer(201, {"ID": body["Name"]})

    def _answer(self, status: int, body: object) -> None:
        data = b"" if body is None else json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Api-Version", API_VERSION)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        if data:  # after a HEAD, the client has already closed the connection
            self.wfile.write(data)

    def log_message(self, *_arguments: object) -> None:
        pass


def created_by(
    client: Path, stack: str, files: Sequence[Path], variables: Mapping[str, str]
) -> Created:
    """Deploy with Docker's client, without asking a registry. Raises ClientRefuses."""
    with TemporaryDirectory(dir="/tmp") as directory:  # a socket's path has to be short
        socket = Path(directory, "docker.sock")
        command = [str(client), "--host", f"unix://{socket}", "--config", directory]
        command += ["stack", "deploy", "--resolve-image=never", "--detach", stack]
        command += [f"--compose-file={file}" for file in files]
        with serving(_Engine(socket)) as engine:
            done = subprocess.run(
                command, env=variables, capture_output=True, text=True, timeout=120, check=False
            )
    if done.returncode != 0:
        raise ClientRefuses(done.stderr)
    return engine.created
