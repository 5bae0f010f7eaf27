"""Words what a push would change on each node, as `push` shows it before it begins."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nodeagent.core.control_characters import one_line
from nodeagent.laptop.push.plan import NodePlan
from nodeagent.laptop.push.spec_merge import Difference
from nodeagent.spec import editing

PLAN_ENDING = "Nothing was changed. To do it, leave out --plan."


def describe(plans: Sequence[NodePlan]) -> Iterator[str]:
    """Yield the lines that show the plans; nodes with the same plan are shown together."""
    names_by_lines: dict[tuple[str, ...], list[str]] = {}
    for plan in plans:
        lines = tuple(_describe_node(plan)) or ("no change",)
        names_by_lines.setdefault(lines, []).append(plan.machine.name)
    for lines, names in names_by_lines.items():
        yield f"{', '.join(names)}:"
        yield from (f"  {line}" for line in lines)


def _describe_node(plan: NodePlan) -> Iterator[str]:
    if plan.state.is_push_unfinished:
        yield "an interrupted push is continued"
    if plan.release is not None:
        old = format_release(*plan.state.version_and_build)
        yield f"nodeagent: {old} -> {format_release(plan.release.version, plan.release.build)}"
    if plan.old_text != plan.state.confirmed_spec:
        yield "its spec is invalid, and is replaced"
    for change in plan.merge.changes:
        yield describe_change(change)
    yield from _describe_consequences(plan)
    for edit in plan.merge.local_edits:
        yield (
            f"{_name(edit)}: keeps its own {format_setting(edit.on_node)} "
            f"(the directory has {format_setting(edit.in_directory)})"
        )
    for conflict in plan.merge.conflicts:
        yield (
            f"{_name(conflict)}: conflict, {format_setting(conflict.on_node)} on the node and "
            f"{format_setting(conflict.in_directory)} in the directory"
        )


def describe_change(change: Difference) -> str:
    old, new = format_setting(change.on_node), format_setting(change.in_directory)
    return f"{_name(change)}: {old} -> {new}"


def _describe_consequences(plan: NodePlan) -> Iterator[str]:
    if plan.is_promotion and plan.new.is_secured:
        yield "it gets the cluster's key"
    if plan.needs_nftables:
        yield "it gets the package nftables"
    if plan.new.network.fit_mtu != plan.old.network.fit_mtu:
        yield "if that lowers the MTU, its Docker Engine restarts ten minutes later"
    if plan.is_drained_first:
        yield "it is drained: its tasks move to other nodes"
    elif plan.state.is_drained_by_push:
        yield "its drain is ended"
    if plan.restarts_engine:
        yield "its Docker Engine restarts"
    if plan.state.is_as_found and plan.new.engine != plan.old.engine:
        yield "its Docker Engine stays as it was found, until `nodeagent adopt --options`"


def format_release(version: str, build: str) -> str:
    return f"{version} (build {build})" if build else version or "unknown"


def _name(difference: Difference) -> str:
    return one_line(editing.dotted(difference.key))


def format_setting(value: object) -> str:
    return one_line(editing.format_value(value))
