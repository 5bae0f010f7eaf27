"""Checks that Consul has the services of the containers that run on this node, and no others."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.agent.features.services.definitions import derive_services
from nodeagent.diagnose.agent.step_findings import wake_agent_command
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.consul.findings import REQUIRES_LEADER, evidence_lines
from nodeagent.diagnose.consul.read_api import CONSUL_QUORUM
from nodeagent.diagnose.engine.find_data_root import data_root
from nodeagent.machine.docker.containers import CONFIG_FILE, parse_container
from nodeagent.machine.model import CONTAINER_ID_PREFIX
from nodeagent.machine.probes.protocol import PROBE_LABEL
from nodeagent.shared.findings import Facts, Finding, post_startup_check, warning

REGISTRATION_S = 10.0  # how long the agent may take to register a change


class ExpectedServices(TypedDict, total=False):
    """The services that the containers should have in Consul; empty if the spec turns them off."""

    services: dict[str, str]  # names by id
    complaints: list[str]  # about settings that the agent does not follow
    unchanged_s: float  # for how long no container has come or gone


def _expected_services(context: Context) -> ExpectedServices:
    """Return the services to expect, and for how long the containers have been unchanged.

    The agent learns of a change at the same moment as this source, and needs a little time to
    register it.
    """
    if context.spec is None or context.spec.services == "off":
        return {}
    probes = context.probes
    now = probes.clock()["now"]
    root = data_root(context)
    # The Engine writes this file when a container joins or leaves a network. The one that
    # `diagnose` starts has none, but it does change the time of the containers' directory.
    endpoints = probes.stat(f"{root}/network/files/local-kv.db")
    change_times = [endpoints.mtime_s] if endpoints else []
    services: dict[str, str] = {}
    complaints: list[str] = []
    for path in probes.glob(f"{root}/containers/*/{CONFIG_FILE}"):
        text = context.read_text(path)
        file = probes.stat(path)
        if file is None or PROBE_LABEL in text:
            continue
        change_times.append(file.mtime_s)
        try:
            container = parse_container(text)
        except (ValueError, KeyError, TypeError, AttributeError):  # the Engine's problem
            continue
        if container and container.id in context.read_text(f"/proc/{container.pid}/cgroup"):
            offer = derive_services(container, context.spec.address)
            services |= {service.id: service.name for service in offer.services}
            complaints += offer.warnings
    return {
        "services": services,
        "complaints": complaints,
        "unchanged_s": now - max(change_times, default=0.0),
    }


EXPECTED_SERVICES = FactSource("containers", _expected_services)


def _check_registrations(facts: Facts) -> Iterator[Finding]:
    """Find container services that are missing in Consul, or stale, and settings that are ignored.

    Clients cannot find a missing service, and get a dead port for a stale one.
    """
    local = facts.known(EXPECTED_SERVICES) or {}
    complaints = local.get("complaints")
    if complaints:  # otherwise the owner would search in vain for the service or its check
        cause, _, reason = complaints[0].partition(": ")
        yield warning(
            cause=cause,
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
            cause=cause,
            evidence=(f"GET /v1/agent/services: no {missing[0]}",),
            fix=fix,
            look=look,
        )
    if gone:
        name = gone[0].removeprefix(CONTAINER_ID_PREFIX)
        cause = f"Consul sends clients to container {name}, which does not run"
        yield warning(
            cause=cause,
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
