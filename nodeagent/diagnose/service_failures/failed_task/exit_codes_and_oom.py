"""Explains a task whose program was started and has ended: by memory, a signal or an exit code."""

from __future__ import annotations

import math
import re
import shlex

from nodeagent.agent.features.service_failures.records import excerpt, printable
from nodeagent.core.quantities import MIB
from nodeagent.diagnose.limits.how_to_raise import RAISE_FACTOR
from nodeagent.diagnose.service_failures.failed_task.add_mount_details import mount_with
from nodeagent.diagnose.service_failures.failed_task.settings_and_remedies import (
    DIAGNOSE,
    TaskContext,
)
from nodeagent.diagnose.service_failures.failure_types import Explanation
from nodeagent.diagnose.service_failures.log_patterns import LogTrouble, trouble_in_log
from nodeagent.machine.swarm.services import Mount

MIN_PROPOSED_LIMIT_MIB = 64  # runc itself needs some while it starts the container
KILLED = 137

# moby daemon/cluster/executor/container/controller.go, and runc's process_linux.go.
_EXIT = re.compile(r"non-zero exit \((-?\d{1,10})\)")
_KILLED_AT_START = "container init was OOM-killed"

# By the shells' convention, 128 and the number of a signal (signal(7)).
_SIGNALS = {
    129: "was ended by SIGHUP",
    130: "was interrupted (SIGINT)",
    131: "was ended by SIGQUIT",
    132: "used an instruction that the processor lacks (SIGILL)",
    133: "crashed (SIGTRAP)",
    134: "aborted itself (SIGABRT)",
    135: "crashed (SIGBUS), as it does when /dev/shm or a disk is full",
    136: "crashed with an arithmetic error (SIGFPE)",
    139: "crashed with a segmentation fault (SIGSEGV)",
    141: "wrote to a closed pipe (SIGPIPE)",
    143: "was told to stop (SIGTERM) by something other than the Swarm",
    152: "exceeded its ulimit on processor time (SIGXCPU)",
    153: "exceeded its ulimit on the size of files (SIGXFSZ)",
    159: "made a system call that seccomp forbids (SIGSYS)",
}
# The shells' own.
_MEANINGS = {
    1: "the program's own general error",
    2: "by convention wrong arguments, or an error in a shell script",
    126: "a shell's code for a command that is not executable",
    127: "a shell's code for a command that was not found",
    255: "the program's own error, or the Engine's code for a container that it lost in a restart",
}
# Such trouble comes from outside the service, unless it has begun with an update.
_OUTSIDE_TROUBLE = (
    "log-name-unresolved",
    "log-connection-refused",
    "log-connection-timeout",
    "log-login-refused",
    "log-certificate",
    "log-no-space",
)
_NODE_TROUBLE = ("log-connection-timeout", "log-no-space", "log-limit-reached")


def explain_out_of_memory(task: TaskContext) -> Explanation | None:
    """Return whose memory has run out; None if the kernel has not killed the task for that."""
    if not task.report.is_oom_killed and _KILLED_AT_START not in task.error:
        return None
    limit_mib = _memory_limit_mib(task)
    if not limit_mib:
        return task.explanation(
            "node-out-of-memory",
            f"{task.node} has run out of memory, and its kernel has killed the program",
            "the service has no memory limit; limits and reservations keep a node from filling up",
            look=[DIAGNOSE, "docker stats --no-stream"],
        )
    proposed_mib = max(RAISE_FACTOR * limit_mib, MIN_PROPOSED_LIMIT_MIB)
    node_bytes = task.node_description.resources.memory_bytes
    remedy = task.rollback("Resources")
    advice = ""
    if remedy is None and proposed_mib * MIB < node_bytes:
        remedy = task.update("--limit-memory", f"{proposed_mib}M")
        advice = f"{proposed_mib} MiB is a first guess: only you know how much the program needs"
    return task.explanation(
        "out-of-memory",
        f"its program on {task.node} was killed: out of memory at its limit of {limit_mib} MiB",
        advice if remedy else "",
        remedy=remedy,
        look=["journalctl -k | grep -i 'out of memory' | tail -n 3"],
    )


def explain_exit(task: TaskContext) -> Explanation | None:
    """Return why the program has ended; None if it was never started."""
    if task.state == "complete":
        return _ended_without_error(task)
    exited = _EXIT.search(task.error)
    if exited is None:
        return None
    code = int(exited[1])
    if code == KILLED:
        return _killed(task)
    trouble = trouble_in_log(task.log_lines)
    if code in _SIGNALS:
        is_crash = code not in (129, 130, 143)
        return task.explanation(
            "signal",
            f"its program on {task.node} {_SIGNALS[code]}",
            f"exit code {code}",
            f"its log shows that {trouble.text}" if trouble else "",
            remedy=task.rollback() if is_crash else None,
            look=["journalctl -k | tail" if is_crash else _kill_events_command(task)],
        )
    if trouble is not None:
        return _explain_trouble(task, code, trouble)
    meaning = _MEANINGS.get(code, "the program's own, so its manual or its log has the meaning")
    return task.explanation(
        "exit-code",
        f"its program on {task.node} ends with exit code {code}",
        f"exit code {code} is {meaning}",
        task.quoted_error if task.error[exited.end() :] else "",
        remedy=task.rollback(),
        look=[_logs_command(task)],
    )


