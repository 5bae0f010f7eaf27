"""Checks that published ports still answer, and that containers still reach other machines."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial

from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.baseline.baseline import (
    IF_INTENDED,
    NO_RESULTS,
    ProbeResults,
    connection_errors,
    failed_probes,
    find_baseline,
    run_due_probes,
)
from nodeagent.diagnose.collect import CLOCK, Context, FactSource
from nodeagent.diagnose.engine.data_root import container_title, running_containers
from nodeagent.diagnose.engine.facts import REQUIRES_ENGINE
from nodeagent.diagnose.network import rules
from nodeagent.diagnose.network.address import read_own_address
from nodeagent.diagnose.use.containers import CONTAINERS
from nodeagent.diagnose.use.ingress import unpublished_findings
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning

JUST_STARTED_S = 20.0  # its program may not listen yet


def _own_address(context: Context) -> str:
    address, _ = read_own_address(context)  # other checks say why there is none
    return address or "127.0.0.1"


def _probe_published_ports(context: Context) -> ProbeResults:
    """Connect to each TCP port that a container publishes, from this machine."""
    endpoints = {}
    for container in running_containers(context):
        for published in container["ports"]:
            address, port, protocol = re.split("[:/]", published)
            if protocol == "tcp":
                name = f"port {port} of {container_title(container)}"
                endpoints[name] = (address or _own_address(context), int(port))
    return run_due_probes(context, endpoints, partial(connection_errors, context, endpoints))


def _probe_from_outside(context: Context) -> ProbeResults:
    """Probe published ports as another machine would, and the containers' route to that machine."""
    titles: dict[str, str] = {}
    for container in running_containers(context):
        titles |= {
            re.split("[:/]", port)[1]: container_title(container) for port in container["ports"]
        }
    if not context.comparison.runs_all_probes and not context.cached(find_baseline).passed_probes:
        return NO_RESULTS
    address = _own_address(context)
    routes = rules.routes_to_probe(context, address, titles)

    def run_all(due: list[str]) -> dict[str, str]:
        return rules.probe_routes(context, address, {name: routes[name] for name in due})

    return run_due_probes(context, routes, run_all)


PORTS = FactSource("try.ports", _probe_published_ports, is_slow=True)
FROM_OUTSIDE = FactSource("try.outside", _probe_from_outside, is_slow=True)


def _check_ports(facts: Facts) -> Iterator[Finding]:
    """Report published ports that no longer answer, from this machine or from outside."""
    yield from unpublished_findings(facts)
    now = facts[CLOCK]["now"]
    running = {container_title(each): each for each in facts.if_collected(CONTAINERS, [])}
    failed = failed_probes(facts, PORTS)
    for name, error in failed.items():
        container = running.get(name.partition(" of ")[2])
        if container is not None:
            is_young = now - container["began_at"] < JUST_STARTED_S
            yield failure(
                cause=f"{name} does not answer any more: {error}",
                evidence=(IF_INTENDED,),
                look=(shell_command("docker", "logs", "--tail", "20", container["name"]),),
                service=container["service"],
                is_transient=is_young or container["health"] == "starting",
                keywords=container["name"],
            )
    for name, error in failed_probes(facts, FROM_OUTSIDE).items():
        if name.partition(",")[0] not in failed:
            make_finding = failure if name.startswith("port") else warning
            yield make_finding(
                cause=f"{name.replace(',', '')} is closed now",
                evidence=(error, IF_INTENDED),
                service=name.partition(",")[0].partition(" of service ")[2],
            )


CHECKS = (
    post_startup_check(
        "use.ports",
        "use",
        "published ports still answer",
        _check_ports,
        REQUIRES_ENGINE,
    ),
)
