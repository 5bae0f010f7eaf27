"""Prints a plan, as lines or as JSON. Neither contains the value of a variable or a secret."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import asdict, replace

from nodeagent.core.advice import Fix, Line, printable
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.plan.plan import Plan
from nodeagent.laptop.deploy.plan.service_plan import ServiceChange
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import Port, short_image
from nodeagent.shared.port_filter import name_of
from nodeagent.shared.swarm_listing import SwarmListing


def plan_lines(plan: Plan, is_known: Callable[[str], bool] | None = None) -> list[Line]:
    """With `is_known`, return only the changes and the new notices."""
    notices = [each for each in plan.notices if not (is_known and is_known(str(each)))]
    lines: list[Line] = [*notices, *_warnings(plan), *_describe_objects(plan)]
    for service in plan.volumes.stopped:
        lines.append(f"{service.name}: stop first, so that its volume never has two writers")
    for service in plan.volumes.removed:
        lines.append(f"{service.name}: remove, because it is not in the file")
    for change in plan.services:
        details = [f"  {detail}" for detail in _details(change, plan)]
        if is_known is None or details or change.action != "unchanged" or change.restarted:
            lines += [f"{change.name}: {_summary(change)}", *details]
    if any(_newer_digest(change, plan) for change in plan.services):
        lines += ["To deploy the newer images:", Fix(shell_command(*plan.command, "--pull"))]
    return list(map(printable, lines))


def decisions(plan: Plan) -> list[Line]:
    """Return the lines that a user confirms, without what depends on the tasks of the moment.

    The tasks of a failing release come and go, which must not prevent its rollback.
    """
    services = []
    for change in (replace(each, outage="") for each in plan.services):
        if change.differences or change.action == "unchanged":
            services.append(replace(change, restarted=(), kept=(), reason=""))
        else:
            services.append(change)
    return plan_lines(replace(plan, services=services))


def address_lines(
    plan: Plan, after: SwarmListing, address_of: Callable[[SwarmNode | None], str]
) -> Iterator[str]:
    """Yield where each service answers everyone. Any node will do for an ingress port."""
    for service in (after.by_name.get(each.name) for each in plan.services):
        if service is None or not after.running_tasks(service):
            continue
        addresses = []
        for port in service.allocated_ports or service.ports:
            if port.published and plan.seen.engine.port_filter.reach(service, port) == "everyone":
                node = after.node_of(after.running_tasks(service)[0])
                addresses.append(_address(address_of(node if port.mode == "host" else None), port))
        if addresses:
            yield one_line(f"{service.name} is published at {', '.join(addresses)}")


def _address(host: str, port: Port) -> str:
    host = f"[{host}]" if ":" in host else host
    scheme = {"80/tcp": "http", "443/tcp": "https"}.get(name_of(port))
    return f"{scheme}://{host}" if scheme else f"{host}:{name_of(port).removesuffix('/tcp')}"


def plan_json(plan: Plan) -> JsonObject:
    services = [
        {
            "name": change.name,
            "action": change.action,
            "image": change.service.template.image,
            "newer_digest": _newer_digest(change, plan),
            "changes": [asdict(each) for each in change.differences],
            "reason": change.reason,
            "outage": change.outage,
            "restarts": bool(change.restarted),
            "restarted_tasks": [task.id for task in change.restarted],
            "waits_for": _awaited(change, plan),
        }
        for change in plan.services
    ]
    empty: JsonObject = {"newer_digest": "", "changes": [], "reason": "", "restarts": False}
    empty |= {"outage": "", "restarted_tasks": [], "waits_for": []}
    for service in plan.volumes.removed:
        image = service.template.image
        services.append({"name": service.name, "action": "remove", "image": image, **empty})
    volumes = plan.volumes
    return {
        "stack": plan.stack.name,
        "services": services,
        "new": [{"kind": kind, "name": name} for kind, name in plan.objects.new],
        "volumes": [
            {"name": name, "node": node.name, "is_new": name in volumes.new_volumes}
            for name, node in volumes.records.items()
        ],
        "ports": [
            {
                "service": change.name,
                "published": port.published,
                "protocol": port.protocol,
                "reach": plan.seen.engine.port_filter.reach(change.service, port),
            }
            for change in plan.services
            for port in change.service.ports
        ],
        "not_in_file": [service.name for service in plan.left_over],
        "notes": [*plan.stack.notes, *_warnings(plan), *volumes.warnings],
    }


def _warnings(plan: Plan) -> Iterator[str]:
    yield from plan.warnings
    locations = plan.seen.locations
    for node in locations.swarm.nodes if plan.volumes.new_volumes else ():
        if node.state == "ready" and locations.reported_volumes(node) is None:
            yield f"Warning: it is not known which volumes {node.name} has."


def _describe_objects(plan: Plan) -> Iterator[str]:
    yield from plan.volumes.describe()
    for kind, name in plan.objects.new:
        yield f"The {kind} {name} is new."


def _summary(change: ServiceChange) -> str:
    service = change.service
    if change.action == "create":
        return f"create, with the image {short_image(service.template.image)}"
    if change.action == "replace":
        return "remove and create again, because a Swarm cannot change its mode"
    if change.action == "run":
        return "run the job again" if service.is_job else "run again"
    if change.action == "unchanged":
        is_updating = bool(change.restarted)
        return "unchanged" + "; an earlier update is still restarting its tasks" * is_updating
    if service.is_job and service.replicas:
        return "update, and run the job"
    if change.runs_again and service.replicas:
        return "update, and run again"
    if not change.restarted:
        return "update; no task restarts"
    if change.kept:
        total = len(change.restarted) + len(change.kept)
        return f"update; restarts {len(change.restarted)} of its {total} tasks"
    return "update; its tasks restart"


def _details(change: ServiceChange, plan: Plan) -> Iterator[str]:
    yield from map(str, change.differences)
    if change.reason:
        yield change.reason
    if change.outage:
        yield change.outage
    if _newer_digest(change, plan):
        yield f"a newer image of {images.name_of(change.wanted)} exists"
    if awaited := _awaited(change, plan):
        yield f"waits for {', '.join(awaited)}"


def _newer_digest(change: ServiceChange, plan: Plan) -> str:
    """With `pull_policy: missing`, as in a rollback, the user has asked for the earlier image."""
    is_asked_for = change.wanted.pull_policy == "missing"
    return "" if is_asked_for else plan.seen.images[change.name].newer_digest


def _awaited(change: ServiceChange, plan: Plan) -> list[str]:
    if change.action == "unchanged":
        return []
    return list(dict.fromkeys([*change.wanted.depends_on, *plan.port_holders[change.name]]))
