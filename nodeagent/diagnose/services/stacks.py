"""The checks `use.releases` and `use.exposed`, for what a deployment has left in a bad state.

Only a manager knows the services, so both pass on a worker.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.facts import REQUIRES_ENGINE, query_engine
from nodeagent.diagnose.services.tasks import list_services, read_listing
from nodeagent.shared import port_filter
from nodeagent.shared.findings import Check, Facts, Finding, warning
from nodeagent.shared.fixes import LAPTOP, restarts, safe
from nodeagent.shared.mixed_releases import find_mixed
from nodeagent.shared.port_filter import PortFilter
from nodeagent.shared.records.release_records import RELEASES_PATH
from nodeagent.shared.volumes.mounts import has_data


class ServiceProblem(TypedDict):
    service: str
    cause: str
    command: str  # for the user's computer; may be ""


def _cluster_name(context: Context) -> str:
    return context.spec.cluster if context.spec else "CLUSTER"


def _find_mixed(context: Context) -> list[ServiceProblem]:
    """While one of its services is being updated, a stack is meant to be mixed."""
    swarm = context.cached(read_listing)
    if not (swarm.nodes and any(each.stack for each in swarm.services)):
        return []
    updating = {each.stack for each in swarm.services if each.is_updating}
    found = []
    for stack in find_mixed(swarm, query_engine(context, RELEASES_PATH)):
        # An older image may not be able to read the data, so only its owner can choose that.
        is_safe = not any(has_data(swarm.by_name[name]) for name in stack.strays)
        command = stack.rollback_command(_cluster_name(context)) if is_safe else ""
        if stack.name not in updating:
            found.append(ServiceProblem(service=stack.strays[0], cause=str(stack), command=command))
    return found


def _find_exposed(context: Context) -> list[ServiceProblem]:
    """With the filter, a database's port is public only if its owner has listed it."""
    services = context.cached(list_services) or ()
    if not any(each.ports for each in services):
        return []
    if PortFilter.parse(context.read_text(paths.PORTS_RULES)).is_on:
        return []
    command, found = port_filter.command_to_filter(_cluster_name(context), services), []
    for service in services:
        private = port_filter.loopback_ports([service])
        for port in service.allocated_ports or service.ports:
            is_private = port_filter.name_of(port) in private
            if kind := port_filter.database_at(port) or "127.0.0.1" * is_private:
                cause = f"port {port.published} of service {service.name} ({kind}) is open to all"
                found.append(ServiceProblem(service=service.name, cause=cause, command=command))
    return found


MIXED = FactSource("meant.releases", _find_mixed)
EXPOSED = FactSource("meant.exposed", _find_exposed)


def _check_releases(facts: Facts) -> Iterator[Finding]:
    for each in facts.if_collected(MIXED, []):
        fix = restarts(each["command"], place=LAPTOP, updates_service=True)
        yield warning(
            cause=each["cause"],
            evidence=("a deployment has not finished: deploy again, or roll the stack back",),
            fix=(fix,) if each["command"] else (),
            service=each["service"],
        )


def _check_exposed(facts: Facts) -> Iterator[Finding]:
    for each in facts.if_collected(EXPOSED, []):
        yield warning(
            cause=each["cause"],
            evidence=("the cluster does not filter published ports; ufw cannot close them",),
            fix=(safe(each["command"], place=LAPTOP),),
            service=each["service"],
        )


CHECKS = (
    Check("use.releases", "use", "each stack runs one release", _check_releases, REQUIRES_ENGINE),
    Check("use.exposed", "use", "no database is open to all", _check_exposed, REQUIRES_ENGINE),
)
