"""Checks that Consul has the services of the containers that run on this node, and no others."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.diagnose.agent.step_findings import wake_agent_command
from nodeagent.diagnose.consul.cluster_checks import REQUIRES_LEADER
from nodeagent.diagnose.consul.cluster_facts import CONSUL_QUORUM
from nodeagent.diagnose.consul.helpers import evidence_lines, shorten_cause
from nodeagent.diagnose.consul.registration_facts import EXPECTED_SERVICES
from nodeagent.machine.model import CONTAINER_ID_PREFIX
from nodeagent.shared.findings import Facts, Finding, post_startup_check, warning

REGISTRATION_S = 10.0  # how long the agent may take to register a change


def _check_registrations(facts: Facts) -> Iterator[Finding]:
    """Find container services that are missing in Consul, or stale, and settings that are ignored.

    Clients cannot find a missing service, and get a dead port for a stale one.
    """
    local = facts.known(EXPECTED_SERVICES) or {}
    complaints = local.get("complaints")
    if complaints:  # otherwise the owner would search in vain for the service or its check
        cause, _, reason = complaints[0].partition(": ")
        yield warning(
            cause=shorten_cause(cause),
            evidence=evidence_lines(reason, *complaints[1:]),
            is_persistent=True,
        )
    leader_facts = facts.known(CONSUL_QUORUM) or {}
    registered = leader_facts.get("containers")
    if registered is None or not local or local["unchanged_s"] < REGISTRATION_S:
        return
    services = local["services"]
    missing = [id_ for id_ in services if id_ not in registered]
    gone = [id_ for id_ in registered if id_ not in services]
    fix = (wake_agent_command(facts),)
    look = ("journalctl -u nodeagent --grep register",)
    if missing:
        name = missing[0].removeprefix(CONTAINER_ID_PREFIX)
        cause = f"Consul does not have {services[missing[0]]}, which container {name} offers"
        yield warning(
            cause=shorten_cause(cause),
            evidence=(f"GET /v1/agent/services: no {missing[0]}",),
            fix=fix,
            look=look,
        )
    if gone:
        name = gone[0].removeprefix(CONTAINER_ID_PREFIX)
        cause = f"Consul sends clients to container {name}, which does not run"
        yield warning(
            cause=shorten_cause(cause),
            evidence=(f"GET /v1/agent/services: {gone[0]}",),
            fix=fix,
            look=look,
        )


CHECKS = (
    post_startup_check(
        "consul.containers",
        "consul",
        "Consul has the containers that run here",
        _check_registrations,
        REQUIRES_LEADER,
    ),
)