def _ended_without_error(task: TaskContext) -> Explanation:
    if task.report.is_bare_shell:
        return task.explanation(
            "exit-zero-shell",
            f"its program on {task.node} is a shell without input, so it ends with exit code 0",
            "give the service a command that stays; the fix only keeps the shell waiting",
            remedy=task.rollback("Command", "Args", "Image", "TTY") or task.update("--tty"),
        )
    program = excerpt(printable(task.report.program))
    trouble = trouble_in_log(task.log_lines)
    return task.explanation(
        "exit-zero",
        f"its program on {task.node} ends with exit code 0, but a service's program has to stay",
        f"the program is {program}" if program else "",
        f"its log shows that {trouble.text}" if trouble else "",
        "a daemon has to stay in the foreground; what is meant to run once needs the mode "
        "replicated-job, or the restart condition on-failure",
        remedy=task.rollback(),
        look=[_logs_command(task)],
    )


def _killed(task: TaskContext) -> Explanation:
    cause = f"its program on {task.node} was killed (SIGKILL, exit code {KILLED})"
    limit_mib = _memory_limit_mib(task)
    limit = f"its memory limit is {limit_mib} MiB" if limit_mib else "it has no memory limit"
    if task.report.has_container:
        reason = (
            "the Engine has seen no lack of memory: `docker kill`, a `docker stop` or a restart of "
            "the Engine that timed out, or a program such as systemd-oomd may have done it"
        )
    else:
        reason = f"most often it is out of memory, which only {task.node} can confirm"
    return task.explanation(
        "killed",
        cause,
        reason,
        limit,
        look=["journalctl -S -1d | grep -i oom | tail -n 3", _kill_events_command(task)],
    )


def _explain_trouble(task: TaskContext, code: int, trouble: LogTrouble) -> Explanation:
    evidence = [trouble.advice]
    look = [DIAGNOSE] if trouble.kind in _NODE_TROUBLE else []
    if trouble.kind == "log-name-unresolved" and not task.attachments:
        evidence.append("the service is in no network, so it finds no other service by name")
    if trouble.kind == "program-wrong-format":
        processor = task.node_description.platform.architecture or "?"
        evidence.append(printable(f"the node's processor is {processor}"))
        look.append(f"docker image inspect -f '{{{{.Architecture}}}}' {shlex.quote(task.image)}")
    if trouble.kind in ("log-permission-denied", "log-read-only", "log-file-missing"):
        mount = mount_with(task, trouble.subject)
        evidence.extend(_access_evidence(task, trouble, mount))
        if mount and mount.kind == "bind" and not task.report.sources:
            look.append(f"ls -ldn -- {shlex.quote(printable(mount.source))}")
    is_updating = task.service.update_state in ("updating", "paused")
    return task.explanation(
        trouble.kind,
        f"its program on {task.node} ends with exit code {code}, and its log shows that "
        f"{trouble.text}",
        *evidence,
        remedy=task.rollback() if is_updating or trouble.kind not in _OUTSIDE_TROUBLE else None,
        look=look or [_logs_command(task)],
    )


def _access_evidence(task: TaskContext, trouble: LogTrouble, mount: Mount) -> list[str]:
    """Return where a path in the container comes from, and as whom the program runs."""
    lines = []
    if mount:
        mode = "read-only " if mount.is_read_only else ""
        source = mount.source or "without a name"
        lines.append(f"{mount.target} is the {mode}{mount.kind} mount {source}")
    elif trouble.kind == "log-read-only" and task.template.is_read_only:
        lines.append("the service has a read-only root: mount a tmpfs or a volume at that path")
    if task.user and trouble.kind == "log-permission-denied":
        lines.append(
            f"it runs as user {task.user}: give the path to that user, or use its owner's id"
        )
    return [excerpt(printable(line)) for line in lines]


def _memory_limit_mib(task: TaskContext) -> int:
    return math.ceil(task.template.limits.memory_bytes / MIB)


def _logs_command(task: TaskContext) -> str:
    newest_ended = f"docker ps -q -n 1 -f status=exited -f {task.container_filter}"
    return f"{newest_ended} | xargs -r docker logs --tail 200"


def _kill_events_command(task: TaskContext) -> str:
    return f"docker events --since 1h --until 0s -f event=kill -f {task.container_filter}"
