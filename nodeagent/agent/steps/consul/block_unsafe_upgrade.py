"""Keeps a server from an upgrade of Consul that is too large, or too early for the others.

Each node installs the version in its spec by itself, one after another, so for a while both
versions run. All limits here concern servers, because workers only forward requests to them. The
test campaign `upgrades` upgrades whole clusters.
"""

from __future__ import annotations

from collections.abc import Iterable

from nodeagent.agent.converge.plan import Plan, block, wait
from nodeagent.machine.model import Member
from nodeagent.shared.consul_version import Version, format_version, parse, requested_version
from nodeagent.spec.keys import Consul

# With ACLs enabled, a new leader writes a Raft record of a type (31) that a server older than 1.9
# cannot read. That server panics at once and at each start, until it is upgraded, too.
WRITES_NEW_RECORDS: Version = (1, 14)
READS_NEW_RECORDS: Version = (1, 9)
# HashiCorp's next version for upgrades from 1.8 and 1.9; it has run in a cluster with 1.8.7, and
# with 1.20.
INTERMEDIATE_VERSION = "1.10.12"
# "Each upgrade should jump at most 2 major versions", as HashiCorp calls 1.21, 1.22 and 2.0
# (https://developer.hashicorp.com/consul/docs/upgrade/instructions).
MAX_VERSION_JUMP = 2
LAST_1_X_VERSION: Version = (1, 22)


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


def furthest_upgrade(version: Version) -> Version:
    """Return the newest version to which HashiCorp supports an upgrade from this one."""
    for _ in range(MAX_VERSION_JUMP):
        version = (2, 0) if version == LAST_1_X_VERSION else (version[0], version[1] + 1)
    return version


def skips_too_many_versions(version: Version, target: Version) -> bool:
    """Whether an upgrade skips more versions than HashiCorp supports.

    It is not known yet which will be the last 2.x, so an upgrade from 2.x to 3.x passes.
    """
    if version > LAST_1_X_VERSION and version[0] < target[0]:
        return False
    return target > furthest_upgrade(version)
