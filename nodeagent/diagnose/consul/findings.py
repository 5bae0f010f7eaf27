"""What the findings about Consul share: which checks they require and explain, and fixes.

A wrong file is only a warning while Consul runs, because Consul reads most files only at its start.
Another node's fault is only a warning as long as there is a leader.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from nodeagent.agent.steps.consul_config import CONTAINER, SYSTEM_DOCKER_COMMAND
from nodeagent.core import paths
from nodeagent.diagnose.agent.step_findings import find_step, step_finding
from nodeagent.diagnose.common_facts import SPEC
from nodeagent.diagnose.consul.read_api import CONSUL_AGENT, CONSUL_QUORUM, consul_agent
from nodeagent.diagnose.consul.recent_log_messages import exit_reason, log_evidence
from nodeagent.shared.findings import Facts, Finding
from nodeagent.shared.reason_codes import ReasonCode

# The checks that fail on a node without Consul, or without a leader.
BROKEN_WITHOUT_CONSUL = ("consul.*", "eng.clusterstore", "eng.dns", "ag.status")
# The checks that another member's fault explains while this node works.
BROKEN_BY_OTHER_MEMBER = ("consul.members", "consul.autopilot")

# A recovery removes the missing servers for good.
RECOVER_COMMAND = "nodeagent recover  # if they are gone for good; it shows what it would do"


# What a check requires: that Consul answers, that it accepts our token, that it has a leader.
REQUIRES_HTTP = ("consul.http",)
REQUIRES_TOKEN = (*REQUIRES_HTTP, "consul.acl")
REQUIRES_LEADER = (*REQUIRES_TOKEN, "consul.bootstrap", "consul.quorum")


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
