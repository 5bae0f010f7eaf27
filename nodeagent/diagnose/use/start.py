"""Checks that a test container starts and exits on this node, and explains why if it does not."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import PurePosixPath
from typing import TypedDict

from nodeagent.core import error_texts, paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import CommandTimeout, HostError
from nodeagent.core.quantities import version_numbers
from nodeagent.diagnose.advice import move_away_command
from nodeagent.diagnose.baseline.baseline import NO_RESULTS, ProbeResults
from nodeagent.diagnose.collect import HOST_NAME, SPEC, Context, FactSource
from nodeagent.diagnose.engine.facts import (
    PROGRAM,
    REQUIRES_ENGINE,
    RESTART_ENGINE,
    daemon_json_options,
    daemon_options,
    innermost_error,
    running_info,
    upgrade_engine,
)
from nodeagent.machine.model import short_hostname
from nodeagent.machine.probes.protocol import NO_SIGNAL
from nodeagent.shared.findings import (
    Fact,
    Facts,
    Finding,
    failure,
    not_checked,
    post_startup_check,
    warning,
)
from nodeagent.shared.fixes import LAPTOP, Fixes, restarts, safe

SIGNALS_FIXED_IN = "29.10.1"  # https://github.com/moby/moby/issues/54099
START_TIMEOUT_S = 8.0  # a start takes a few tenths of a second
SHIM = "containerd-shim-runc-v2"
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"  # systemd.exec(5)
MAX_ERROR_LENGTH = 2000

NO_START = "no container starts on this node"
READ_LOGS = f"journalctl -b -u {paths.ENGINE_UNIT} -u {paths.CONTAINERD_UNIT} -n 30"
CONSEQUENCES = ("use.containers", "use.tasks", "use.ports", "eng.containers")


# A bundle of 0.2.0 has the results of running the shim and the runtime.
RUNTIME_PROBES: Fact[ProbeResults] = Fact("try.runtime")
# runc's error if the probe's own program or mounts are at fault (libcontainer/rootfs_linux.go).
_PROBE_UNSUITABLE = re.compile(
    r'"/bin/(true|sh)": |mounting \\?"/(usr|bin|lib|lib64)\\?" to rootfs'
)
# Errors that any other container would have too, whichever step reports them.
_FAULT_OF_NODE = re.compile(
    f"(?i)logging|apparmor|seccomp|{error_texts.DISK_FULL}|{error_texts.READ_ONLY}"
    f"|{error_texts.NO_OPEN_FILES}|{error_texts.NO_PROCESSES}|{error_texts.NO_MEMORY}"
)


class BrokenProgram(TypedDict):
    """A program that is needed to start a container, and cannot be run."""

    name: str
    path: str  # "" if it is missing, and no package says where it belongs
    state: str  # missing | not executable | fails
    error: str  # if it fails
    package: str  # the Debian package that has the path; "" for none
    hides: list[str]  # programs of its name that come later in PATH; absent in earlier releases


class ContainerStart(TypedDict, total=False):
    """A `ContainerRun`; empty while the Engine is down."""

    stage: str
    status: int
    error: str
    exit_code: int
    is_late: bool
    program: BrokenProgram | None


def _start_container(context: Context) -> ContainerStart:
    if not context.probes.is_root():
        raise PermissionError(1, "", "whether containers start")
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
    return BrokenProgram(
        name=name, path=path, state=state, error=error, package=package, hides=executables[1:]
    )


def _search_path(context: Context) -> list[str]:
    """Return the directories in containerd's PATH."""
    pid = context.unit(paths.CONTAINERD_UNIT).get("MainPID", "0")
    for variable in context.read_text(f"/proc/{pid}/environ").split("\0"):
        if variable.startswith("PATH="):
            return variable.removeprefix("PATH=").split(":")
    return DEFAULT_PATH.split(":")


def _find_package(context: Context, candidates: list[str]) -> tuple[str, str]:
    """Return the package that owns one of these paths, and that path; ("", "") if none does."""
    pattern = f"*/{PurePosixPath(candidates[0]).name}"
    with contextlib.suppress(HostError):
        listing = context.probes.run("dpkg-query", "--search", pattern, timeout_s=2.0)
        for package, path in re.findall(r"(?m)^([a-z0-9][\w.+:-]*): (/.*)$", listing):
            if path in candidates or f"/usr{path}" in candidates:
                return package, path
    return "", ""


CONTAINER_START = FactSource("try.container", _start_container, is_slow=True)


