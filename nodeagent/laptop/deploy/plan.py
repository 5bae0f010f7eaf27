"""The fourth stage of `deploy`: compares a stack's specs with the cluster, without side effects."""

from __future__ import annotations

import graphlib
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import product

from nodeagent.core.errors import SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy import images
from nodeagent.laptop.deploy.object_plan import ObjectPlan, plan_objects
from nodeagent.laptop.deploy.observe import Observation
from nodeagent.laptop.deploy.refusal import Refusal, refusal_error
from nodeagent.laptop.deploy.service_plan import ServiceChange, mode_of, plan_service
from nodeagent.laptop.deploy.specs import StackSpecs
from nodeagent.laptop.deploy.volume_plan import VolumePlan, VolumePlanner
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.swarm_listing import SwarmListing


@frozen_dataclass
class Plan:
    """Everything that a deployment will change."""

    stack: StackSpecs
    seen: Observation
    volumes: VolumePlan
    objects: ObjectPlan
    services: Sequence[ServiceChange]  # each after those that it waits for
    left_over: Sequence[SwarmService]  # no longer in the file, and not removed
    #: For each service, the others that have to give up a port before it is sent.
    port_holders: Mapping[str, Collection[str]]
    warnings: Sequence[str]


def make_plan(stack: StackSpecs, seen: Observation, planner: VolumePlanner) -> Plan:
    """Return the plan; raises RefusedError, or SpecError if the files themselves are at fault."""
    volumes = planner.plan()
    refusals = volume_refusals(stack, volumes)
    if errors := list(stack.two_writers(seen.locations.shared)):
        raise SpecError((*errors, *(each.problem for each in refusals)))
    objects = plan_objects(stack, seen, planner.directory)
    changes = {
        each.name: plan_service(each, seen, volumes, objects.names) for each in stack.services
    }
    refusals += objects.refusals
    for change in changes.values():
        refusals += _refuse_service(change, planner)
        refusals += _refuse_ports(change, volumes, planner)
    refusals += _refuse_modes(changes.values(), planner)
    holders = {
        name: [
            other.name for other, _ in _port_holders(change, seen.swarm) if other.name in changes
        ]
        for name, change in changes.items()
    }
    waits = {name: [*changes[name].wanted.depends_on, *holders[name]] for name in changes}
    try:
        order = list(graphlib.TopologicalSorter(waits).static_order())
    except graphlib.CycleError as error:
        refusals.append(_refuse_exchange(error.args[1], changes, holders))
    if refusals:
        raise refusal_error(stack.name, refusals)
    services = [changes[name] for name in order]
    left_over = [each for each in planner.left_over if each not in volumes.removed]
    warnings = [*_warn_of_services(services, seen), *objects.warnings]
    return Plan(stack, seen, volumes, objects, services, left_over, holders, warnings)


def volume_refusals(stack: StackSpecs, volumes: VolumePlan) -> list[Refusal]:
    return [
        Refusal(stack.by_name[each.service.name].problem(each.message), each.advice)
        for each in volumes.refusals
    ]


def _refuse_service(change: ServiceChange, planner: VolumePlanner) -> Iterator[Refusal]:
    present, wanted = change.present, change.wanted
    if present and present.stack != planner.stack:
        owner = f"belongs to the stack {present.stack}" if present.stack else "is in no stack"
        message = f"a service with the name {change.name} exists, and {owner}"
        yield Refusal(wanted.problem(message), ["Rename this service, or the stack with --name."])
    if engine := change.unsupported.get("subpath"):
        message = f"`subpath` needs Docker {engine}; this one would mount the whole volume"
        yield Refusal(
            wanted.problem(message), ["Remove `subpath`, or upgrade Docker on the nodes."]
        )


def _refuse_modes(changes: Collection[ServiceChange], planner: VolumePlanner) -> Iterator[Refusal]:
    """The advice comes once, since a deployment is refused until all of them are removed."""
    problems = {}
    for change in changes:
        present, wanted = change.present, change.wanted
        if not present or present.stack != planner.stack or change.action != "replace":
            continue
        if not (wanted.is_implied_job or present.is_job):
            modes = f"from {mode_of(present)} to {mode_of(change.service)}"
            problems[change.name] = wanted.problem(f"a Swarm cannot change its mode {modes}")
    if not problems:
        return
    *others, last = problems.values()
    subject = "these services" if others else "the service"
    advice = [
        f"To remove {subject}, which keeps the volumes, and to deploy again:",
        f"  {planner.directory.command('ssh')} -- docker service rm {' '.join(problems)}",
        f"  {shlex.join(planner.command)}",
    ]
    yield from map(Refusal, others)
    yield Refusal(last, advice)


def _warn_of_services(changes: Sequence[ServiceChange], seen: Observation) -> Iterator[str]:
    unresolved = []
    for change in changes:
        for key, engine in change.unsupported.items():
            yield f"Warning: {change.name}: {key} has no effect, because it needs Docker {engine}."
        if change.keeps_old_login:
            yield f"{change.name} keeps its registry login, since a new one would restart it."
        image = images.normalized(change.wanted.service.template.image)
        if images.needs_lookup(change.wanted, change.present) and image not in seen.engine.images:
            unresolved.append(image)
    if unresolved:
        yield (
            f"Warning: no registry gave a digest for {', '.join(dict.fromkeys(unresolved))}. "
            "A service that runs such an image keeps it; otherwise each node looks for it."
        )


# -- Published ports


def _shared_port(first: SwarmService, second: SwarmService) -> str:
    """Return a port that the Swarm does not let both publish; "" if there is none."""
    for own, other in product(first.ports, (*second.ports, *second.allocated_ports)):
        is_same = (own.published, own.protocol) == (other.published, other.protocol)
        if own.published and is_same and "ingress" in (own.mode, other.mode):
            return f"{own.published}/{own.protocol}"
    return ""


def _port_holders(change: ServiceChange, swarm: SwarmListing) -> Iterator[tuple[SwarmService, str]]:
    service = change.service
    for other in swarm.services if service.ports else ():
        if other.name != change.name and (port := _shared_port(service, other)):
            yield other, port


def _refuse_ports(
    change: ServiceChange, volumes: VolumePlan, planner: VolumePlanner
) -> Iterator[Refusal]:
    releasing = {each.name for each in (*planner.services, *volumes.removed)}
    for other, port in _port_holders(change, planner.locations.swarm):
        if other.name in releasing:
            continue
        advice = ["Choose another port, or remove that port from the other service first."]
        if other in planner.left_over:
            advice = ["That service is no longer in the file. To remove it first:"]
            advice.append(f"  {shlex.join([*planner.command, '--prune'])}")
        yield Refusal(change.wanted.problem(f"{other.name} publishes the port {port}"), advice)


def _refuse_exchange(
    cycle: Sequence[str], changes: Mapping[str, ServiceChange], holders: Mapping[str, Sequence[str]]
) -> Refusal:
    name = next(each for each in cycle if set(holders[each]) & set(cycle))
    message = f"it needs a port of {holders[name][0]}, which cannot be updated before it"
    advice = "Deploy in two steps: first without this service's new port, and then with it."
    return Refusal(changes[name].wanted.problem(message), [advice])
