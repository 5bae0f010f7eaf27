"""Helpers that the checks of Consul share: for its state, its log, and common findings.

consul.py checks Consul on this node, and cluster_checks.py its cluster. Both quote Consul's own
error messages where there are any. Only recent ones count: a log keeps errors that are long over,
while an error that persists is logged again within RECENT_S.
"""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.steps.consul.consul_config import CONTAINER, SYSTEM_DOCKER_COMMAND
from nodeagent.core import paths
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.agent.step_findings import find_step, step_finding
from nodeagent.diagnose.common_facts import CLOCK, SPEC
from nodeagent.diagnose.consul.cluster_facts import (
    CONSUL_AGENT,
    CONSUL_QUORUM,
    ConsulAgentFacts,
    ConsulSelfFacts,
)
from nodeagent.diagnose.consul.facts import CONSUL_LOG, CONSUL_STATUS
from nodeagent.diagnose.units.facts import ProcessFacts
from nodeagent.machine.consul import log as consul_log
from nodeagent.shared.findings import Facts, Finding, failure
from nodeagent.shared.reason_codes import ReasonCode

RECENT_S = 90.0  # Consul repeats joins, probes, RPCs and state syncs more often than this
ELECTION_S = 15.0  # the longest that an election takes, even on a busy machine
RAFT_RETRY_S = 20.0  # Raft retries each other server within this time
MAX_CONSUL_CAUSE_LENGTH = 140  # characters
MAX_EXIT_REASON_LENGTH = 200

# The checks that fail on a node without Consul, or without a leader.
BROKEN_WITHOUT_CONSUL = ("consul.*", "eng.clusterstore", "eng.dns", "ag.status")
# The checks that another member's fault explains while this node works.
BROKEN_BY_OTHER_MEMBER = ("consul.members", "consul.autopilot")

# A recovery removes the missing servers for good.
RECOVER_COMMAND = "nodeagent recover  # if they are gone for good; it shows what it would do"

IPV4_ADDRESS = re.compile(r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?![\d.])")
_EXIT_MESSAGE = rf"^==> |Error starting agent|^\* (?!Failed to join)|{consul_log.CRASH_PATTERN}"


# -- Consul's state and log


def consul_agent(facts: Facts) -> ConsulAgentFacts:
    """Return what the local Consul agent answers; {} if nothing.

    Raises NotKnownError if it could not be queried.
    """
    return facts[CONSUL_AGENT] or {}


def consul_self(facts: Facts) -> ConsulSelfFacts:
    """Return the local Consul's name, address, datacenter and Raft state; {} if it gave none.

    Raises NotKnownError if it could not be queried.
    """
    return consul_agent(facts).get("self") or {}


def is_consul_down(facts: Facts) -> bool:
    """Whether the local Consul does not answer on its HTTP port."""
    agent = facts.known(CONSUL_AGENT) or {}
    return agent.get("http") != "ok"


def recent_log_messages(facts: Facts, pattern: str, recent_s: float = RECENT_S) -> list[str]:
    """Return Consul's recent log messages that match a pattern, oldest first.

    Messages from before its last start are left out, unless it is in a restart loop. If Consul does
    not run, their age is counted from the end of its log.
    """
    log = facts.known(CONSUL_LOG) or {}
    end = log.get("last", 0)
    if log.get("is_up"):
        clock = facts.known(CLOCK)
        end = clock["now"] if clock else 0
        status = facts.known(CONSUL_STATUS) or {}
        is_retried = is_consul_down(facts) and status.get("restarts")
        if not is_retried:
            recent_s = min(recent_s, status.get("age_s", recent_s))
    recent = [entry["text"] for entry in log.get("entries", ()) if entry["at"] >= end - recent_s]
    return [message for message in recent if re.search(pattern, message)]


def was_just_restarted(facts: Facts) -> bool:
    """Whether Consul's unit has only just been started, or is being stopped."""
    return consul_agent(facts).get("unit_age_s", ELECTION_S) < ELECTION_S


def is_electing(facts: Facts) -> bool:
    """Whether an election has only begun: Consul was just started, or just missed its leader."""
    status = facts.known(CONSUL_STATUS) or {}
    if status.get("age_s", ELECTION_S) < ELECTION_S or was_just_restarted(facts):
        return True
    return bool(recent_log_messages(facts, "(?i)heartbeat timeout reached", ELECTION_S))


def request_error(facts: Facts, request: str) -> str:
    """Return the error of one request of the source `consul.agent`, such as `self`; or ""."""
    return consul_agent(facts).get("errors", {}).get(request, "")


def exit_reason(facts: Facts) -> str:
    """Return Consul's own message on why it did not start; "" if it runs or has logged none."""
    if not is_consul_down(facts):
        return ""
    messages = recent_log_messages(facts, _EXIT_MESSAGE)
    if not messages:
        return ""
    reason = messages[-1]
    for message in messages:
        if "occurred:" not in message:  # after `1 error occurred:` comes a line with the error
            reason = message
    reason = re.sub(r"^==> |^\* |^agent: Error starting agent: error=", "", reason)
    return shorten(reason.strip('" .'), MAX_EXIT_REASON_LENGTH)


