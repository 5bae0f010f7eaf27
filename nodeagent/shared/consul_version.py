"""Parses and compares Consul versions: the running version, and the version in the spec."""

from __future__ import annotations

import re

from nodeagent.spec.keys import Consul

Version = tuple[int, int]  # major and minor: all patch releases of a minor version are compatible

# From this version on, Consul answers NXDOMAIN to reverse lookups (in-addr.arpa) of addresses that
# it does not know. If it has recursors, it queries them first.
ANSWERS_REVERSE_LOOKUPS: Version = (1, 17)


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


def is_upgrade(consul: Consul, running: str) -> bool:
    """Whether the spec asks for a newer version than the running one."""
    target = requested_version(consul)
    own = parse(running)
    return target is not None and own is not None and target > own
