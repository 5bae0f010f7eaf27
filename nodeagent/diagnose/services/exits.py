"""Explains a task whose program was started and has ended.

The cause is found in its exit code, its health check or its log. If the log shows that another
service cannot be reached, the state of that service is added.
"""

from __future__ import annotations

import math
import re
from dataclasses import replace

from nodeagent.agent.features.service_failures.records import excerpt, printable
from nodeagent.core.control_characters import shell_command
from nodeagent.core.quantities import MIB
from nodeagent.diagnose.engine.facts import innermost_error
from nodeagent.diagnose.limits.limits import RAISE_FACTOR
from nodeagent.diagnose.services.failures import Explanation
from nodeagent.diagnose.services.logs import MAX_LINE_LENGTH, MAX_LINES, LogTrouble, trouble_in_log
from nodeagent.diagnose.services.mounts import mount_with
from nodeagent.diagnose.services.names import PeerResolver, names_of
from nodeagent.diagnose.services.task_context import DIAGNOSE, TaskContext
from nodeagent.machine.swarm.services import Mount

# -- Memory, signals and exit codes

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
# The shells' conventions for the other exit codes.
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
UNRESOLVED = "log-name-unresolved"
_NOT_CONNECTED = ("log-connection-refused", "log-connection-timeout")
_NODE_TROUBLE = ("log-connection-timeout", "log-no-space", "log-limit-reached")


def explain_out_of_memory(task: TaskContext) -> Explanation | None:
    """Explain a task that the OOM killer has ended; None for any other task."""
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
            "give the service a command that keeps running",
            remedy=task.rollback("Command", "Args", "Image", "TTY"),
        )
    program = excerpt(printable(task.report.program))
    trouble = trouble_in_log(task.log_lines)
    return task.explanation(
        "exit-zero",
        f"its program on {task.node} ends with exit code 0, but it has to keep running",
        f"the program is {program}" if program else "",
        f"its log shows that {trouble.text}" if trouble else "",
        "a daemon has to stay in the foreground; what is meant to run once needs the mode "
        "replicated-job, or the restart condition on-failure and no port or health check",
        remedy=task.rollback(),
        look=[_logs_command(task)],
    )


def _killed(task: TaskContext) -> Explanation:
    cause = f"its program on {task.node} was killed (SIGKILL, exit code {KILLED})"
    limit_mib = _memory_limit_mib(task)
    limit = f"its memory limit is {limit_mib} MiB" if limit_mib else "it has no memory limit"
    reason = f"{task.node} has not reported whether it ran out of memory"
    if task.report.has_container:
        reason = "the Engine has not recorded that it ran out of memory"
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
        evidence.append(printable(f"the node's architecture is {processor}"))
        look.append(
            shell_command("docker", "image", "inspect", "-f", "{{.Architecture}}", task.image)
        )
    if trouble.kind in ("log-permission-denied", "log-read-only", "log-file-missing"):
        mount = mount_with(task, trouble.subject)
        evidence.extend(_access_evidence(task, trouble, mount))
        if mount and mount.kind == "bind" and not task.report.sources:
            look.append(shell_command("ls", "-ldn", "--", mount.source))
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
    newest_ended = shell_command(
        "docker", "ps", "-q", "-n", "1", "-f", "status=exited", "-f", task.container_filter
    )
    return f"{newest_ended} | xargs -r docker logs --tail 200"


def _kill_events_command(task: TaskContext) -> str:
    return shell_command(
        "docker",
        "events",
        "--since",
        "1h",
        "--until",
        "0s",
        "-f",
        "event=kill",
        "-f",
        task.container_filter,
    )


# -- Health checks
#
# The wordings are those of moby daemon/health.go, of runc, and of the shells, curl and wget.

# A task counts as running at its first good check, so a long start period delays nothing.
LONG_START_PERIOD_S = 300
MAX_OUTPUT_IN_CAUSE = 100

_SETTINGS = ("Healthcheck", "Image")
_PROGRAM_MISSING = re.compile(
    r"""exec: "([^\s"]+).*(?:not found|no such file)"""
    r"|([\w./+-]+): (?:command )?not found|sh: (?:line )?(?:\d+: )?([\w./+-]+): No such file"
)
_COMMAND_IN_ONE_WORD = re.compile(r'exec: "[^\s"]+ [^"]*".*(not found|no such file)')
_NOT_READY = re.compile(
    r"(?i)refused|(failed to|n.t|not) connect|starting|loading|not ready|no response|\b503\b"
)


