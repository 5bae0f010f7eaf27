"""What a difference has to do with. A finding is explained by a difference of its own topic."""

from __future__ import annotations

import re
from collections.abc import Mapping

from nodeagent.diagnose.baseline.snapshots import Difference

_SUBJECTS = {
    **dict.fromkeys(("link", "address", "route", "routing rule", "neighbour", "queue"), "network"),
    **dict.fromkeys(("iptables", "nft"), "network"),
    **dict.fromkeys(("node", "service", "maintenance"), "swarm"),
    "mount": "disks",
    "resolver": "names",
    "container": "containers",
    "port": "ports",
}
#: What the path of a file, or the name of a package or a unit, has in it; the first that fits.
_WORDS: Mapping[str, str] = {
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
_TOPICS = {topic: re.compile(words) for topic, words in _WORDS.items()}


def of_file(path: str) -> str:
    """Return a file's topic; "" where it has none."""
    return next((topic for topic, words in _TOPICS.items() if words.search(path)), "")


def of(difference: Difference) -> str:
    """Return the topic of a difference; "" where it has none."""
    subject, name, _, _ = difference
    if subject == "sysctl":
        return "network" if name.startswith("net.") else "kernel"
    if subject == "file" and not name.startswith(("/etc/", "/run/", "/usr/share/", "/usr/local/")):
        return "disks"  # a container has it
    if subject == "unit":
        return of_file(name) or "units"
    return _SUBJECTS.get(subject) or of_file(name)
