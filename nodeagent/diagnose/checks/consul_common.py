"""What the checks about Consul share: how they read its log, and how they word what they find.

checks/consul.py judges Consul on this node, checks/consul_cluster.py its cluster. Both blame Consul's own
words where there are any. Those count only while they are new: a log keeps errors that are long
over, and what is not over is logged again within RECENT_S.
"""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.reason_codes import ReasonCode
from nodeagent.diagnose.facts.consul import CONSUL_LOG, CONSUL_STATUS
from nodeagent.diagnose.facts.consul_cluster import CONSUL_AGENT, CONSUL_LED, ConsulAgent, OwnConsul
from nodeagent.diagnose.facts.preconditions import CLOCK, SPEC
from nodeagent.diagnose.facts.units import Process
from nodeagent.diagnose.findings import Confidence, Facts, Finding, Severity
from nodeagent.diagnose.step_findings import find_step, step_finding
from nodeagent.machine import consul_log
from nodeagent.steps.consul.consul_config import CONTAINER, SYSTEM_DOCKER

RECENT_S = 90.0  # joins, probes, calls and exchanges of state are all repeated sooner
ELECTION_S = 15.0  # which an election takes at most, also on a busy machine
RETRIED_S = 20.0  # within which raft tries each other server again
MAX_CAUSE = 140  # characters
MAX_REASON = 200

# What fails on a node without Consul, or without a leader.
CONSEQUENCES = ("consul.*", "eng.clusterstore", "eng.dns", "ag.status")
# What a warning about Consul explains: no more than it breaks itself.
SLIGHT_CONSEQUENCES = ("consul.members", "consul.autopilot")

Evidence = str | Path
Fix = str | tuple[str, ...]  # one command or several

# To recover gives up servers for good.
RECOVER = "nodeagent recover  # if they are gone for good; it shows what it would do"

ADDRESS = re.compile(r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?![\d.])")
_END = rf"^==> |Error starting agent|^\* (?!Failed to join)|{consul_log.CRASH}"


# -- what Consul says


def agent_of(facts: Facts) -> ConsulAgent:
    """What Consul on this node answers; {} where it has nothing to say.

    Raises NotKnownError where it could not be asked.
    """
    return facts[CONSUL_AGENT] or {}


def own_of(facts: Facts) -> OwnConsul:
    """What Consul says of itself: its name, address, datacenter and raft; {} if it says nothing.

    Raises NotKnownError where it could not be asked.
    """
    return agent_of(facts).get("self") or {}


def is_down(facts: Facts) -> bool:
    agent = facts.known(CONSUL_AGENT) or {}
    return agent.get("http") != "ok"


def recent_messages(facts: Facts, pattern: str, recent_s: float = RECENT_S) -> list[str]:
    """Return what Consul has just logged that matches, oldest first.

    What it said before its last start is over, unless that failed and is tried again and again.
    Where it does not run, the end of its log counts as now.
    """
    log = facts.known(CONSUL_LOG) or {}
    end = log.get("last", 0)
    if log.get("is_up"):
        clock = facts.known(CLOCK)
        end = clock["now"] if clock else 0
        status = facts.known(CONSUL_STATUS) or {}
        is_retried = is_down(facts) and status.get("restarts")
        if not is_retried:
            recent_s = min(recent_s, status.get("age_s", recent_s))
    recent = [entry["text"] for entry in log.get("entries", ()) if entry["at"] >= end - recent_s]
    return [message for message in recent if re.search(pattern, message)]


def is_restarted(facts: Facts) -> bool:
    """Whether Consul's unit has only just been started, or told to stop."""
    return agent_of(facts).get("unit_age_s", ELECTION_S) < ELECTION_S


def is_electing(facts: Facts) -> bool:
    """Whether an election has only begun: Consul was just started, or just missed its leader."""
    status = facts.known(CONSUL_STATUS) or {}
    if status.get("age_s", ELECTION_S) < ELECTION_S or is_restarted(facts):
        return True
    return bool(recent_messages(facts, "(?i)heartbeat timeout reached", ELECTION_S))


def refusal_of(facts: Facts, question: str) -> str:
    """Why Consul did not answer one of the questions of `consul.agent`, such as `self`; or ""."""
    return agent_of(facts).get("errors", {}).get(question, "")


def reason_of_end(facts: Facts) -> str:
    """In Consul's own words, why it did not start; "" if it runs or has not said."""
    if not is_down(facts):
        return ""
    messages = recent_messages(facts, _END)
    if not messages:
        return ""
    reason = messages[-1]
    for message in messages:
        if "occurred:" not in message:  # after `1 error occurred:` comes a line with the error
            reason = message
    reason = re.sub(r"^==> |^\* |^agent: Error starting agent: error=", "", reason)
    return reason.strip('" .')[:MAX_REASON]