def explain_health(task: TaskContext) -> Explanation | None:
    """Return why the health check fails; None if it is not what has ended the task."""
    # A program that ends with 0 when it is stopped leaves its task without any error.
    has_ended_quietly = task.report.is_unhealthy and not task.error
    # If the check passes while the container is being stopped, the Swarm fails to publish it.
    is_late = task.report.has_passed_health_check and "activate service binding" in task.error
    if "unhealthy container" not in task.error and not has_ended_quietly and not is_late:
        return None
    trouble = trouble_in_log(task.log_lines)
    # The message is that of the last state that the task has reached (swarmkit agent/exec).
    was_never_healthy = task.message == "starting" or has_ended_quietly
    is_waiting = was_never_healthy and not task.report.has_passed_health_check
    is_check_broken = _PROGRAM_MISSING.search(task.report.health_output)
    if trouble and trouble.kind == UNRESOLVED and is_waiting and not is_check_broken:
        return _waits_for_name(task, trouble)
    if not task.report.health_exit_code:
        return _without_output(task)
    output = excerpt(printable(task.report.health_output))
    if "exec failed" in output:
        output = innermost_error(output)
    result = f"the check's exit code is {task.report.health_exit_code}, "
    result += f"and its output: {output}" if output else "and it prints nothing"
    if _COMMAND_IN_ONE_WORD.search(output):
        return task.explanation(
            "health-command-in-one-word",
            f"its health check fails on {task.node}, because its whole command line is taken for "
            "the name of a program",
            result,
            "after CMD, each word of the command is an item of its own; CMD-SHELL takes a line",
            remedy=task.rollback(*_SETTINGS),
        )
    missing = _PROGRAM_MISSING.search(output)
    if missing:
        return task.explanation(
            "health-program-missing",
            f"its health check fails on {task.node}, because the image has no "
            f"{missing[1] or missing[2] or missing[3]}",
            result,
            f"such a check never passes: use a program that {task.image} has, or do without it",
            remedy=task.rollback(*_SETTINGS) or task.update("--no-healthcheck"),
        )
    if "exceeded timeout" in output:
        return _timed_out(task, result)
    may_be_starting = not output or _NOT_READY.search(output) or task.report.has_passed_health_check
    if was_never_healthy and may_be_starting:
        return _not_ready(task, output, result)
    summary = excerpt(output, MAX_OUTPUT_IN_CAUSE) or f"exit code {task.report.health_exit_code}"
    return task.explanation(
        "health-check-failed",
        f"its health check fails on {task.node}, so the Swarm stops it: {summary}",
        result,
        _log_evidence(task),
        remedy=task.rollback(),
    )


def _waits_for_name(task: TaskContext, trouble: LogTrouble) -> Explanation:
    output = excerpt(printable(task.report.health_output))
    return task.explanation(
        "health-name-unresolved",
        f"its health check on {task.node} never passes, and its log shows that {trouble.text}",
        f"the check's output: {output}" if output else "",
        _sockets_evidence(task),
        "a service's name resolves only while one of its tasks is healthy: services that wait for "
        "each other, or for themselves, need a health check that passes without the others",
        remedy=task.rollback(*_SETTINGS, "Networks"),
    )


def _timed_out(task: TaskContext, result: str) -> Explanation:
    """A longer timeout is not offered: if the check hangs, the fault would only show later."""
    return task.explanation(
        "health-timeout",
        f"its health check on {task.node} takes longer than its timeout, so the Swarm stops it",
        result,
        "run the check by hand to see how long it takes; if it ends, raise the timeout above that",
        _log_evidence(task),
        remedy=task.rollback(*_SETTINGS),
    )


def _not_ready(task: TaskContext, output: str, result: str) -> Explanation:
    """A longer start period is offered only if a late check has shown that it helps."""
    start_period_s = task.report.health_start_period_s
    remedy = task.rollback(*_SETTINGS)
    if task.report.has_passed_health_check:
        if remedy is None and start_period_s < LONG_START_PERIOD_S:
            remedy = task.update("--health-start-period", f"{LONG_START_PERIOD_S}s")
        return task.explanation(
            "health-start-period",
            f"its health check on {task.node} passes too late: a start period of "
            f"{start_period_s} s is too short",
            result,
            remedy=remedy,
        )
    if mismatch := _address_mismatch(task, output):
        cause = f"its health check on {task.node} asks {task.report.health_address}, but {mismatch}"
        advice = "change the address in the health check, or the one on which the program listens"
        return task.explanation("health-not-ready", cause, result, advice, remedy=remedy)
    summary = excerpt(output, MAX_OUTPUT_IN_CAUSE) or f"exit code {task.report.health_exit_code}"
    return task.explanation(
        "health-not-ready",
        f"its health check on {task.node} does not pass before the Swarm stops it: {summary}",
        result,
        _sockets_evidence(task),
        f"its start period is {start_period_s} s; raise it only if the log shows a slow start",
        _log_evidence(task),
        remedy=remedy,
    )


