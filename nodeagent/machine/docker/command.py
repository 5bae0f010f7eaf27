"""Runs the `docker` command on the user's computer, with the user's own settings and builder.

The functions raise HostError.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import IO, Any

from nodeagent.core.errors import CommandFailed, CommandTimeout, HostError, as_host_error
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import JsonObject
from nodeagent.core.quantities import version_numbers

TIMEOUT_S = 60  # the Engine may be at the other end of a slow SSH connection
SAVE_TIMEOUT_S = 3600
BUILD_TIMEOUT_S = 6 * 3600  # as long as a job of GitHub Actions may take
STOP_TIMEOUT_S = 5
STANDARD_ERROR = 2

_BUILDKIT_WITH_OUTPUTS = (0, 13)  # several for one build
_ENGINE_WITH_OUTPUTS = (26,)  # it contains that BuildKit


@frozen_dataclass
class Buildx:
    """The plug-in, and the builder that the user has selected."""

    has_allow: bool  # from 0.17 on; some packages do not know their version
    can_add_layout: bool  # to a build's outputs, as `type=oci`

    def bake(
        self, compose_file: str, arguments: Sequence[str], variables: Mapping[str, str]
    ) -> bool:
        """Return whether the build succeeds. All its output goes to standard error."""
        # As under Compose, a context or a secret may be anywhere, and `network: host` is enough.
        allowed = ["--allow=fs=*", "--allow=ssh", "--allow=network.host"] if self.has_allow else []
        with _started(
            ["buildx", "bake", "--file=-", *allowed, *arguments],
            BUILD_TIMEOUT_S,
            stdin=subprocess.PIPE,  # build arguments may be secret
            stdout=STANDARD_ERROR,
            env={**os.environ, **variables},
        ) as process:
            process.communicate(compose_file.encode())
            return process.returncode == 0


def find_buildx() -> Buildx | None:
    """Return None without Docker or buildx."""
    try:
        usage = _run(["buildx", "bake", "--help"])
    except CommandTimeout:
        raise
    except HostError:
        return None
    if "buildx bake" not in usage:  # without the plug-in, Docker prints its general help
        return None
    builder = _run(["buildx", "inspect"])
    versions = [version_numbers(it) for it in re.findall(r"(?m)^BuildKit version:(.*)", builder)]
    # The BuildKit of the classic store lacks this label, and cannot write OCI layouts.
    has_exporter = "org.mobyproject.buildkit.worker.executor" in builder
    has_outputs = min(versions, default=()) >= _BUILDKIT_WITH_OUTPUTS
    is_engines = re.search(r"(?m)^Driver: +docker$", builder)
    if has_exporter and is_engines and not has_outputs:  # Debian's reports BuildKit 0.0.0
        engine = _run(["version", "--format={{.Server.Version}}"])
        has_outputs = version_numbers(engine) >= _ENGINE_WITH_OUTPUTS
    return Buildx("--allow" in usage, has_exporter and has_outputs)


def inspect_image(name: str, platform: str = "", timeout_s: float = TIMEOUT_S) -> JsonObject:
    """`platform` selects from an image for several platforms, and needs Docker 28.1."""
    options = [f"--platform={platform}"] if platform else []
    output = _run(["image", "inspect", *options, "--", name], timeout_s)
    with as_host_error("inspect", name, ValueError, TypeError):
        [image] = json.loads(output)
        return dict(image)


def list_tags(repository: str) -> list[str]:
    return _run(["image", "ls", "--format={{.Tag}}", "--", repository]).split()


def remove_tags(names: Sequence[str]) -> None:
    """Docker also deletes each image that loses its last tag, unless a container uses it."""
    _run(["image", "rm", "--", *names])


@contextlib.contextmanager
def saved_images(names: Sequence[str]) -> Iterator[IO[bytes]]:
    """Yield the output of `docker save`, which need not be read to its end."""
    with (
        as_host_error("run", "docker save", OSError),
        tempfile.TemporaryFile() as errors,
        _started(
            ["save", "--", *names],
            SAVE_TIMEOUT_S,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
        ) as process,
    ):
        assert process.stdout is not None
        try:
            yield process.stdout
        except HostError as error:
            with contextlib.suppress(subprocess.TimeoutExpired):
                if process.wait(1):  # then its own words explain the incomplete output
                    errors.seek(0)
                    text = errors.read().decode(errors="replace")
                    raise CommandFailed("docker save", process.returncode, text) from error
            raise


def _run(arguments: Sequence[str], timeout_s: float = TIMEOUT_S) -> str:
    """Not in a session of its own, because ssh may have to ask for a passphrase."""
    name = " ".join(["docker", *arguments[:2]])
    with (
        as_host_error("run", name, OSError),
        tempfile.TemporaryFile() as output,  # a pipe would stay open as long as a hanging ssh
        tempfile.TemporaryFile() as errors,
        _started(
            arguments, timeout_s, stdin=subprocess.DEVNULL, stdout=output, stderr=errors
        ) as process,
    ):
        source = errors if process.wait() else output
        source.seek(0)
        text = source.read().decode(errors="replace")
        if process.returncode:
            raise CommandFailed(name, process.returncode, text)
        return text


@contextlib.contextmanager
def _started(
    arguments: Sequence[str], timeout_s: float, **options: Any
) -> Iterator[subprocess.Popen[bytes]]:
    """Run `docker` until the block or the time ends. Buildx cancels a build when `docker` exits."""
    name = " ".join(["docker", *arguments[:2]])
    with as_host_error("run", name, OSError):
        process = subprocess.Popen(["docker", *arguments], **options)
    is_late = threading.Event()

    def expire() -> None:
        is_late.set()
        process.kill()

    timer = threading.Timer(timeout_s, expire)
    timer.daemon = True
    with process:
        try:
            timer.start()
            yield process
        finally:
            timer.cancel()
            _stop(process)
            if is_late.is_set():
                raise CommandTimeout(name, timeout_s)


def _stop(process: subprocess.Popen[bytes]) -> None:
    try:
        if process.stdout:
            process.stdout.close()  # or it would wait to write the rest
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(STOP_TIMEOUT_S)
    finally:
        process.kill()
