"""`rollback`: turns a stored release into a stack's specs, which are deployed as any others.

This module has no side effects.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import get_args

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import RefusedError, UsageError
from nodeagent.core.quantities import format_time
from nodeagent.laptop.deploy.plan.object_plan import used_files
from nodeagent.laptop.deploy.plan.plan import Plan
from nodeagent.laptop.deploy.read.project import Place
from nodeagent.laptop.deploy.refusal import Refusal, unknown_stack_error
from nodeagent.laptop.deploy.releases.releases import Content, History, Release
from nodeagent.laptop.deploy.specs import Condition, FileSpec, NetworkSpec, ServiceSpec, StackSpecs
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import JOB_LABEL, SwarmService
from nodeagent.shared.backups.backup_volumes import named_volumes
from nodeagent.shared.jobs import has_done_its_work
from nodeagent.shared.swarm_listing import SwarmListing

_STRICTNESS = get_args(Condition)
_ENGINES_NETWORKS = ("host", "bridge", "none")


def known_history(stack: str, entries: Sequence[JsonObject], swarm: SwarmListing) -> History:
    """Return a stack's releases; raises UsageError if there is no such stack."""
    if not entries and all(service.stack != stack for service in swarm.services):
        raise unknown_stack_error(stack, swarm)
    history = History.parse(stack, entries)
    if not history.releases:
        raise RefusedError(f"stack {stack} has no stored release yet: its next `deploy` stores one")
    return history


def choose_release(history: History, number: int | None, directory: ClusterDirectory) -> Release:
    """Return the release to deploy; raises UsageError or RefusedError if there is none."""
    current = history.releases[-1]
    listing = shell_command("nodeagent", "rollback", directory.path, history.stack, "--list")
    by_number = {release.number: release for release in history.releases}
    # Repeating a rollback only finishes it, even if its release is no longer stored.
    if (target := current.content.rollback_to) and number in (None, target):
        return replace(by_number.get(target, current), number=target, content=current.content)
    if number is None:
        if history.previous is None:
            raise RefusedError(
                [
                    f"stack {history.stack} has no earlier release that was up. To list its "
                    f"releases:",
                    Fix(listing),
                ]
            )
        return history.previous
    if number not in by_number:
        numbers = ", ".join(map(str, by_number))
        raise UsageError(f"stack {history.stack} has no release {number}; it has {numbers}")
    return by_number[number]


def specs_of(stack: str, release: Release, swarm: SwarmListing) -> StackSpecs:
    """Jobs are left as they are. Configs and secrets are referred to as if they were external."""
    content, place = release.content, Place(f"release {release.number}")
    jobs = {each.name for each in content.swarm_services if _runs_once(each, release, swarm)}
    services = [
        ServiceSpec(
            name.removeprefix(f"{stack}_"),
            place,
            stored.spec,
            _dependencies(name, content, jobs),
            pull_policy="missing",
        )
        for name, stored in content.services.items()
        if name not in jobs
    ]
    used = {network.network_id for each in services for network in each.service.networks}
    networks = [
        NetworkSpec(name, place, name, content.networks.get(name))
        for name in sorted(used.difference(_ENGINES_NETWORKS))
    ]
    files = [
        FileSpec("secret" if kind == "secret" else "config", name, place, name, None)
        for kind, name in sorted(used_files([each.service for each in services]))
    ]
    notes = [f"This returns stack {stack} to release {release.number} of {_time(release)}."]
    if content.rollback_to == release.number:
        notes.append("That repeats the last rollback. Any other release needs --to.")
    if jobs:
        notes.append(f"Jobs are not run again, and not undone: {', '.join(sorted(jobs))}.")
    inactive = [*jobs, *content.others]
    return StackSpecs(stack, services, networks, files, inactive_services=inactive, notes=notes)


def _runs_once(stored: SwarmService, release: Release, swarm: SwarmListing) -> bool:
    """A migration that has become a job since must not run in a loop again either."""
    present = swarm.by_name.get(stored.name)
    if stored.is_job or stored.name in release.finished:
        return True
    if present is None:
        return False
    if present.is_swarm_job or JOB_LABEL in present.labels:
        return True
    has_run = present.is_retired or has_done_its_work(swarm, present)
    return has_run and stored.template.restart_condition != "any"


def _dependencies(name: str, content: Content, jobs: Collection[str]) -> dict[str, Condition]:
    """Return what a service waits for. In place of a job, that is what the job waits for."""
    found: dict[str, Condition] = {}
    pending, seen = [name], {name}
    while pending:
        for other, condition in content.services[pending.pop()].depends_on.items():
            if other not in jobs:
                found[other] = max(condition, found.get(other, condition), key=_STRICTNESS.index)
            elif other not in seen:
                seen.add(other)
                pending.append(other)
    return found


def refuse_empty_volumes(
    release: Release, plan: Plan, directory: ClusterDirectory
) -> Iterator[Refusal]:
    """A deployment creates a missing volume, but an earlier release had data in it."""
    used = {name for each in release.content.swarm_services for name in named_volumes(each)}
    for volume in sorted(used.intersection(plan.volumes.new_volumes)):
        user = next(each for each in plan.stack.services if volume in named_volumes(each.service))
        advice: list[Line] = [
            "To restore its last backup first:",
            Fix(shell_command("nodeagent", "restore", directory.path, f"volume/{volume}")),
            "To start without that data, deploy the file of that release instead.",
        ]
        yield Refusal(user.problem(f"its volume {volume} no longer exists"), advice)


def list_releases(history: History) -> Iterator[str]:
    """Yield the lines of `--list`, the newest release first."""
    previous = None if history.releases[-1].content.rollback_to else history.previous
    for index, release in reversed(list(enumerate(history.releases))):
        remarks = [release.result]
        if release.content.rollback_to:
            remarks.append(f"a rollback to {release.content.rollback_to}")
        if release is history.current or release is previous:
            remarks.append("current" if release is history.current else "previous")
        yield one_line(f"Release {release.number}, {_time(release)}: {', '.join(remarks)}")
        if origin := release.origin.describe():
            yield one_line(f"  {origin}")
        if index == 0:
            continue
        for name, changes in release.content.changes_since(history.releases[index - 1].content):
            if changes in (["added"], ["removed"]):
                yield one_line(f"  {name}: {changes[0]}")
            else:
                yield one_line(f"  {name}:")
                yield from (f"    {one_line(change)}" for change in changes)


def _time(release: Release) -> str:
    return format_time(release.created_at)
