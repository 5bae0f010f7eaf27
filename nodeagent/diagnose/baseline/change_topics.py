"""Assigns each difference a topic. A finding is explained by differences of a matching topic."""

from __future__ import annotations

import re
from collections.abc import Mapping

from nodeagent.diagnose.baseline.compare_snapshots import Difference

_TOPIC_BY_SUBJECT = {
    **dict.fromkeys(("link", "address", "route", "routing rule", "neighbour", "queue"), "network"),
    **dict.fromkeys(("iptables", "nft"), "network"),
    **dict.fromkeys(("node", "service", "maintenance"), "swarm"),
    "mount": "disks",
    "resolver": "names",
    "container": "containers",
    "port": "ports",
}
#: By topic, a pattern for a file's path or a package's or unit's name. The first match wins.
_PATTERNS: Mapping[str, str] = {
    "": r"^/etc/nodeagent|nodeagent.*\.(service|socket|target)$",
    "names": r"resolv|^/etc/(hosts|hostname|gai\.conf)$|nss|dnsmasq|unbound|bind9|nscd",
    "engine": r"docker|containerd|\brunc\b",
    "network": r"netplan|network|NetworkManager|ufw|firewalld|nftables|iptables|iproute2|wireguard",
    "kernel": r"sysctl|modprobe|modules-load|linux-image|/etc/default/grub|security/limits",
    "disks": r"fstab|crypttab|\.mount$|^/tmp$",
    "packages": r"\bapt\b|dpkg|keyring|gpg|\bsqv\b|^/etc/environment$",
    "certificates": r"ca-certificates|ssl|gnutls",
    "time": r"timesync|chrony|\bntp|localtime|timezone",
    "units": r"systemd",
}
_COMPILED_PATTERNS = {topic: re.compile(pattern) for topic, pattern in _PATTERNS.items()}


def topic_of_name(path: str) -> str:
    """Return the topic of a file's path, or of a package's or unit's name; "" if it has none."""
    return next(
        (topic for topic, pattern in _COMPILED_PATTERNS.items() if pattern.search(path)), ""
    )


def topic_of_difference(difference: Difference) -> str:
    """Return the topic of a difference; "" where it has none."""
    subject, name, _, _ = difference
    if subject == "sysctl":
        return "network" if name.startswith("net.") else "kernel"
    if subject == "file" and not name.startswith(("/etc/", "/run/", "/usr/share/", "/usr/local/")):
        return "disks"  # a container mounts it
    if subject == "unit":
        return topic_of_name(name) or "units"
    return _TOPIC_BY_SUBJECT.get(subject) or topic_of_name(name)
