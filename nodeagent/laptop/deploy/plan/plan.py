"""The fifth stage of `deploy`: compares a stack's specs with the cluster, without side effects."""

from __future__ import annotations

import graphlib
from collections.abc import Collection, Iterator, Mapping, Sequence

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import safe_line
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.data.volume_plan import StackVolumePlanner, VolumePlan
from nodeagent.laptop.deploy.observe import Observation
from nodeagent.laptop.deploy.plan.cluster_limits import refuse_limits
from nodeagent.laptop.deploy.plan.object_plan import ObjectPlan, plan_objects
from nodeagent.laptop.deploy.plan.port_reach import describe_ports, refuse_exposure
from nodeagent.laptop.deploy.plan.service_plan import ServiceChange, mode_of, plan_service
from nodeagent.laptop.deploy.refusal import Refusal, how_to_pull, refusal_error
from nodeagent.laptop.deploy.specs import StackSpecs
from nodeagent.machine.docker.image_names import registry_of
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.swarm_listing import SwarmListing

#: By a port and its protocol: the services that publish it, each with its mode.
Publishers = dict[tuple[int, str], list[tuple[SwarmService, str]]]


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
    command: Sequence[str]  # as it was typed
    port_notices: Sequence[Line] = ()  # who can reach each published port

    @property
    def changes_nothing(self) -> bool:
        is_unchanged = all(each.action == "unchanged" for each in self.services)
        return is_unchanged and self.volumes.changes_nothing and not self.objects.requests

    @property
    def notices(self) -> list[Line]:
        """The sentences that each deployment of these files would repeat."""
        names = ", ".join(service.name for service in self.left_over)
        left_over = [f"Not in the file, and not removed without --prune: {names}."] if names else []
        return [*self.stack.notes, *self.port_notices, *left_over]


def make_plan(stack: StackSpecs, seen: Observation, planner: StackVolumePlanner) -> Plan:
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
    refusals += refuse_limits(stack, seen, volumes.nodes, str(planner.directory.path))
    refusals += refuse_exposure(stack, seen, str(planner.directory.path))
    publishers = _publishers(seen.swarm)
    releasing = {*changes, *(each.name for each in volumes.removed)}
    holders = {}
    for name, change in changes.items():
        refusals += _refuse_service(change, planner)
        refusals += _refuse_unknown_digest(change, seen.images[name], planner)
        held = _port_holders(change, publishers)
        holders[name] = [other.name for other, _ in held if other.name in changes]
        for other, port in held:
            if other.name not in releasing:
                refusals.append(_refuse_port(change, other, port, planner))
    refusals += _refuse_modes(changes.values(), volumes, planner)
    waits = {name: [*changes[name].wanted.depends_on, *holders[name]] for name in changes}
    try:
        order = list(graphlib.TopologicalSorter(waits).static_order())
    except graphlib.CycleError as error:
        refusals.append(_refuse_exchange(error.args[1], changes, holders))
    if refusals:
        raise refusal_error(stack.name, refusals)
    services = [changes[name] for name in order]
    left_over = [each for each in planner.left_over if each.name not in releasing]
    warnings = [*_warn_of_services(services, seen), *objects.notes]
    return Plan(
        stack=stack,
        seen=seen,
        volumes=volumes,
        objects=objects,
        services=services,
        left_over=left_over,
        port_holders=holders,
        warnings=warnings,
        command=planner.command,
        port_notices=list(describe_ports(stack, seen, str(planner.directory.path))),
    )


def volume_refusals(stack: StackSpecs, volumes: VolumePlan) -> list[Refusal]:
    refusals = []
    for each in volumes.refusals:
        wanted = stack.by_name.get(each.service.name)  # otherwise it is no longer in the file
        place = (wanted or stack.services[0]).place
        subject = f"service {wanted.key if wanted else each.service.name}"
        refusals.append(Refusal(place.problem(subject, each.message), each.advice))
    return refusals


def _refuse_service(change: ServiceChange, planner: StackVolumePlanner) -> Iterator[Refusal]:
    present, wanted = change.present, change.wanted
    if present and present.stack != planner.stack:
        owner = f"belongs to the stack {present.stack}" if present.stack else "is in no stack"
        message = f"a service with the name {change.name} exists, and {owner}"
        yield Refusal(wanted.problem(message), ["Rename this service, or the stack with --name."])


