"""`rollback`: turns a stored release into a stack's specs, which are deployed as any others.

This module has no side effects.
"""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import get_args

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import RefusedError, UsageError
from nodeagent.core.quantities import format_time
from nodeagent.laptop.deploy.complete.images import is_stored
from nodeagent.laptop.deploy.plan.object_plan import used_files
from nodeagent.laptop.deploy.plan.plan import Plan
from nodeagent.laptop.deploy.read.project import Place
from nodeagent.laptop.deploy.refusal import Refusal, unknown_stack_error
from nodeagent.laptop.deploy.releases.releases import ROLLED_BACK, Content, History, Release
from nodeagent.laptop.deploy.specs import Condition, FileSpec, NetworkSpec, ServiceSpec, StackSpecs
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import JOB_LABEL, SwarmService
from nodeagent.shared.backups.backup_volumes import named_volumes
from nodeagent.shared.jobs import has_done_its_work
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import has_data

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


def specs_of(
    stack: str, release: Release, swarm: SwarmListing, left_alone: Collection[str] = ()
) -> StackSpecs:
    """Jobs are left as they are. Configs and secrets are referred to as if they were external."""
    content, place = release.content, Place(f"release {release.number}")
    jobs = {each.name for each in content.swarm_services if _runs_once(each, release, swarm)}
    inactive = {*jobs, *left_alone}
    services = [
        ServiceSpec(
            name.removeprefix(f"{stack}_"),
            place,
            stored.spec,
            _dependencies(name, content, inactive),
            pull_policy="missing",
        )
        for name, stored in content.services.items()
        if name not in inactive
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
    notes += returned_secrets([each.service for each in services], swarm)
    notes += _older_programs([each.service for each in services], swarm)
    others = sorted({*inactive, *content.others}.difference(each.name for each in services))
    return StackSpecs(stack, services, networks, files, inactive_services=others, notes=notes)


def returned_secrets(services: Sequence[SwarmService], swarm: SwarmListing) -> list[str]:
    """A database keeps its new password, so the earlier one may no longer work."""
    changed = set()
    for service in (each for each in services if each.name in swarm.by_name):
        present = {it.path: it.name for it in swarm.by_name[service.name].template.secrets}
        secrets = service.template.secrets
        changed |= {it.target for it in secrets if present.get(it.path, it.name) != it.name}
    return [
        f"Warning: the secret {posixpath.basename(target)} gets its earlier content back. If you "
        "have changed that password elsewhere, such as in a database, change it back there."
        for target in sorted(changed)
    ]


def _older_programs(services: Sequence[SwarmService], swarm: SwarmListing) -> Iterator[str]:
    for service in services:
        present = swarm.by_name.get(service.name)
        is_other = present and present.template.image != service.template.image
        if is_other and has_data(service) and not is_stored(service):
            yield (
                f"Warning: {service.name} gets its earlier image back, which may not be able to "
                "read the data that the present one has written."
            )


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


def _dependencies(name: str, content: Content, inactive: Collection[str]) -> dict[str, Condition]:
    """Return what a service waits for. In place of a job, that is what the job waits for."""
    found: dict[str, Condition] = {}
    pending, seen = [name], {name}
    while pending:
        for other, condition in content.services[pending.pop()].depends_on.items():
            if other not in inactive:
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
    releases = history.releases
    previous = None if releases[-1].content.rollback_to else history.previous
    current = [each for each in releases if each.result != ROLLED_BACK][-1:]
    for index, release in reversed(list(enumerate(releases))):
        remarks = [release.result]
        if release.not_run:
            remarks[0] += f" without {_keys(history.stack, sorted(release.not_run))}"
        if release.content.rollback_to:
            remarks.append(f"a rollback to {release.content.rollback_to}")
        if release in current or release is previous:
            remarks.append("current" if release in current else "previous")
        yield one_line(f"Release {release.number}, {_time(release)}: {', '.join(remarks)}")
        if origin := release.origin.describe():
            yield one_line(f"  {origin}")
        services = defaultdict(list)  # by their changes
        for name, changes in release.content.changes_since(releases[max(index - 1, 0)].content):
            services[", ".join(changes)].append(name)
        for summary, names in services.items():
            yield one_line(f"  {_keys(history.stack, names)}: {summary}")


def _keys(stack: str, names: Sequence[str]) -> str:
    return ", ".join(name.removeprefix(f"{stack}_") for name in names)


def _time(release: Release) -> str:
    return format_time(release.created_at)
