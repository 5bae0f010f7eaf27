"""Recommends `nodeagent rollback` instead of Docker's rollback for a release of `deploy`.

Docker would return one service to its previous spec, and leave the rest of the stack in the bad
release. Its rollback stays the fix for a change that was made with Docker's client.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache

from nodeagent.core.control_characters import shell_command
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.facts import try_engine_query
from nodeagent.diagnose.services.failures import ServiceFailure, rollback_command
from nodeagent.machine.docker.timestamps import read_time
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService
from nodeagent.shared.fixes import LAPTOP, restarts
from nodeagent.shared.records.release_records import (
    RELEASE_LABEL,
    RESULT_LABEL,
    RESULT_UP,
    is_rollback,
)


def with_stack_rollbacks(
    context: Context, services: Sequence[SwarmService], failures: Sequence[ServiceFailure]
) -> Iterator[ServiceFailure]:
    """Replace a service's rollback with that of its stack, if that undoes its last update."""

    @cache
    def releases_of(stack: str) -> list[JsonObject]:
        labels = [f"{STACK_LABEL}={stack}", RELEASE_LABEL]
        return try_engine_query(context, "/configs", label=labels) or []

    by_name = {service.name: service for service in services}
    for failure in failures:
        service, why = by_name[failure.service], failure.explanation
        is_candidate = service.stack and why.fix == (rollback_command(service.name),)
        if context.spec and is_candidate and _is_undone(service, releases_of(service.stack)):
            command = shell_command("nodeagent", "rollback", context.spec.cluster, service.stack)
            why = replace(why, fix=(restarts(command, place=LAPTOP, updates_service=True),))
        yield replace(failure, explanation=why)


def _is_undone(service: SwarmService, releases: Sequence[JsonObject]) -> bool:
    """Whether the service's last update is from a release that `nodeagent rollback` would leave.

    `deploy` creates a release's config before it updates a service, and labels it afterwards.
    """
    ordered = sorted(releases, key=lambda each: read_time(each.get("CreatedAt")))
    good = [index for index, each in enumerate(ordered[:-1]) if _was_up(each)]
    if not good:
        return False
    first_left, newest = ordered[good[-1] + 1], ordered[-1]
    if is_rollback(nested_object(newest, "Spec").get("Data", "")):  # it would only be repeated
        return False
    updated_at = service.update_started_at or service.updated_at
    if updated_at < read_time(first_left.get("CreatedAt")):
        return False
    return not _was_up(newest) or updated_at <= read_time(newest.get("UpdatedAt"))


def _was_up(release: JsonObject) -> bool:
    return bool(nested_object(release, "Spec", "Labels").get(RESULT_LABEL) == RESULT_UP)