def _refuse_unknown_digest(
    change: ServiceChange, image: images.Image, planner: StackVolumePlanner
) -> Iterator[Refusal]:
    """A node pulls an image that has no digest whenever it starts a task."""
    starts_task = change.restarted or (change.service.replicas and not change.kept)
    if image.newer_digest and "@" not in image.reference and starts_task:
        message = (
            f"the digest of its image {image.reference} is not known, so a new task would get the "
            "registry's image, which may be newer"
        )
        advice = how_to_pull(planner.command, is_rollback=planner.is_rollback)
        yield Refusal(change.wanted.problem(message), advice)


def _refuse_modes(
    changes: Collection[ServiceChange], volumes: VolumePlan, planner: StackVolumePlanner
) -> Iterator[Refusal]:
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
    command = shell_command(
        "nodeagent", "ssh", planner.directory.path, "--", "docker", "service", "rm", *problems
    )
    advice: list[Line] = [
        f"To remove {subject}, which keeps the volumes, and to deploy again:",
        Fix(command),
        Fix(shell_command(*planner.command)),
    ]
    if any(each.volume.service in problems for each in volumes.carries):
        advice = ["First deploy it with its present mode, which keeps its anonymous volumes."]
    yield from map(Refusal, others)
    yield Refusal(last, advice)


def _warn_of_services(changes: Sequence[ServiceChange], seen: Observation) -> Iterator[str]:
    unresolved, refused_logins = [], {}
    for change in changes:
        if change.keeps_old_login:
            yield f"{change.name} keeps its registry login, since a new one would restart it."
        name, image = images.name_of(change.wanted), seen.images[change.name]
        answer, registry = image.answer, registry_of(name)
        if answer is None or image.is_withdrawn:
            continue
        if image.is_kept and answer.is_refused:
            subject = f"{change.name} keeps its image, and {registry} refuses {name}"
            yield f"Warning: {subject}: {safe_line(answer.error)}"
        elif answer.found is None and images.needs_lookup(change.wanted, change.present):
            unresolved.append(name)
        elif answer.login_error or (answer.is_refused and registry in seen.logins):
            refused_logins[registry] = answer.login_error or answer.error
    for registry, words in refused_logins.items():
        yield f"Warning: {registry} refuses your login, which is not used: {safe_line(words)}"
    if unresolved:
        yield (
            f"Warning: no registry gave a digest for {', '.join(dict.fromkeys(unresolved))}. "
            "A service that runs such an image keeps it; otherwise it gets its node's copy."
        )


# -- Published ports


def _publishers(swarm: SwarmListing) -> Publishers:
    found: Publishers = {}
    for service in swarm.services:
        for port in (*service.ports, *service.allocated_ports):
            found.setdefault((port.published, port.protocol), []).append((service, port.mode))
    return found


def _port_holders(change: ServiceChange, publishers: Publishers) -> list[tuple[SwarmService, str]]:
    """Return the other services that have a port which the Swarm does not let both publish."""
    holders: dict[str, tuple[SwarmService, str]] = {}
    for own in (each for each in change.service.ports if each.published):
        for other, mode in publishers.get((own.published, own.protocol), ()):
            if other.name != change.name and "ingress" in (own.mode, mode):
                holders.setdefault(other.name, (other, f"{own.published}/{own.protocol}"))
    return list(holders.values())


def _refuse_port(
    change: ServiceChange, other: SwarmService, port: str, planner: StackVolumePlanner
) -> Refusal:
    advice: list[Line] = ["Choose another port, or remove that port from the other service first."]
    if other in planner.left_over:
        advice = ["That service is no longer in the file. To remove it first:"]
        advice.append(Fix(shell_command(*planner.command, "--prune")))
    return Refusal(change.wanted.problem(f"{other.name} publishes the port {port}"), advice)


def _refuse_exchange(
    cycle: Sequence[str], changes: Mapping[str, ServiceChange], holders: Mapping[str, Sequence[str]]
) -> Refusal:
    name = next(each for each in cycle if set(holders[each]) & set(cycle))
    message = f"it needs a port of {holders[name][0]}, which cannot be updated before it"
    advice = "Deploy in two steps: first without this service's new port, and then with it."
    return Refusal(changes[name].wanted.problem(message), [advice])
