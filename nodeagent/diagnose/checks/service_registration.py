"""Whether Consul has the containers that run on this node, and no others."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from nodeagent.diagnose.checks.consul_cluster import LED
from nodeagent.diagnose.checks.consul_common import remark
from nodeagent.diagnose.facts.consul_cluster import CONSUL_LED
from nodeagent.diagnose.facts.service_registration import OFFERS
from nodeagent.diagnose.findings import Facts, Finding, settling
from nodeagent.diagnose.step_findings import wake_agent
from nodeagent.machine.model import CONTAINER_ID_PREFIX

SETTLED_S = 10.0  # after a change the agent may still be at work


def _services(facts: Facts) -> Iterator[Finding]:
    """A client finds nobody under a name that is missing, and a dead port under one too many."""
    here = facts.known(OFFERS) or {}
    complaints = here.get("complaints")
    if complaints:  # whose owner looks for a service, or its check, and finds none
        cause, _, reason = complaints[0].partition(": ")
        yield replace(remark(cause, reason, *complaints[1:]), lasts=True)
    led = facts.known(CONSUL_LED) or {}
    registered = led.get("containers")
    if registered is None or not here or here["unchanged_s"] < SETTLED_S:
        return
    services = here["services"]
    missing = [id_ for id_ in services if id_ not in registered]
    gone = [id_ for id_ in registered if id_ not in services]
    fix = (wake_agent(facts), "journalctl -u nodeagent --grep register")
    if missing:
        name = missing[0].removeprefix(CONTAINER_ID_PREFIX)
        cause = f"Consul does not have {services[missing[0]]}, which container {name} offers"
        yield remark(cause, f"GET /v1/agent/services: no {missing[0]}", fix=fix)
    if gone:
        name = gone[0].removeprefix(CONTAINER_ID_PREFIX)
        cause = f"Consul sends clients to container {name}, which does not run"
        yield remark(cause, f"GET /v1/agent/services: {gone[0]}", fix=fix)


CHECKS = (
    settling(
        "consul.containers", "consul", "Consul has the containers that run here", _services, LED
    ),
)
