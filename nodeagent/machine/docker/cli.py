"""Runs `docker stack` with the Docker client on the user's computer."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO

from nodeagent.core.errors import Exit, HostError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.process import subprocesses

CONFIG_TIMEOUT_S = 60.0
DEPLOY_TIMEOUT_S = 900.0  # a server asks the registry about each image, and may get no answer
INSTALL_ADVICE = "deploy needs the docker client, version 23 or newer, but no Engine"
# These would send the client to another Engine, or make it expect TLS.
_CONNECTION_VARIABLES = ("DOCKER_CONTEXT", "DOCKER_TLS", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH")

#: Connects a stream to an Engine's API, and returns when either side has closed it.
Dial = Callable[[IO[bytes]], object]


class DockerRefuses(HostError):
    """The Docker client failed; the cause is the client's own error message."""

    exit_code = Exit.BLOCKED


@frozen_dataclass
class StackInput:
    """The input of `docker stack`. The files exist in a private directory while it runs."""

    stack_files: Sequence[str]
    other_files: Mapping[str, bytes] = field(repr=False)  # by their names, beside the stack files
    variables: Mapping[str, str] = field(repr=False)


class DockerCli:
    """The Docker client. Methods raise DockerRefuses if it fails, and HostError if it hangs."""

    def stack_config(self, stack: StackInput) -> str:
        """Return the merged files as YAML; raises UsageError without a suitable client."""
        if shutil.which("docker") is None:
            raise UsageError(f"there is no `docker` on this computer: {INSTALL_ADVICE}")
        try:
            return _run(["config"], stack, Path(os.devnull), CONFIG_TIMEOUT_S)[0]
        except DockerRefuses as error:
            if "unknown flag" in error.cause:
                raise UsageError(f"this `docker` has no `stack config`: {INSTALL_ADVICE}") from None
            raise

    def stack_deploy(self, name: str, stack: StackInput, dial: Dial) -> str:
        """Create and update the stack's objects without waiting for tasks; return the warnings."""
        with _socket_for(dial) as path:
            return _run(["deploy", "--with-registry-auth", name], stack, path, DEPLOY_TIMEOUT_S)[1]


def _run(
    words: Sequence[str], stack: StackInput, engine: Path, timeout_s: float
) -> tuple[str, str]:
    """Run `docker stack`, and return its output and its warnings."""
    inherited = {name: os.environ[name] for name in os.environ if name not in _CONNECTION_VARIABLES}
    environment = {**inherited, **stack.variables, "DOCKER_HOST": f"unix://{engine}"}
    copies = {f"{number}.yaml": text.encode() for number, text in enumerate(stack.stack_files)}
    try:
        with TemporaryDirectory(prefix="nodeagent-") as directory:
            for name, content in {**copies, **stack.other_files}.items():
                Path(directory, name).write_bytes(content)
            options = [f"--compose-file={directory}/{name}" for name in copies]
            command = ["docker", "stack", *words, *options]
            result = subprocesses.run_to_end("docker", command, timeout_s, environment=environment)
    except OSError as error:
        raise HostError("write", "a temporary copy of the stack files", error) from error
    # Version 26 and later announce a change of the default for --detach.
    errors = "\n".join(line for line in result.stderr.splitlines() if "--detach=false" not in line)
    if result.returncode != 0:
        raise DockerRefuses("run", f"docker stack {words[0]}", errors)
    return result.stdout, errors


@contextlib.contextmanager
def _socket_for(dial: Dial) -> Iterator[Path]:
    """Yield a Unix socket that only this user can open, and pass each connection to `dial`."""

    def serve(connection: socket.socket) -> None:
        # ssh prints why it has failed, and the client reports the closed connection.
        with connection, connection.makefile("rwb", 0) as stream, contextlib.suppress(HostError):
            dial(stream)  # type: ignore[arg-type]  # a SocketIO is not typed as IO[bytes]

    def accept() -> None:
        with contextlib.suppress(OSError):  # the listener is closed
            while True:
                threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    # In /tmp, because a socket's path is limited to 104 bytes on macOS.
    with (
        TemporaryDirectory(prefix="nodeagent-", dir="/tmp") as directory,
        socket.socket(socket.AF_UNIX) as listener,
    ):
        path = Path(directory, "docker.sock")
        listener.bind(str(path))
        listener.listen()
        threading.Thread(target=accept, daemon=True).start()
        yield path
