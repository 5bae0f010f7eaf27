"""Finds services whose ingress ports the Engine has not published on this node.

If one of a service's ports is taken, the Engine publishes none of them, and only logs that. It
tries again when one of the service's tasks starts, but not when the port becomes free (moby
daemon/libnetwork/service_linux.go, `programService`).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.json_text import nested_object
from nodeagent.core.quantities import version_numbers
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.data_root import container_title, running_containers
from nodeagent.diagnose.engine.facts import query_engine_if_up
from nodeagent.diagnose.use.listeners import INGRESS_PORT
from nodeagent.machine.swarm.services import BINDS_INGRESS_PORTS_SINCE
from nodeagent.shared.findings import Facts, Finding, failure, join_first
from nodeagent.shared.fixes import A_SERVER, restarts

ENGINE_PROGRAMS = ("docker-proxy", "dockerd")  # which of them listens depends on userland-proxy
IPVS = "/proc/net/ip_vs"  # the Engine loads it; without it, there is no ingress at all
PUBLISHING_S = 1.0  # a new service is listed a moment before its ports are bound


class UnpublishedService(TypedDict):
    service: str
    ports: list[int]
    holders: list[str]  # `nginx has port 80/tcp`, for each of these ports that is taken


def _find_unpublished(context: Context) -> list[UnpublishedService]:
    engine = query_engine_if_up(context, "/version")
    if engine is None or version_numbers(engine["Version"]) < BINDS_INGRESS_PORTS_SINCE:
        return []
    if not context.exists(IPVS):
        return []
    first = {each["service"] for each in _unpublished_now(context)}
    if not first:
        return []
    context.probes.wait(PUBLISHING_S)
    return [each for each in _unpublished_now(context) if each["service"] in first]


def _unpublished_now(context: Context) -> Iterator[UnpublishedService]:
    """Yield the services for which the Engine listens on none of their ingress ports."""
    ports_by_service = _ingress_ports(context)
    if not ports_by_service:
        return
    holders = _port_holders(context)
    bound = {port for (port, _), holder in holders.items() if holder in ENGINE_PROGRAMS}
    for service, ports in sorted(ports_by_service.items()):
        if bound.isdisjoint(ports):
            taken = [key for key in sorted(holders) if key[0] in ports]
            sentences = [f"{holders[port, kind]} has port {port}/{kind}" for port, kind in taken]
            yield UnpublishedService(service=service, ports=sorted(ports), holders=sentences)


def _ingress_ports(context: Context) -> dict[str, set[int]]:
    """Return the ports of each service that has a task. Workers do not know their protocols."""
    ports_by_service = {}
    for network in query_engine_if_up(context, "/networks", driver=["overlay"]) or ():
        if not network.get("Ingress"):
            continue
        details = query_engine_if_up(context, f"/networks/{network['Id']}?verbose=true")
        for name, service in nested_object(details or {}, "Services").items():
            if found := INGRESS_PORT.findall(" ".join(service.get("Ports") or ())):
                ports_by_service[name] = {int(published) for _, published in found}
    return ports_by_service


def _port_holders(context: Context) -> dict[tuple[int, str], str]:
    """Return the container or else the program that has each port, by number and protocol."""
    holders = {}
    for listener in context.probes.listeners():
        holders[listener["port"], listener["protocol"]] = listener["program"] or "the kernel"
    for container in running_containers(context):
        for published in container["ports"]:
            port, _, protocol = published.rpartition(":")[2].partition("/")
            if port.isdecimal():
                holders[int(port), protocol] = container_title(container)
    return holders


UNPUBLISHED = FactSource("engine.ingress", _find_unpublished, is_slow=True)


def unpublished_findings(facts: Facts) -> Iterator[Finding]:
    """Yield a failure for each service whose ingress ports are closed on this node."""
    for each in facts.if_collected(UNPUBLISHED, []):
        service, holders = each["service"], each["holders"]
        ports = join_first([str(port) for port in each["ports"]], 3)
        cause = f"the ports of service {service} ({ports}) are not published on this node"
        publish_again = shell_command("docker", "service", "update", "--force", service)
        advice = "free that port first: the Engine publishes all of a service's ports, or none"
        yield failure(
            cause=f"{cause}: {holders[0]}" if holders else cause,
            evidence=(*holders[1:], advice) if holders else ("one of them may have been taken",),
            fix=(restarts(publish_again, place=A_SERVER, updates_service=True),),
            look=(f"journalctl -b -u {paths.ENGINE_UNIT} -g 'Failed to publish' -n 3",),
            service=service,
        )
