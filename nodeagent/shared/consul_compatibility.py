"""Says which versions of Consul can run in one cluster while it is upgraded.

Each node installs the version in its spec by itself, one after another, so for a while both
versions run. All limits here concern servers, because workers only forward requests to them. The
test campaign `upgrades` upgrades whole clusters.
"""

from __future__ import annotations

import re

from nodeagent.spec.keys_and_defaults.consul import Consul

Version = tuple[int, int]  # major and minor: all patch releases of a minor version are compatible

# With ACLs enabled, a new leader writes a Raft record of a type (31) that a server older than 1.9
# cannot read. That server panics at once and at each start, until it is upgraded, too.
WRITES_NEW_RECORDS: Version = (1, 14)
READS_NEW_RECORDS: Version = (1, 9)
# From this version on, Consul answers NXDOMAIN to reverse lookups (in-addr.arpa) of addresses that
# it does not know. If it has recursors, it queries them first.
ANSWERS_REVERSE_LOOKUPS: Version = (1, 17)
# HashiCorp's next version for upgrades from 1.8 and 1.9; it has run in a cluster with 1.8.7, and
# with 1.20.
INTERMEDIATE_VERSION = "1.10.12"
# "Each upgrade should jump at most 2 major versions", as HashiCorp calls 1.21, 1.22 and 2.0
# (https://developer.hashicorp.com/consul/docs/upgrade/instructions).
MAX_VERSION_JUMP = 2
LAST_1_X_VERSION: Version = (1, 22)


def parse(text: str) -> Version | None:
    """Return major and minor of a version such as 1.21.0; None for any other text."""
    numbers = re.match(r"v?([0-9]{1,9})\.([0-9]{1,9})(?!\d)", text)
    if numbers is None:
        return None
    return int(numbers[1]), int(numbers[2])


def format_version(version: Version) -> str:
    return f"{version[0]}.{version[1]}"


def official_image(version: Version) -> str:
    """Return HashiCorp's image with the newest patch of this version."""
    return f"hashicorp/consul:{format_version(version)}"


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


def image_tag(image: str) -> str:
    """Return the tag of an image reference; "" for none."""
    without_digest = image.partition("@")[0]
    name = without_digest.rpartition("/")[2]  # a registry before it may have a port
    return name.partition(":")[2]


def requested_version(consul: Consul) -> Version | None:
    """Return the version that the spec asks for.

    It is taken from the image's tag or the archive's name; None if they contain no version.
    """
    if consul.runtime != "binary":
        return parse(image_tag(consul.image))
    named = re.search(r"consul[_-]v?(\d+\.\d+\.\d+)", consul.archive or "")
    return parse(named[1]) if named else None


def is_at_least(running: str, version: Version) -> bool:
    """Whether the running version is this one or newer; False if it cannot be parsed."""
    own = parse(running)
    return own is not None and own >= version


def is_upgrade(consul: Consul, running: str) -> bool:
    """Whether the spec asks for a newer version than the one that runs."""
    target = requested_version(consul)
    own = parse(running)
    return target is not None and own is not None and target > own
