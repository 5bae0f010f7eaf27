"""Prints a plan, as lines or as JSON. Neither contains the value of a variable or a secret."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, replace

from nodeagent.core.advice import Fix, Line, printable
from nodeagent.core.control_characters import shell_command
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.plan.plan import Plan
from nodeagent.laptop.deploy.plan.service_plan import ServiceChange
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import short_image


def plan_lines(plan: Plan) -> list[Line]:
    lines: list[Line] = [*_notes(plan), *_describe_objects(plan)]
    for service in plan.volumes.stopped:
        lines.append(f"{service.name}: stop first, so that its volume never has two writers")
    for service in plan.volumes.removed:
        lines.append(f"{service.name}: remove, because it is not in the file")
    for change in plan.services:
        lines.append(f"{change.name}: {_summary(change)}")
        lines += [f"  {detail}" for detail in _details(change, plan)]
    if any(_newer_digest(change, plan) for change in plan.services):
        lines += ["To deploy the newer images:", Fix(shell_command(*plan.command, "--pull"))]
    return list(map(printable, lines))


def decisions(plan: Plan) -> list[Line]:
    """Return the lines that a user confirms, without what depends on the tasks of the moment.

    The tasks of a failing release come and go, which must not prevent its rollback.
    """
    services = []
    for change in plan.services:
        if change.differences or change.action == "unchanged":
            services.append(replace(change, restarted=(), kept=(), reason=""))
        else:
            services.append(change)
    return plan_lines(replace(plan, services=services))


def plan_json(plan: Plan) -> JsonObject:
    services = [
        {
            "name": change.name,
            "action": change.action,
            "image": change.service.template.image,
            "newer_digest": _newer_digest(change, plan),
            "changes": [asdict(each) for each in change.differences],
            "reason": change.reason,
            "restarts": bool(change.restarted),
            "restarted_tasks": [task.id for task in change.restarted],
            "waits_for": _awaited(change, plan),
        }
        for change in plan.services
    ]
    empty: JsonObject = {"newer_digest": "", "changes": [], "reason": "", "restarts": False}
    empty |= {"restarted_tasks": [], "waits_for": []}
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
        "not_in_file": [service.name for service in plan.left_over],
        "notes": [*_notes(plan), *volumes.warnings],
    }


def _notes(plan: Plan) -> Iterator[str]:
    yield from plan.stack.notes
    yield from plan.warnings
    locations = plan.seen.locations
    for node in locations.swarm.nodes if plan.volumes.new_volumes else ():
        if node.state == "ready" and locations.reported_volumes(node) is None:
            yield f"Warning: it is not known which volumes {node.name} has."


def _describe_objects(plan: Plan) -> Iterator[str]:
    yield from plan.volumes.describe()
    for kind, name in plan.objects.new:
        yield f"The {kind} {name} is new."
    if plan.left_over:
        names = ", ".join(service.name for service in plan.left_over)
        yield f"Not in the file, and not removed without --prune: {names}."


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