def log_line(facts: Facts, message: str) -> str:
    """A message of Consul's log as evidence, with the place where it stands; "" for none."""
    if not message:
        return ""
    log = facts.known(CONSUL_LOG) or {}
    path = log.get("path") or f"journal of {paths.CONSUL_UNIT}"
    return f"{path}: {message[:240]}"


# -- findings


def blame(
    cause: str,
    *evidence: Evidence,
    fix: Fix = (),
    severity: Severity = "fail",
    explains: tuple[str, ...] = CONSEQUENCES,
    confidence: Confidence = "proved",
    may_pass: bool = False,
) -> Finding:
    """A finding that explains all of Consul's, or, if this node works, what is as harmless.

    Evidence that is "" is left out.
    """
    commands = (fix,) if isinstance(fix, str) else fix
    if severity == "warn" and explains:
        explains = SLIGHT_CONSEQUENCES
    if len(cause) > MAX_CAUSE:
        cause = f"{cause[: MAX_CAUSE - 1].rstrip()}…"
    return Finding(
        cause=cause,
        evidence=tuple(str(line) for line in evidence if line),
        fix=commands,
        severity=severity,
        confidence=confidence,
        explains=explains,
        may_pass=may_pass,
    )


def remark(cause: str, *evidence: Evidence, fix: Fix = ()) -> Finding:
    """A finding that breaks nothing, and explains nothing else."""
    return blame(cause, *evidence, fix=fix, severity="warn", explains=())


def blame_step(facts: Facts, name: str, *about: ReasonCode | Path) -> Finding | None:
    """What a step says of Consul's files: the cause if Consul does not work, else a warning."""
    agent = facts.known(CONSUL_AGENT) or {}
    led = facts.known(CONSUL_LED) or {}
    is_refused = agent.get("errors", {}).get("self", "").startswith("4")
    is_broken = not agent.get("leader") or is_refused or led.get("token", "").startswith("4")
    explains = CONSEQUENCES if is_broken else ()
    finding = step_finding(facts, name, about, explains, is_broken=is_broken)
    reason = reason_of_end(facts)
    if finding is None or not reason:
        return finding
    fix = finding.fix
    if find_step(facts, name)["state"] == "due":  # its next start by itself may be far off
        fix = (*fix, restart_consul(facts))
    return replace(finding, evidence=(*finding.evidence, log_line(facts, reason)), fix=fix)


def severity_of_other_node(facts: Facts) -> Severity:
    """How bad another node's trouble is: this one works as long as there is a leader."""
    return "warn" if agent_of(facts).get("leader") else "fail"


def ports_taken(facts: Facts) -> list[int]:
    """Return the ports that Consul needs and another program has, in order."""
    ports: set[int] = set()
    for message in messages_of_taken_ports(facts):
        numbers = re.findall(rf":(\d+): bind: {consul_log.ADDRESS_IN_USE}", message)
        ports.update(map(int, numbers))
    return sorted(ports)


def blame_port_holder(facts: Facts, port: int) -> Finding:
    """A finding for one of `ports_taken`, with the program that has it."""
    status = facts.known(CONSUL_STATUS) or {}
    holders = status.get("holders") or {}
    holder = holders.get(str(port))
    program = program_of(holder, "another program")
    last_message = messages_of_taken_ports(facts)[-1]
    return blame(
        f"port {port}, which Consul needs, is taken by {program}",
        log_line(facts, last_message),
        fix=(f"ss -lnp 'sport = :{port}'", restart_consul(facts)),
    )


def messages_of_taken_ports(facts: Facts) -> list[str]:
    """What Consul has said of ports that others have; [] if it runs well by now."""
    status = facts.known(CONSUL_STATUS) or {}
    is_running = status.get("status") in ("running", None)
    has_restarted = bool(status.get("restarts"))
    if is_running and not has_restarted and not is_down(facts):
        return []
    return recent_messages(facts, consul_log.ADDRESS_IN_USE)


def program_of(listener: Process | None, unknown: str) -> str:
    """Name the program that listens on a port; `unknown` where only root may see it."""
    if not listener:
        return unknown
    return f"{listener['program']} (process {listener['pid']})"


# -- commands that mend


def restart_consul(facts: Facts) -> str:
    spec = facts.known(SPEC) or {}
    if spec.get("runtime") == "container":
        return f"{SYSTEM_DOCKER} restart {CONTAINER}"
    return f"systemctl restart {paths.CONSUL_UNIT}"


def replace_database(facts: Facts) -> str:
    """Return what shows how Consul gets a new database: from other servers, if there are any."""
    spec = facts.known(SPEC) or {}
    verb = "nodeagent recover" if spec.get("servers") == 1 else "nodeagent recover --rejoin"
    return f"{verb}  # shows what it would do"
