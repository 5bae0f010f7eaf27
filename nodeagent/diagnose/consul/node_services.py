"""Checks that Consul has the services which the agent registers for this node, and they pass."""

from __future__ import annotations

import re
from collections.abc import Iterator

from nodeagent.agent.steps import services
from nodeagent.core import paths, port_numbers
from nodeagent.diagnose.agent.step_findings import step_findings, wake_agent_command
from nodeagent.diagnose.consul.findings import REQUIRES_LEADER
from nodeagent.diagnose.consul.read_api import CONSUL_QUORUM
from nodeagent.diagnose.network.ports_taken_or_exposed import LISTENERS
from nodeagent.machine.model import SERVICE_ID_PREFIX
from nodeagent.shared.findings import Facts, Finding, post_startup_check, warning


def _check_services(facts: Facts) -> Iterator[Finding]:
    """Find services of this node that the agent has not registered, or that are critical."""
    yield from step_findings(facts, "services")
    leader_facts = facts.known(CONSUL_QUORUM) or {}
    for id_, state in leader_facts.get("services", {}).items():
        if state["status"] != "critical" or not state["output"]:  # or it has not run yet
            continue
        output = state["output"]
        name = id_.removeprefix(SERVICE_ID_PREFIX)
        has_expired = "TTL expired" in output
        if has_expired:
            reason = "the agent has not renewed its check in time"
        elif name in services.TTL_CHECKED_SERVICES:
            continue  # the output is the agent's own status, which ag.status reports
        elif _is_port_open_again(facts, output):
            continue
        else:
            reason = output
        cause = f"{name} of this node is critical in Consul: {reason}".rstrip(".")
        is_of_engine = f":{port_numbers.SWARM_MANAGER_PORT}: " in output
        # If the Engine is not starting but down, unit.docker reports that.
        is_starting = is_of_engine and not facts.is_active(paths.ENGINE_UNIT)
        yield warning(
            cause=cause,
            evidence=(output,),
            fix=(wake_agent_command(facts),) if has_expired else (),
            look=("nodeagent status",),
            is_transient=is_starting,
        )


def _is_port_open_again(facts: Facts, output: str) -> bool:
    """Whether a program listens by now on the port that a health check could not reach.

    Consul runs the check every 10 s, and keeps the last result until then.
    """
    ports = re.findall(r"dial tcp \S+:(\d+): connect: connection refused", output)
    listeners = facts.known(LISTENERS) or ()
    return any(str(listener["port"]) in ports for listener in listeners)


CHECKS = (
    post_startup_check(
        "consul.services",
        "consul",
        "Consul lists this node and its services",
        _check_services,
        REQUIRES_LEADER,
    ),
)
