"""Refuses a push that could do harm, such as one that changes a fixed key or downgrades Consul."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import RefusedError
from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
from nodeagent.laptop.push import spec_merge
from nodeagent.laptop.push.describe_plan import format_setting
from nodeagent.laptop.push.plan import NodePlan
from nodeagent.machine.consul.responses import majority
from nodeagent.shared import consul_version
from nodeagent.shared.consul_version import format_version
from nodeagent.spec import editing

# A running cluster cannot change these.
FIXED_KEYS = (("cluster",), ("security",), ("datacenter",), ("domain",), ("consul", "port_offset"))


def check(plans: Sequence[NodePlan], directory: ClusterDirectory, *, is_forced: bool) -> None:
    """Raise RefusedError, with the fix, if the new specs could do harm."""
    old_count = sum(plan.old.is_server for plan in plans)
    for plan in plans:
        name = plan.machine.name
        _check_node(plan, directory)
        _check_consul_version(plan, directory)
        if not is_forced:
            _check_backups_stay(plan, directory)
        present_count = max(old_count, plan.old.servers)
        if plan.is_promotion and majority(plan.new.servers) > present_count + 1:
            raise RefusedError(
                f"{present_count} servers and {name} would be no majority of {plan.new.servers}: "
                f"make at most {present_count + 1} more machines servers in "
                f"{directory.machines_file}, push, and then change the others"
            )


def check_server_count(
    plans: Sequence[NodePlan], servers: Sequence[str], directory: ClusterDirectory
) -> None:
    """Raise RefusedError if `servers` is lowered below the number of these, which remain."""
    for plan in plans:
        if plan.new.servers < min(plan.old.servers, len(servers)):
            raise RefusedError(
                f"{directory.path} has `servers: {plan.new.servers}`, and the cluster has "
                f"{len(servers)} ({', '.join(servers)}). If this is an older copy, update it with "
                f"git pull; otherwise write `servers: {len(servers)}` in "
                f"{directory.cluster_yaml().path}"
            )


def _check_consul_version(plan: NodePlan, directory: ClusterDirectory) -> None:
    old = consul_version.requested_version(plan.old.consul)
    new = consul_version.requested_version(plan.new.consul)
    if old is not None and new is not None and new < old:
        key = "archive" if plan.old.consul.runtime == "binary" else "image"
        raise RefusedError(
            f"{plan.machine.name} has Consul {format_version(old)}, whose data "
            f"{format_version(new)} may not be able to read. If {directory.path} "
            f"is an older copy, update it with git pull; otherwise set consul.{key} to "
            f"{format_setting(getattr(plan.old.consul, key))} again"
        )


def _check_backups_stay(plan: NodePlan, directory: ClusterDirectory) -> None:
    old, new = plan.old.backups, plan.new.backups
    if new.size_bytes < min(old.size_bytes, plan.state.backup_bytes):
        raise RefusedError(
            f"{plan.machine.name} has {plan.state.backup_bytes >> 20} MiB of backups, and would "
            f"delete some for `backups.size: {new.size}`: write {old.size} again in "
            f"{directory.cluster_yaml().path}; or, to delete them, add --force"
        )


def _check_node(plan: NodePlan, directory: ClusterDirectory) -> None:
    name = plan.machine.name
    for change in plan.merge.changes:
        if change.key in FIXED_KEYS:
            raise RefusedError(
                f"a running cluster cannot change {editing.dotted(change.key)}: write "
                f"{format_setting(change.on_node)} again in {directory.cluster_yaml().path}"
            )
    if plan.merge.conflicts:
        keys = ", ".join(one_line(editing.dotted(each.key)) for each in plan.merge.conflicts)
        file = directory.node_yaml(name).path
        if [each.key for each in plan.merge.conflicts] == [spec_merge.ROLE]:
            file = directory.machines_file
        raise RefusedError(
            f"{keys} was edited on {name}, and differently in {directory.path}: to keep the "
            f"node's value, write it into {file}; to replace it, add --overwrite"
        )
    if plan.has_work and plan.state.is_paused:
        resume = plan.machine.login.command_line("nodeagent resume")
        raise RefusedError(f"{name} is paused: add --without {name}, or run {resume}")
    if plan.state.has_autolock and plan.restarts_engine:
        command = plan.machine.login.command_line("docker swarm update --autolock=false")
        raise RefusedError(
            f"the Engine of {name} has to restart, and would be locked then: turn autolock off "
            f"until the push is done, with {command}"
        )
