"""Starts a container on this node; if that fails, examines the programs that start containers."""

from __future__ import annotations

import contextlib
import re
from pathlib import PurePosixPath
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.errors import CommandTimeout, HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.daemon_json.read_file import daemon_options

START_TIMEOUT_S = 8.0  # a start takes a few tenths of a second
SHIM = "containerd-shim-runc-v2"
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"  # systemd.exec(5)
MAX_ERROR_LENGTH = 2000


class BrokenProgram(TypedDict):
    """A program that is needed to start a container, and cannot be run."""

    name: str
    path: str  # "" if it is missing, and no package says where it belongs
    state: str  # missing | not executable | fails
    error: str  # if it fails
    package: str  # the Debian package that has the path; "" for none


class ContainerStart(TypedDict, total=False):
    """A `ContainerRun`; nothing without root, or while the Engine is down."""

    stage: str
    status: int
    error: str
    exit_code: int
    is_late: bool
    program: BrokenProgram | None


def _start_container(context: Context) -> ContainerStart:
    run = context.probes.run_container(START_TIMEOUT_S)
    if run is None:
        return {}
    if run.is_late and context.probes.timeout_factor > 1:
        raise HostError("start", "a container", "no answer in time, on a busy machine")
    return {
        "stage": run.stage,
        "status": run.status,
        "error": run.error[-MAX_ERROR_LENGTH:],
        "exit_code": run.exit_code,
        "is_late": run.is_late,
        "program": _find_broken_program(context, run.error) if run.error else None,
    }


def _find_broken_program(context: Context, error: str) -> BrokenProgram | None:
    """Return the first program that the Engine's error names, and that cannot be run."""
    options = daemon_options(context)
    runtime = "runc"
    with contextlib.suppress(KeyError, TypeError):  # it is runc, or a shim
        runtime = str(options["runtimes"][options["default-runtime"]]["path"])
    shims = re.findall(r"containerd-shim-[\w-]+", error)
    for program in (*shims[:1], runtime, "docker-init"):
        name = PurePosixPath(program).name
        # Not `runc` in `io.containerd.runc.v2`, or in the shim's name.
        if re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w.-])", error):
            broken = _examine_program(context, program)
            if broken is not None:
                return broken
    # A shim that crashes is not always named.
    return _examine_program(context, SHIM) if "start shim" in error and not shims else None


def _examine_program(context: Context, program: str) -> BrokenProgram | None:
    """Find a program as containerd does, and run it; None if that works."""
    name = PurePosixPath(program).name
    candidates = [program]
    if not program.startswith("/"):
        candidates = [f"{directory}/{name}" for directory in _search_path(context)]
    modes = {path: stat.mode for path in candidates if (stat := context.probes.stat(path))}
    executables = [path for path, mode in modes.items() if mode & 0o111]
    error = ""
    if executables:
        state, candidates = "fails", executables[:1]
        try:
            context.probes.run(executables[0], "-v")
            return None
        except CommandTimeout:  # the machine may be busy
            return None
        except HostError as failure:
            error = failure.cause
    elif modes:
        state, candidates = "not executable", list(modes)[:1]
    else:
        state = "missing"
    package, packaged_path = _find_package(context, candidates)
    path = candidates[0] if len(candidates) == 1 else packaged_path
    return {"name": name, "path": path, "state": state, "error": error, "package": package}


def _search_path(context: Context) -> list[str]:
    """Return the directories in containerd's PATH."""
    pid = context.unit(paths.CONTAINERD_UNIT).get("MainPID", "0")
    for variable in context.read_text(f"/proc/{pid}/environ").split("\0"):
        if variable.startswith("PATH="):
            return variable.removeprefix("PATH=").split(":")
    return DEFAULT_PATH.split(":")


def _find_package(context: Context, candidates: list[str]) -> tuple[str, str]:
    """Return the package that has one of these paths of a program, and the path; or "" twice."""
    pattern = f"*/{PurePosixPath(candidates[0]).name}"
    with contextlib.suppress(HostError):
        listing = context.probes.run("dpkg-query", "--search", pattern, timeout_s=2.0)
        for package, path in re.findall(r"(?m)^([a-z0-9][\w.+:-]*): (/.*)$", listing):
            if path in candidates or f"/usr{path}" in candidates:
                return package, path
    return "", ""


CONTAINER_START = FactSource("try.container", _start_container, is_slow=True)
SOURCES = (CONTAINER_START,)
