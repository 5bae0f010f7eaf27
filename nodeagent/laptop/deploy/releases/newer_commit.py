"""Warns of a deployment that takes back a colleague's commit."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from nodeagent.core.json_text import nested_object
from nodeagent.laptop.deploy.plan.plan import Plan
from nodeagent.laptop.deploy.releases.origin import Origin, origins_by_stack
from nodeagent.machine import git


def warn_of_newer_commit(plan: Plan, own: Origin, checkout: Path | None) -> Iterator[str]:
    """Yield a warning if the plan changes a release whose commit the checkout does not contain."""
    configs = plan.seen.engine.files.get("config", ())
    labels = (nested_object(each, "Spec", "Labels") for each in configs)
    origins = origins_by_stack(labels).get(plan.stack.name)
    is_changed = any(each.action not in ("unchanged", "run") for each in plan.services)
    if not origins or not (is_changed or plan.volumes.removed):
        return
    number = max(origins)
    last = origins[number]
    if last.commit in ("", own.commit):
        return
    is_contained = None
    if checkout and own.commit:
        is_contained = git.is_ancestor(checkout, last.commit, own.commit)
    if is_contained:
        return
    reason = "That commit is not known here, and may be newer than yours."
    if is_contained is not None:
        reason = f"That commit is newer than yours, {own.commit[:8]}, or on another branch."
    yield f"Warning: this replaces release {number} ({last.describe()}). {reason}"
