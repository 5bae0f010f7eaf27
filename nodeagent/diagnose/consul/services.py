"""Checks Consul's DNS, and the services that are registered for the node and its containers."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TypedDict

from nodeagent.agent.features.services.definitions import derive_services
from nodeagent.agent.steps import services
from nodeagent.core import paths, port_numbers
from nodeagent.diagnose.collect import Context, FactSource, parse_json_object
from nodeagent.diagnose.consul.agent import conflicting_ports, port_conflict_finding
from nodeagent.diagnose.consul.cluster import consul_has_leader
from nodeagent.diagnose.consul.facts import (
    REQUIRES_LEADER,
    evidence_lines,
    is_consul_down,
    quorum_facts,
)
from nodeagent.diagnose.engine.data_root import data_root
from nodeagent.diagnose.network.ports import LISTENERS
from nodeagent.diagnose.steps import step_findings, wake_agent_command
from nodeagent.machine.consul.responses import dns_endpoint
from nodeagent.machine.docker.containers import CONFIG_FILE, parse_container
from nodeagent.machine.model import CONTAINER_ID_PREFIX, SERVICE_ID_PREFIX
from nodeagent.machine.probes.protocol import PROBE_LABEL
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning

# -- DNS


def _read_dns(context: Context) -> dict[str, str]:
    """Query Consul's DNS for its servers; return `name`, `answer` and `place` (its ip:port)."""
    config = parse_json_object(context.read_text(paths.CONSUL_CONFIG))
    address, port = dns_endpoint(config)
    domain = context.spec.domain if context.spec else "consul"
    name = f"consul.service.{domain}."
    answer = context.probes.query_dns(address, port, name, "SRV")
    if answer in ("timeout", "SERVFAIL"):  # the server that a worker uses may just have failed
        answer = context.probes.query_dns(address, port, name, "SRV")
    return {"place": f"{address}:{port}", "name": name, "answer": answer}


CONSUL_DNS = FactSource("consul.dns", _read_dns)


def _check_dns(facts: Facts) -> Iterator[Finding]:
    """Find that Consul's DNS returns no servers, although there is a leader.

    Without a leader it cannot return any, and the checks of the quorum report that.
    """
    if port_numbers.CONSUL_DNS_PORT in conflicting_ports(facts):
        yield port_conflict_finding(facts, port_numbers.CONSUL_DNS_PORT)
    if is_consul_down(facts) or not consul_has_leader(facts):
        return
    dns = facts[CONSUL_DNS]
    answer = dns["answer"]
    if re.match(r"\d+ \d+ \d+ ", answer):  # an SRV record: priority, weight, port, target
        return
    says = f"says {answer}"
    if answer == "NXDOMAIN":
        says = "knows no servers: the anonymous token may not see them"
    elif not answer:
        says = "names no servers"
    port = dns["place"].rpartition(":")[2]
    yield failure(
        cause=f"Consul's DNS on {dns['place']} {says}",
        evidence=(f"SRV {dns['name']}: {answer or 'no records'}",),
        fix=(wake_agent_command(facts),),
        look=(f"ss -lnup 'sport = :{port}'",),
        explains=("eng.dns",),
    )


# -- Services of the node


def _check_services(facts: Facts) -> Iterator[Finding]:
    """Find services of this node that the agent has not registered, or that are critical."""
    yield from step_findings(facts, "services")
    leader_facts = quorum_facts(facts, "services")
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


# -- Services of containers

REGISTRATION_S = 10.0  # how long the agent may take to register a change


class ExpectedServices(TypedDict, total=False):
    """The services that the containers should have in Consul; empty if the spec turns them off."""

    services: dict[str, str]  # names by id
    complaints: list[str]  # about settings that the agent does not follow
    first_complaint: list[str]  # its effect and its reason; bundles of 0.7.0 lack it
    unchanged_s: float  # for how long no container has started or stopped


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
    # The Engine writes this file when a container joins or leaves a network. The containers'
    # directory is not used, because the probe container, which has no network, changes its time.
    endpoints = probes.stat(f"{root}/network/files/local-kv.db")
    change_times = [endpoints.mtime_s] if endpoints else []
    services: dict[str, str] = {}
    complaints: list[tuple[str, str]] = []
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
        "complaints": [": ".join(each) for each in complaints],
        "first_complaint": list(complaints[0]) if complaints else [],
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
        cause, reason = local.get("first_complaint") or (complaints[0], "")
        yield warning(
            cause=cause,
            evidence=evidence_lines(reason, *complaints[1:]),
            is_persistent=True,
        )
    leader_facts = quorum_facts(facts, "services")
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
    post_startup_check("consul.dns", "consul", "Consul's DNS knows its servers", _check_dns),
    post_startup_check(
        "consul.services",
        "consul",
        "Consul lists this node and its services",
        _check_services,
        REQUIRES_LEADER,
    ),
    post_startup_check(
        "consul.containers",
        "consul",
        "this node's containers are registered in Consul",
        _check_registrations,
        REQUIRES_LEADER,
    ),
)
