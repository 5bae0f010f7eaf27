"""Checks that Consul's certificate is valid, is renewed in time, and is accepted by its peers."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.core import paths
from nodeagent.core.quantities import DAY_S
from nodeagent.diagnose.agent.step_findings import wake_agent_command
from nodeagent.diagnose.common_facts import CLOCK, SPEC
from nodeagent.diagnose.consul.findings import (
    BROKEN_WITHOUT_CONSUL,
    consul_step_finding,
    evidence_lines,
    warning_if_leader,
)
from nodeagent.diagnose.consul.read_api import consul_agent, consul_self, is_consul_down
from nodeagent.diagnose.consul.read_files import CONSUL_FILES
from nodeagent.diagnose.consul.recent_log_messages import (
    IPV4_ADDRESS,
    RAFT_RETRY_S,
    log_evidence,
    recent_log_messages,
)
from nodeagent.shared.findings import Check, Facts, Finding, failure, warning


def _check_tls(facts: Facts) -> Iterator[Finding]:
    """Find a certificate that has expired, is from another CA, or is refused.

    Gossip uses a separate key, so members still see each other as alive while every RPC fails.
    """
    if not facts[SPEC].get("is_secured"):
        return
    file = paths.CONSUL_CERTIFICATE
    subject = f"Consul's certificate ({file.name})"
    fix = (wake_agent_command(facts),)
    certificate = facts[CONSUL_FILES]["certificate"]
    left_s = certificate["not_after"] - facts[CLOCK]["now"] if certificate else 0
    from_step = consul_step_finding(
        facts, "secrets", "certificate-invalid", paths.CONSUL_AUTHORITIES, file
    )
    if left_s < 0:
        yield failure(
            cause=f"{subject} expired {-left_s / DAY_S:.1f} days ago",
            evidence=evidence_lines(file),
            fix=fix,
            look=("date  # is the clock right?",),
            explains=BROKEN_WITHOUT_CONSUL,
        )
    elif from_step:
        files = f"{paths.CONSUL_AUTHORITIES}, {file}"  # a server's step does not name the latter
        yield replace(from_step, evidence=(*from_step.evidence, files))
    elif certificate and not certificate["has_key"]:
        yield failure(
            cause=f"{subject} has no key, or another certificate's",
            evidence=evidence_lines(file),
            fix=fix,
            explains=BROKEN_WITHOUT_CONSUL,
        )
    elif certificate:
        lifetime_s = certificate["not_after"] - certificate["not_before"]
        if left_s < 0.2 * lifetime_s:  # a server renews it halfway through its lifetime
            cause = f"{subject} expires in {left_s / DAY_S:.1f} days and is not renewed"
            yield warning(cause=cause, evidence=evidence_lines(file), fix=fix)
        yield from _check_tls_refusals(facts)


def _check_tls_refusals(facts: Facts) -> Iterator[Finding]:
    """Find log messages in which this node or another member refuses the other's certificate."""
    if is_consul_down(facts):
        return
    agent = consul_agent(facts)
    has_bootstrapped = agent.get("leader") or agent.get("peers")
    # Servers that have never had a leader try to reach each other for only a minute.
    recent_s = RAFT_RETRY_S if has_bootstrapped else DAY_S
    refusals = []
    for message in recent_log_messages(facts, r"x509: |tls: ", recent_s):
        names = ", ".join(_other_members_in(facts, message)[:3])
        if names:
            refusals.append((names, message))
    if not refusals:
        return
    # This node logs a reason when it refuses a certificate; others only say `bad certificate`.
    own_refusals = [refusal for refusal in refusals if "remote error" not in refusal[1]]
    names, message = (own_refusals or refusals)[-1]
    reason = re.split(r"x509: |tls: ", message)[-1]
    reason = re.split(r'["(:]', reason)[0].strip()
    cause = f"{names} refuses this node's certificate: {reason}"
    if own_refusals:
        cause = f"this node refuses the certificate of {names}: {reason}"
    finding = failure(
        cause=cause,
        evidence=evidence_lines(log_evidence(facts, message)),
        look=("date", f"openssl x509 -noout -dates -issuer -in {paths.CONSUL_CERTIFICATE}"),
        explains=BROKEN_WITHOUT_CONSUL,
    )
    yield warning_if_leader(facts, finding)


def _other_members_in(facts: Facts, message: str) -> list[str]:
    """Return the names of the other members that a message mentions, by address or by name."""
    mentioned = {*IPV4_ADDRESS.findall(message), *re.findall(r"server=([^\s:]+)", message)}
    names = []
    for member in consul_agent(facts).get("members") or ():
        is_own = member["address"] == consul_self(facts).get("address")
        if not is_own and mentioned & {member["address"], member["name"]}:
            names.append(member["name"])
    return names


CHECKS = (
    Check(
        "consul.tls", "consul", "Consul's certificate is valid, and its peers accept it", _check_tls
    ),
)