def _check_start(facts: Facts) -> Iterator[Finding]:
    start = facts.if_collected(CONTAINER_START, ContainerStart())
    if not start:
        for name, error in facts.if_collected(RUNTIME_PROBES, NO_RESULTS)["failed"].items():
            yield failure(cause=f"{NO_START}: containerd cannot run {name}: {error}")
        return
    if start["is_late"]:
        yield warning(
            cause=f"the Engine did not {start['stage']} a container within {START_TIMEOUT_S:g} s",
            look=(READ_LOGS,),
        )
        return
    if start["program"]:
        finding = _broken_program_finding(facts, start["program"])
    elif start["error"]:
        finding = _engine_error_finding(facts, start["error"], start["status"])
    elif start["exit_code"] == NO_SIGNAL:
        finding = _denied_signal_finding(facts)
    elif start["exit_code"]:
        finding = failure(
            cause=f"no program runs in a container here: a shell exits with {start['exit_code']}",
            evidence=("the Engine's default seccomp profile or ulimits may be too strict",),
            look=(f"cat {paths.DAEMON_JSON}", "dmesg | tail"),
            confidence="likely",
        )
    else:
        return
    error = innermost_error(start["error"])
    engine_error = () if error in finding.cause else (f"the Engine says: {error}",)
    yield replace(finding, evidence=(*finding.evidence, *engine_error), explains=CONSEQUENCES)


def _denied_signal_finding(facts: Facts) -> Finding:
    """Return the finding for a container that may not signal its child: seccomp, or AppArmor."""
    denied = partial(
        failure,
        cause="the processes in a container may not signal each other, so databases hang",
        is_public=True,
        keywords=str(paths.DAEMON_JSON),
    )
    profile = daemon_json_options(facts).get("seccomp-profile")
    if profile:
        return denied(
            evidence=(f"the Engine has the seccomp profile {profile}, which has to allow `kill`",),
            look=(shell_command("grep", "-nw", "kill", profile),),
            fix=(
                safe(shell_command("sudoedit", profile), comment="allow kill"),
                *RESTART_ENGINE,
            ),
            confidence="likely",
        )
    cluster = facts.known_object(SPEC).get("cluster", "")
    reboot = shell_command("nodeagent", "reboot", cluster, short_hostname(facts[HOST_NAME]))
    fix: Fixes = (restarts(reboot, place=LAPTOP, comment="to load Docker's new profile"),)
    installed = facts.known_object(PROGRAM).get("version", "")
    if version_numbers(installed) < version_numbers(SIGNALS_FIXED_IN):
        fix = (*upgrade_engine(facts, SIGNALS_FIXED_IN), *fix)
    return denied(
        evidence=(
            f"on Ubuntu 26.04, the AppArmor profile of Docker before {SIGNALS_FIXED_IN} denies it",
        ),
        fix=fix,
        look=("journalctl -k -g 'operation=.signal'",),
        confidence="likely",
    )


def _broken_program_finding(facts: Facts, program: BrokenProgram) -> Finding:
    name, path, package = program["name"], program["path"], program["package"]
    fix: Fixes = (
        (restarts(shell_command("apt-get", "install", "--reinstall", package)),) if package else ()
    )
    evidence = () if package else ("no package has it: restore it as it was installed",)
    problem = f"is {program['state']}"
    if program["state"] == "not executable":
        fix, evidence = (safe(shell_command("chmod", "+x", path)),), ()
    elif program["state"] == "fails":
        problem = f"cannot be run ({' '.join(program['error'].split()[:20])})"
        if program.get("hides") and path.startswith("/usr/local/") and not package:
            evidence = (f"no package has it, and it comes before {program['hides'][0]} in PATH",)
            fix = (move_away_command(facts, path),)
    return failure(
        cause=f"{NO_START}: {path or name} {problem}",
        evidence=evidence,
        fix=fix,
        keywords=f"{paths.CONTAINERD_UNIT} /usr/local/sbin/{name} /usr/sbin/{name}",
    )


def _engine_error_finding(facts: Facts, error: str, status: int) -> Finding:
    """Return the finding for an error of the Engine; a note if only this container is refused."""
    links = f"{running_info(facts).get('root')}/overlay2/l"
    if re.search(rf"{re.escape(links)}/\w+: no such file", error):
        return failure(
            cause=f"{NO_START}: the storage driver's directory {links} is missing",
            fix=(safe(shell_command("mkdir", "-p", "-m", "700", links)),),
        )
    if re.search(r"apparmor_parser.*(not found|no such file)", error):
        return failure(
            cause=f"{NO_START}: AppArmor is on, and apparmor_parser is missing",
            fix=(restarts("apt-get install --reinstall --yes apparmor"),),
        )
    # An authorization plugin, or an Engine that wants an image.
    is_refused = status in (403, 404) or "invalid reference format" in error
    if (is_refused or _PROBE_UNSUITABLE.search(error)) and not _FAULT_OF_NODE.search(error):
        return not_checked(
            cause="whether containers start is not known: the test container is refused"
        )
    return failure(
        cause=f"{NO_START}: {innermost_error(error)}",
        look=(READ_LOGS,),
        keywords=str(paths.DAEMON_JSON),
    )


CHECKS = (
    post_startup_check(
        "use.start", "use", "a test container starts and exits", _check_start, REQUIRES_ENGINE
    ),
)
