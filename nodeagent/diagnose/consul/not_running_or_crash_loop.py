"""Checks that Consul runs, and does not keep exiting."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.agent.steps.consul_config import SYSTEM_DOCKER_COMMAND
from nodeagent.core import paths
from nodeagent.diagnose.agent.step_findings import wake_agent_command
from nodeagent.diagnose.consul.findings import (
    BROKEN_WITHOUT_CONSUL,
    evidence_lines,
    restart_consul_command,
)
from nodeagent.diagnose.consul.ports_taken import port_conflict_messages
from nodeagent.diagnose.consul.read_container_or_unit import CONSUL_STATUS, ConsulStatus
from nodeagent.diagnose.consul.recent_log_messages import exit_reason, log_evidence
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning

# Consul is in a crash loop after this many restarts in a row, if it has been up for less than this.
CRASH_LOOP_RESTARTS = 3
CRASH_LOOP_UPTIME_S = 60


def _check_running(facts: Facts) -> Iterator[Finding]:
    """Find that Consul does not run, for a reason that no earlier check knows."""
    status = facts[CONSUL_STATUS]
    if port_conflict_messages(facts):
        return  # consul.bind, consul.http or consul.dns reports that
    if status.get("engine"):
        yield failure(
            cause=f"the System Engine, in which Consul runs, does not answer: {status['engine']}",
            evidence=evidence_lines(paths.SYSTEM_ENGINE_SOCKET),
            fix=(f"systemctl restart {paths.SYSTEM_ENGINE_UNIT}",),
            explains=("consul.http",),
        )
        return
    reason = exit_reason(facts)
    if status["status"] == "running" and not reason:
        yield from _check_crash_loop(status)
        return
    kind = status["kind"]
    cause, fix = _why_not_running(facts, status, reason)
    restarts = f"{kind} consul: {status['status']}, restarted {status.get('restarts', 0)} times"
    unnamed_file = paths.CONSUL_CERTIFICATE if "cert/key pair" in reason else ""
    yield failure(
        cause=cause,
        evidence=evidence_lines(restarts, log_evidence(facts, reason), unnamed_file),
        fix=(fix,),
        explains=BROKEN_WITHOUT_CONSUL,
    )


def _check_crash_loop(status: ConsulStatus) -> Iterator[Finding]:
    """Find a Consul that runs at the moment, but keeps exiting."""
    restarts = status.get("restarts", 0)
    uptime_s = status.get("age_s", CRASH_LOOP_UPTIME_S)
    if restarts >= CRASH_LOOP_RESTARTS and uptime_s < CRASH_LOOP_UPTIME_S:
        cause = f"Consul has exited {restarts} times, last {uptime_s} s ago"
        yield warning(cause=cause, look=(f"{SYSTEM_DOCKER_COMMAND} logs --tail 50 consul",))


def _why_not_running(facts: Facts, status: ConsulStatus, reason: str) -> tuple[str, str]:
    """Return why Consul does not run, and the command that starts it."""
    state = status["status"]
    kind = status["kind"]
    restart = restart_consul_command(facts)
    if state == "absent":
        return f"there is no Consul {kind} on this node", wake_agent_command(facts)
    if state == "paused":
        return "Consul's container is paused", f"{SYSTEM_DOCKER_COMMAND} unpause consul"
    if state == "lost":
        return "Consul has ended, and the System Engine has not noticed", restart
    start = f"{SYSTEM_DOCKER_COMMAND} start consul" if kind == "container" else restart
    if reason:
        return f"Consul does not start: {reason}", start
    if status.get("is_oom"):
        return f"Consul's {kind} is {state}: killed for memory", start
    error = status.get("error") or f"exit status {status.get('exit_code', 0)}"
    return f"Consul's {kind} is {state}: {error}", start


CHECKS = (post_startup_check("consul.container", "consul", "Consul runs", _check_running),)
