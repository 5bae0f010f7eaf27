"""Keeps a server from an upgrade of Consul that is too large, or too early for the others."""

from __future__ import annotations

from collections.abc import Iterable

from nodeagent.agent.converge.plan import Plan, block, wait
from nodeagent.machine.model import Member
from nodeagent.shared.consul_compatibility import (
    INTERMEDIATE_VERSION,
    MAX_VERSION_JUMP,
    READS_NEW_RECORDS,
    WRITES_NEW_RECORDS,
    Version,
    format_version,
    furthest_upgrade,
    parse,
    requested_version,
    skips_too_many_versions,
)
from nodeagent.spec.keys_and_defaults.consul import Consul


def check_upgrade_path(
    consul: Consul, running: str, node: str, members: Iterable[Member]
) -> Plan | None:
    """Return a wait or a block if a server cannot upgrade to the spec's version yet, or None.

    `running` is the version of this node's Consul, or "" if that is not known.
    """
    target = requested_version(consul)
    own = parse(running)
    if target is None or own is None:
        return None
    if target <= own:
        return None
    new_version = format_version(target)
    others = _other_server_versions(node, members)
    if target >= WRITES_NEW_RECORDS:
        if own < READS_NEW_RECORDS:
            return block(
                f"the step from Consul {running} to {new_version} is too large: servers that still "
                f"run {running} would panic, so this node goes on with {running}",
                fix=f"upgrade every node to {INTERMEDIATE_VERSION} first, then by at most "
                f"{MAX_VERSION_JUMP} versions at a time",
            )
        would_panic = sorted(name for name in others if others[name] < READS_NEW_RECORDS)
        if would_panic:
            return wait(
                f"{', '.join(would_panic)} to run Consul {INTERMEDIATE_VERSION}: older servers "
                f"would panic in a cluster with {new_version}"
            )
    # Earlier releases allowed larger jumps. An upgrade that has begun is better finished.
    if any(version >= target for version in others.values()):
        return None
    if skips_too_many_versions(own, target):
        return block(
            f"the step from Consul {running} to {new_version} is too large: HashiCorp supports "
            f"{MAX_VERSION_JUMP} versions at a time, so this node goes on with {running}",
            fix=f"upgrade every node to {format_version(furthest_upgrade(own))} first",
        )
    behind = sorted(name for name in others if skips_too_many_versions(others[name], target))
    if behind:
        return wait(
            f"{', '.join(behind)} to run Consul {format_version(own)}: {new_version} is more than "
            f"{MAX_VERSION_JUMP} versions ahead"
        )
    return None


def _other_server_versions(node: str, members: Iterable[Member]) -> dict[str, Version]:
    """Return the versions of the other servers that are alive, by name."""
    versions = {}
    for member in members:
        version = parse(member.version)
        if member.server and member.alive and member.name != node and version is not None:
            versions[member.name] = version
    return versions