def _address_mismatch(task: TaskContext, output: str) -> str:
    """Describe the program's sockets if none is on the health check's address; otherwise ""."""
    host, _, port = task.report.health_address.rpartition(":")
    listeners = task.report.listeners
    if not port or not listeners or (output and not re.search("(?i)refused|connect", output)):
        return ""
    sockets = f"the program listens on {', '.join(listeners)}"
    addresses = {each.rpartition(":")[0] for each in listeners if each.endswith(f":{port}")}
    if "[::]" in addresses or host in addresses:
        return ""
    if addresses.isdisjoint(("0.0.0.0", "127.0.0.1", "[::1]")):
        return sockets
    # Clients name the address when they have tried IPv4.
    is_ipv6 = host == "[::1]" or (host == "localhost" and "127.0.0.1" not in output)
    if is_ipv6 and "[::1]" not in addresses:
        return f"{sockets}, and not on IPv6's ::1: ask 127.0.0.1:{port}"
    return "" if "0.0.0.0" in addresses else sockets


def _sockets_evidence(task: TaskContext) -> str:
    if task.report.listeners is None:
        return f"{task.node} has not seen the sockets of a task whose check fails"
    listeners = ", ".join(task.report.listeners) or "no TCP port"
    return f"while the check fails, the program listens on {listeners}"


def _without_output(task: TaskContext) -> Explanation:
    containers = shell_command("docker", "ps", "-aq", "-f", task.container_filter)
    return task.explanation(
        "health-check-failed",
        f"its health check fails on {task.node}, so the Swarm stops it",
        f"only {task.node} has the check's output, as long as it has the container",
        _log_evidence(task),
        remedy=task.rollback(),
        look=[f"{containers} | xargs -r docker inspect -f '{{{{json .State.Health}}}}'"],
    )


def _log_evidence(task: TaskContext) -> str:
    trouble = trouble_in_log(task.log_lines)
    return f"the program's log shows that {trouble.text}" if trouble else ""


# -- Unreachable peers


def with_peer_details(task: TaskContext, found: Explanation) -> Explanation:
    """Return the explanation with the state of the service that the program has tried to reach."""
    trouble = trouble_in_log(task.log_lines)
    if trouble is None or trouble.kind not in (UNRESOLVED, *_NOT_CONNECTED):
        return found
    if found.kind not in (trouble.kind, "health-name-unresolved") or not task.services:
        return found
    network_ids = {network.network_id for network in task.service.networks}
    resolver = PeerResolver(services=task.services, network_ids=network_ids, own=task.service)
    host = trouble.subject.partition(":")[0].removeprefix("tasks.").lower()
    host = host or _known_name_in_log(task)
    if not host:
        return found
    is_short_name = trouble.kind == UNRESOLVED and "." not in host
    return _with_lookup(found, resolver, host) if is_short_name or resolver.find(host) else found


def _with_lookup(found: Explanation, resolver: PeerResolver, host: str) -> Explanation:
    outcome, peer, similar_name = resolver.look_up(host)
    if peer is None:
        return _with_reason(found, "no service has that name")
    if similar_name:
        return _with_reason(found, f"no service has that name, and the nearest is {similar_name}")
    subject = f"the service {peer.name}"
    if host != peer.name.lower():
        subject = f"{host} is {subject}, which"
    if outcome == "no-shared-network":
        return _with_reason(found, f"{subject} has no network in common with {resolver.own.name}")
    if outcome == "resolves":
        line = f"{subject} shares a network with it, and has a running task now"
        peer_name = peer.name if found.kind in _NOT_CONNECTED else ""
        return replace(found, evidence=(printable(line), *found.evidence), peer=peer_name)
    if peer.id == resolver.own.id:
        return _with_reason(found, "its own name resolves only once one of its tasks is healthy")
    if outcome == "scaled-to-zero" and not peer.is_global:
        return _with_reason(found, f"{subject} is scaled to 0")
    found = _with_reason(found, f"{subject} shares a network with it, but has no healthy task")
    return replace(found, waits_for=peer.name)


def _with_reason(found: Explanation, reason: str) -> Explanation:
    return replace(found, cause=f"{found.cause}: {printable(reason)}")


def _known_name_in_log(task: TaskContext) -> str:
    """Return another service's name from the line that shows the trouble; "" if it has none."""
    names = set().union(*map(names_of, task.services)) - names_of(task.service)
    line = next(each for each in reversed(task.log_lines[-MAX_LINES:]) if trouble_in_log([each]))
    words: list[str] = re.findall(r"[\w-]+", line[:MAX_LINE_LENGTH].lower())
    return next((word for word in words if word in names), "")