def log_evidence(facts: Facts, message: str) -> str:
    """Return a message of Consul's log as evidence, with the log's location; "" for no message."""
    if not message:
        return ""
    log = facts.known(CONSUL_LOG) or {}
    path = log.get("path") or f"journal of {paths.CONSUL_UNIT}"
    return f"{path}: {shorten(message, 240)}"


# -- findings


def shorten_cause(cause: str) -> str:
    """Cut a cause to MAX_CONSUL_CAUSE_LENGTH: it may quote Consul's log, or list members."""
    return shorten(cause, MAX_CONSUL_CAUSE_LENGTH)


def evidence_lines(*items: str | Path) -> tuple[str, ...]:
    """Return texts and paths as a finding's evidence, without the empty ones."""
    return tuple(str(item) for item in items if item)


def consul_step_finding(facts: Facts, name: str, *step_filter: ReasonCode | Path) -> Finding | None:
    """Return a step's finding on Consul's files: a failure if Consul is broken, else a warning."""
    agent = facts.known(CONSUL_AGENT) or {}
    leader_facts = facts.known(CONSUL_QUORUM) or {}
    is_refused = agent.get("errors", {}).get("self", "").startswith("4")
    is_broken = (
        not agent.get("leader") or is_refused or leader_facts.get("token", "").startswith("4")
    )
    explains = BROKEN_WITHOUT_CONSUL if is_broken else ()
    finding = step_finding(facts, name, step_filter, explains, is_broken=is_broken)
    reason = exit_reason(facts)
    if finding is None or not reason:
        return finding
    fix = finding.fix
    if find_step(facts, name)["state"] == "due":  # the automatic restart may be a long way off
        fix = (*fix, restart_consul_command(facts))
    return replace(finding, evidence=(*finding.evidence, log_evidence(facts, reason)), fix=fix)


def warning_if_leader(facts: Facts, finding: Finding) -> Finding:
    """Turn a failure that another member causes into a warning if the cluster has a leader.

    This node then works, so the finding explains only the checks of the other members.
    """
    if not consul_agent(facts).get("leader"):
        return finding
    return replace(finding, severity="warn", explains=BROKEN_BY_OTHER_MEMBER)


def conflicting_ports(facts: Facts) -> list[int]:
    """Return the ports that Consul needs and another program holds, in ascending order."""
    ports: set[int] = set()
    for message in port_conflict_messages(facts):
        numbers = re.findall(rf":(\d+): bind: {consul_log.ADDRESS_IN_USE}", message)
        ports.update(map(int, numbers))
    return sorted(ports)


def port_conflict_finding(facts: Facts, port: int) -> Finding:
    """Return the failure for one of the `conflicting_ports`, naming the program that holds it."""
    status = facts.known(CONSUL_STATUS) or {}
    holders = status.get("holders") or {}
    holder = holders.get(str(port))
    program = describe_process(holder, "another program")
    last_message = port_conflict_messages(facts)[-1]
    return failure(
        cause=shorten_cause(f"port {port}, which Consul needs, is taken by {program}"),
        evidence=evidence_lines(log_evidence(facts, last_message)),
        fix=(f"{restart_consul_command(facts)}  # once that program has freed the port",),
        look=(show_listener_command(holder, port),),
        explains=BROKEN_WITHOUT_CONSUL,
    )


def port_conflict_messages(facts: Facts) -> list[str]:
    """Return Consul's log messages about ports that are in use; [] if it is healthy by now."""
    status = facts.known(CONSUL_STATUS) or {}
    is_running = status.get("status") in ("running", None)
    has_restarted = bool(status.get("restarts"))
    if is_running and not has_restarted and not is_consul_down(facts):
        return []
    return recent_log_messages(facts, consul_log.ADDRESS_IN_USE)


def describe_process(listener: ProcessFacts | None, default: str) -> str:
    """Return `nginx (process 12)` for a port's listener; `default` if only root may see it."""
    if not listener:
        return default
    return f"{listener['program']} (process {listener['pid']})"


# -- commands


def show_listener_command(listener: ProcessFacts | None, port: int) -> str:
    """Return the command that shows a listener's unit and command line, or else its process."""
    if not listener:
        return f"ss -lnp 'sport = :{port}'"
    return f"systemctl status {int(listener['pid'])}"


def restart_consul_command(facts: Facts) -> str:
    spec = facts.known(SPEC) or {}
    if spec.get("runtime") == "container":
        return f"{SYSTEM_DOCKER_COMMAND} restart {CONTAINER}"
    return f"systemctl restart {paths.CONSUL_UNIT}"


def replace_database_command(facts: Facts) -> str:
    """Return the command that shows how Consul gets a new database: from other servers, if any."""
    spec = facts.known(SPEC) or {}
    verb = "nodeagent recover" if spec.get("servers") == 1 else "nodeagent recover --rejoin"
    return f"{verb}  # shows what it would do"
