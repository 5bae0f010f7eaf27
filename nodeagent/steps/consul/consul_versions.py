"""Which versions of Consul can run beside each other while a cluster is upgraded.

Nodes take the version of their spec by themselves, one after another, so for a while both run. All
limits here are about servers: workers only ask them. The campaign `upgrades` has whole
clusters take newer versions.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from nodeagent.converge.plan import Plan, block, wait
from nodeagent.machine.model import Member
from nodeagent.spec import spec

Version = tuple[int, int]  # major and minor: patches of one minor version go together

# With access rules on, a new leader writes a record of a kind (31) that a server older than 1.9
# cannot read: it panics at once and at each start, until it is upgraded, too.
WRITES_NEW_RECORDS: Version = (1, 14)
READS_NEW_RECORDS: Version = (1, 9)
# From here on it answers itself for the names of addresses (in-addr.arpa) that it does not know:
# there is no such name. With recursors it asks them first.
ANSWERS_FOR_ADDRESSES: Version = (1, 17)
STEP_BETWEEN = "1.10.12"  # HashiCorp's step from 1.8 and 1.9; ran beside 1.8.7 and beside 1.20
# "Each upgrade should jump at most 2 major versions", as HashiCorp calls 1.21, 1.22 and 2.0
# (https://developer.hashicorp.com/consul/docs/upgrade/instructions).
MAX_JUMP = 2
LAST_OF_1: Version = (1, 22)


def parse(text: str) -> Version | None:
    """Return major and minor of a version such as 1.21.0; None for any other text."""
    numbers = re.match(r"v?([0-9]{1,9})\.([0-9]{1,9})(?!\d)", text)
    if numbers is None:
        return None
    return int(numbers[1]), int(numbers[2])


def text_of(version: Version) -> str:
    return f"{version[0]}.{version[1]}"


def image_of(version: Version) -> str:
    """Return HashiCorp's image with the newest patch of this version."""
    return f"hashicorp/consul:{text_of(version)}"


def furthest_upgrade(version: Version) -> Version:
    """Return the newest version to which HashiCorp supports an upgrade from this one."""
    for _ in range(MAX_JUMP):
        version = (2, 0) if version == LAST_OF_1 else (version[0], version[1] + 1)
    return version


def is_too_far(version: Version, target: Version) -> bool:
    """Whether an upgrade skips more versions than HashiCorp supports.

    It is not known yet which will be the last 2.x, so an upgrade from 2.x to 3.x passes.
    """
    if version > LAST_OF_1 and version[0] < target[0]:
        return False
    return target > furthest_upgrade(version)


def tag(image: str) -> str:
    """Return the tag of an image reference; "" for none."""
    without_digest = image.partition("@")[0]
    name = without_digest.rpartition("/")[2]  # a registry before it may have a port
    return name.partition(":")[2]


def requested(consul: spec.Consul) -> Version | None:
    """Return the version that the spec asks for.

    The image's tag or the archive's name tells it; None where they do not.
    """
    if consul.runtime != "binary":
        return parse(tag(consul.image))
    named = re.search(r"consul[_-]v?(\d+\.\d+\.\d+)", consul.archive or "")
    return parse(named[1]) if named else None


def is_at_least(running: str, version: Version) -> bool:
    """Whether the version that runs is this one or newer; False where it says none."""
    own = parse(running)
    return own is not None and own >= version


def is_upgrade(consul: spec.Consul, running: str) -> bool:
    """Whether the spec asks for a newer version than the one that runs."""
    target = requested(consul)
    own = parse(running)
    return target is not None and own is not None and target > own


def too_large_a_step(
    consul: spec.Consul, running: str, node: str, members: Iterable[Member]
) -> Plan | None:
    """Return what has to come before a server takes the version of the spec; None for nothing.

    `running` is the version of this node's Consul, "" where that is not known.
    """
    target = requested(consul)
    own = parse(running)
    if target is None or own is None:
        return None
    if target <= own:
        return None
    new_version = text_of(target)
    others = _other_servers(node, members)
    if target >= WRITES_NEW_RECORDS:
        if own < READS_NEW_RECORDS:
            return block(
                f"the step from Consul {running} to {new_version} is too large: servers that still "
                f"run {running} would panic, so this node goes on with {running}",
                fix=f"upgrade every node to {STEP_BETWEEN} first, then by at most {MAX_JUMP} "
                "versions at a time",
            )
        would_panic = sorted(name for name in others if others[name] < READS_NEW_RECORDS)
        if would_panic:
            return wait(
                f"{', '.join(would_panic)} to run Consul {STEP_BETWEEN}: older servers would panic "
                f"beside {new_version}"
            )
    # Earlier releases allowed larger steps. One that has begun is better finished than left half.
    if any(version >= target for version in others.values()):
        return None
    if is_too_far(own, target):
        return block(
            f"the step from Consul {running} to {new_version} is too large: HashiCorp supports "
            f"{MAX_JUMP} versions at a time, so this node goes on with {running}",
            fix=f"upgrade every node to {text_of(furthest_upgrade(own))} first",
        )
    behind = sorted(name for name in others if is_too_far(others[name], target))
    if behind:
        return wait(
            f"{', '.join(behind)} to run Consul {text_of(own)}: {new_version} is more than "
            f"{MAX_JUMP} versions ahead"
        )
    return None


def _other_servers(node: str, members: Iterable[Member]) -> dict[str, Version]:
    """Return the versions of the other servers that are alive, by name."""
    versions = {}
    for member in members:
        version = parse(member.version)
        if member.server and member.alive and member.name != node and version is not None:
            versions[member.name] = version
    return versions
