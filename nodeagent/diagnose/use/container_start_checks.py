"""Checks that a container has started and ended on this node, and says why if it has not."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.core import error_texts, paths
from nodeagent.diagnose.engine.docker_info import running_info
from nodeagent.diagnose.engine.error_text import innermost_error
from nodeagent.diagnose.engine.findings import REQUIRES_ENGINE, Commands
from nodeagent.diagnose.use.active_probes import NO_RESULTS, ProbeResults
from nodeagent.diagnose.use.container_start_facts import (
    CONTAINER_START,
    START_TIMEOUT_S,
    BrokenProgram,
    ContainerStart,
)
from nodeagent.shared.findings import (
    Fact,
    Facts,
    Finding,
    failure,
    note,
    post_startup_check,
    warning,
)

NO_START = "no container starts on this node"
READ_LOGS = f"journalctl -b -u {paths.ENGINE_UNIT} -u {paths.CONTAINERD_UNIT} -n 30"
CONSEQUENCES = ("use.containers", "use.tasks", "use.ports", "eng.containers")


# The first that matches counts. The texts are those of errno(3), of moby's daemon/start.go,
# daemon/apparmor_default.go, daemon/logger/factory.go and daemon/runtime_unix.go, and of runc's
# libcontainer.
START_FAULTS = {
    r"logging driver|log driver|logging plugin": failure(
        cause="the Engine's default log driver does not work",
        look=(f"grep -A5 '\"log-' {paths.DAEMON_JSON}",),
    ),
    r"apparmor": failure(
        cause="its AppArmor profile cannot be loaded or applied", look=("aa-status",)
    ),
    r"seccomp": failure(
        cause="its seccomp profile cannot be applied",
        look=("docker info --format '{{.SecurityOptions}}'",),
    ),
    f"{error_texts.NO_KEYS}|session key|keyring": failure(
        cause="the kernel's quota of keys is used up",
        look=("cat /proc/key-users /proc/sys/kernel/keys/root_maxkeys",),
    ),
    error_texts.DISK_FULL: failure(
        cause="a disk is full, or a limit on mounts, namespaces or cgroups is reached",
        look=("df -h --output=target,pcent,ipcent",),
    ),
    (
        f"{error_texts.NO_OPEN_FILES}|{error_texts.NO_PROCESSES}|{error_texts.NO_MEMORY}"
        "|temporarily unavailable"
    ): failure(
        cause="a limit on open files, processes or memory is reached",
        look=(f"systemctl status {paths.ENGINE_UNIT} {paths.CONTAINERD_UNIT}",),
    ),
    r"cgroup|\.slice|\.scope": failure(
        cause="its cgroup cannot be set up", look=("findmnt -t cgroup,cgroup2",)
    ),
    r"unknown or invalid runtime": failure(
        cause="the Engine does not know its default runtime",
        look=(f"grep -A5 runtime {paths.DAEMON_JSON}",),
    ),
    r"overlay|snapshot|btrfs|zfs|/vfs/|layerdb": failure(
        cause="the storage driver cannot set up its file system",
        look=("dmesg --level=err,warn | tail",),
    ),
    error_texts.READ_ONLY: failure(cause="a file system is read-only", look=("findmnt -O ro",)),
    r"containerd\.sock|code = Unavailable": failure(
        cause="the Engine does not reach containerd",
        look=(f"systemctl status {paths.CONTAINERD_UNIT}",),
    ),
}
# A bundle of 0.2.0 has the results of running the shim and the runtime.
RUNTIME_PROBES: Fact[ProbeResults] = Fact("try.runtime")
# What runc says if the probe's own program or mounts are at fault (libcontainer/rootfs_linux.go).
_PROBE_UNSUITABLE = re.compile(r'"/bin/true": |mounting \\?"/(usr|bin|lib|lib64)\\?" to rootfs')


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
        finding = _broken_program_finding(start["program"])
    elif start["error"]:
        finding = _engine_error_finding(facts, start["error"], start["status"])
    elif start["exit_code"]:
        finding = failure(
            cause=f"no program runs in a container here: `true` exits with {start['exit_code']}",
            evidence=("the Engine's default seccomp profile or ulimits may be too strict",),
            look=(f"cat {paths.DAEMON_JSON}", "dmesg | tail"),
            confidence="likely",
        )
    else:
        return
    error = innermost_error(start["error"])
    engine_error = (f"the Engine says: {error}",) if error else ()
    yield replace(finding, evidence=(*finding.evidence, *engine_error), explains=CONSEQUENCES)


def _broken_program_finding(program: BrokenProgram) -> Finding:
    name, path, package = program["name"], program["path"], program["package"]
    fix: Commands = (f"apt-get install --reinstall {shlex.quote(package)}",) if package else ()
    evidence = () if package else ("no package has it: restore it as it was installed",)
    problem = f"is {program['state']}"
    if program["state"] == "not executable":
        fix, evidence = (f"chmod +x {shlex.quote(path)}",), ()
    elif program["state"] == "fails":
        problem = f"cannot be run ({' '.join(program['error'].split()[:20])})"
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
            fix=(f"mkdir -p -m 700 {shlex.quote(links)}",),
        )
    if re.search(r"apparmor_parser.*(not found|no such file)", error):
        return failure(
            cause=f"{NO_START}: AppArmor is on, and apparmor_parser is missing",
            fix=("apt-get install --reinstall --yes apparmor",),
        )
    for pattern, known in START_FAULTS.items():
        if re.search(pattern, error, re.IGNORECASE):
            return replace(
                known,
                cause=f"{NO_START}: {known.cause}",
                confidence="likely",
                keywords=str(paths.DAEMON_JSON),
            )
    # An authorization plugin, or an Engine that wants an image.
    is_refused = status in (403, 404) or "invalid reference format" in error
    if is_refused or _PROBE_UNSUITABLE.search(error):
        return note(cause="whether containers start is not known: the test container is refused")
    return failure(cause=f"{NO_START}: {innermost_error(error)}", look=(READ_LOGS,))


CHECKS = (
    post_startup_check(
        "use.start", "use", "a container starts and ends", _check_start, REQUIRES_ENGINE
    ),
)
