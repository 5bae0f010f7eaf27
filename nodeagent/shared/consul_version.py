"""Parses and compares Consul versions: the running version, and the version in the spec."""

from __future__ import annotations

import re

from nodeagent.core.quantities import version_numbers
from nodeagent.spec.keys import Consul

Version = tuple[int, int]  # major and minor: all patch releases of a minor version are compatible

# From this version on, Consul answers NXDOMAIN to reverse lookups (in-addr.arpa) of addresses that
# it does not know. If it has recursors, it queries them first.
ANSWERS_REVERSE_LOOKUPS: Version = (1, 17)

RAFT_FLAW = "a worker's root can write to the servers' log (CVE-2021-37219)"
# With the down_policy `extend-cache`, a token that is not cached gets all rights. The policy `deny`
# would avoid that, but no name would resolve while the servers are down.
TOKEN_FLAW = "it accepts any token while the servers are down (consul#11136)"
# The patch releases that fix each flaw, from Consul's changelog. The worst flaw comes first.
_FIRST_FIXED = {
    RAFT_FLAW: {(1, 8): 15, (1, 9): 9, (1, 10): 2},
    TOKEN_FLAW: {(1, 8): 17, (1, 9): 11, (1, 10): 4},
}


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


def security_flaws(version: str) -> list[str]:
    """Return the known flaws that break the access control of this version, the worst first."""
    major, minor, patch = version_numbers(f"{version}.0.0")[:3]
    flaws = []
    for flaw, first_fixed in _FIRST_FIXED.items():
        if (major, minor) in first_fixed:
            is_affected = patch < first_fixed[major, minor]
        else:
            is_affected = (major, minor) < min(first_fixed)
        if is_affected:
            flaws.append(flaw)
    return flaws


def is_upgrade(consul: Consul, running: str) -> bool:
    """Whether the spec asks for a newer version than the running one."""
    target = requested_version(consul)
    own = parse(running)
    return target is not None and own is not None and target > own
