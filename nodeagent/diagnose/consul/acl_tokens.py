"""Checks that Consul knows this node's ACL tokens, and that they allow what it needs."""

from __future__ import annotations

import re
from collections.abc import Iterator

from nodeagent.agent.steps.members import NEW_TOKEN_COMMAND
from nodeagent.core import paths
from nodeagent.diagnose.agent.step_findings import find_step, wake_agent_command
from nodeagent.diagnose.common_facts import CLOCK, SPEC
from nodeagent.diagnose.consul.findings import (
    BROKEN_WITHOUT_CONSUL,
    consul_step_finding,
    evidence_lines,
    restart_consul_command,
)
from nodeagent.diagnose.consul.read_api import CONSUL_QUORUM, consul_agent, request_error
from nodeagent.diagnose.consul.read_files import CONSUL_FILES
from nodeagent.diagnose.consul.recent_log_messages import CONSUL_LOG, RECENT_S, recent_log_messages
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning

# How long a new token takes to work: the servers have to register it, and Consul caches their
# refusal for 30 s (acl.token_ttl).
TOKEN_ACTIVATION_S = 40.0

# Patterns for Consul's log.
_NO_SERVER_ERROR = r"No cluster leader|No known Consul servers|rpc error getting client"


def _check_acl(facts: Facts) -> Iterator[Finding]:
    """Find tokens that are missing or unknown, so that Consul refuses requests or lists nothing."""
    if not facts[SPEC].get("is_secured"):
        return
    from_step = consul_step_finding(facts, "secrets", paths.CONSUL_TOKENS)
    refusal = from_step or _token_refusal_finding(facts)
    if refusal:
        yield refusal
        return
    # Workers whose tokens Consul has lost: see agent/steps/members.py.
    orphaned_workers = find_step(facts, "members").get("notice")
    if orphaned_workers:
        cause = orphaned_workers.partition("; ")[0]
        yield warning(
            cause=cause,
            evidence=(orphaned_workers,),
            fix=(f"{NEW_TOKEN_COMMAND}  # on each of those workers",),
        )
    # Ignore ACL errors from before the current token, and from times without a reachable server.
    entries = (facts.known(CONSUL_LOG) or {}).get("entries", ())
    unanswered = [entry["at"] for entry in entries if re.search(_NO_SERVER_ERROR, entry["text"])]
    keys_written_at = facts[CONSUL_FILES].get("keys_since", 0.0)
    known_since = max([keys_written_at, *unanswered]) + TOKEN_ACTIVATION_S
    token_usable_s = facts[CLOCK]["now"] - known_since
    pattern = "(Node|Service|Check|Coord).* blocked by ACLs"
    blocked = recent_log_messages(facts, pattern, min(token_usable_s, RECENT_S))
    if consul_agent(facts).get("leader") and blocked:
        cause = "the token that Consul itself uses here may not register this node"
        yield warning(cause=cause, evidence=(blocked[-1],), fix=(wake_agent_command(facts),))


def _token_refusal_finding(facts: Facts) -> Finding | None:
    """Return a failure if Consul refuses the recovery token or the node's: `403 ACL not found`."""
    leader_facts = facts.known(CONSUL_QUORUM) or {}
    token_refusal = leader_facts.get("token", "")
    recovery_refusal = request_error(facts, "self")
    fix = wake_agent_command(facts)
    if "ACL support disabled" in token_refusal:
        cause = "Consul runs without ACLs, but the spec has security on"
        fix = restart_consul_command(facts)
    elif recovery_refusal.startswith("4"):
        cause = f"Consul refuses this node's recovery token: {recovery_refusal}"
        fix = restart_consul_command(facts)
    elif token_refusal.startswith("4") and facts[SPEC].get("role") == "worker":
        cause = f"Consul does not know this node's token, or has lost all its data: {token_refusal}"
        # A worker without that file requests a new token.
        fix = f"mv {paths.NODE_TOKEN} {paths.NODE_TOKEN}.old && {fix}"
    elif token_refusal.startswith("4"):
        cause = f"Consul does not know this node's token: {token_refusal}"
    elif consul_agent(facts).get("members") == []:
        cause = "Consul shows this node no members at all: its token allows nothing"
    else:
        return None
    files = f"{paths.CONSUL_TOKENS}; Consul read {paths.CONSUL_KEYS} at its start"
    return failure(
        cause=cause,
        evidence=evidence_lines(files, recovery_refusal, token_refusal),
        fix=(fix,),
        explains=BROKEN_WITHOUT_CONSUL,
    )


CHECKS = (
    post_startup_check(
        "consul.acl", "consul", "Consul knows this node's tokens", _check_acl, ("consul.http",)
    ),
)
