"""Describes a node's changes, assigns each a topic, and packs what nodes publish for each other.

A finding is explained by changes of a matching topic. Nodes publish their latest changes, and a
digest of their baseline. Root on a worker can write anything there, so data from another node is
only shown, and never turned into advice.
"""

from __future__ import annotations

import base64
import difflib
import json
import re
import zlib
from collections.abc import Mapping
from typing import TypedDict

from nodeagent.core import json_text
from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.port_numbers import DNS_ADDRESS
from nodeagent.core.redaction import REDACTED, redact, shorten
from nodeagent.diagnose.baseline.rewriters import find_rewriter, settings_in
from nodeagent.diagnose.baseline.snapshots import (
    EMPTY_TEXT,
    ENGINE_BRIDGE,
    TREES,
    HistoryEntry,
    Item,
    ItemDifference,
    Snapshot,
    SnapshotHistory,
    compare,
    parse_snapshot,
    without_implied,
)
from nodeagent.machine.swarm.services import short_image

# -- Changes as JSON

VERSIONED_SUBJECTS = ("file", "package")  # whose changes may show only when they are next used
MAX_VERSIONS = 200
_COMMENT = re.compile(r"(?m)^[ \t]*(# .*|#)?\n")  # without a space, it may be `#!` or `#include`
_ACCEPTING_RULE = re.compile(r"(-j (ACCEPT|RETURN|N?F?LOG)|\b(accept|return|log|counter)$)")
_BLOCKING_RULE = re.compile(r"-j (DROP|REJECT)|\b(drop|reject)\b")


class _FileDetails(TypedDict, total=False):
    """What is known about a changed file. Bundles of release 0.7.0 lack these keys."""

    lines: list[str]  # `+new line` and `-old line`, without secrets
    summary: str  # the sentence without those lines
    rewriter: str  # a key of REWRITERS
    package: str  # whose installation has made the change
    revert_to: float  # the time of a snapshot with the old version; absent if it is not restorable
    in_effect: list[float]  # from when and until when the old version was, in s since 1970


class ReportedChange(_FileDetails):
    """A difference with its description. The keys are part of the format of bundles."""

    subject: str
    name: str
    topic: str
    sentence: str
    at: float  # in s since 1970: when it was made, or else first seen; 0: first seen now
    is_harmless: bool  # this kind of change breaks nothing, such as a rule that accepts more


def changes_since(history: SnapshotHistory, at: float, current: Snapshot) -> list[ReportedChange]:
    """Return how `current` differs from the last snapshot up to a time, oldest change first."""
    first_seen = {}
    for entry in history.entries:
        for difference in entry.differences:
            first_seen[difference.subject, difference.name] = (entry.at, difference.after)
    changes = []
    for difference in without_implied(compare(history.as_of(at), current)):
        seen_at, seen = first_seen.get((difference.subject, difference.name), (0.0, None))
        after = difference.after
        is_the_same = (seen and seen.value) == (after and after.value)
        changes.append(report_difference(difference, seen_at if is_the_same else 0.0, at))
    return sorted(changes, key=lambda change: change["at"] or float("inf"))


def recorded_changes(history: SnapshotHistory) -> list[ReportedChange]:
    """Return every change in the history, oldest first, including those undone later."""
    changes = []
    for entry in history.entries:
        changes += [
            report_difference(each, entry.at) for each in without_implied(entry.differences)
        ]
    return changes


def earlier_versions(
    history: SnapshotHistory, current: Snapshot, now: float
) -> list[ReportedChange]:
    """Return how files and packages differ from each of their recorded versions, oldest first.

    A backup, or a daemon's start, may fail long after a change has become part of the baseline.
    What matters then is the difference from the version with which it last worked.
    """
    unrecorded = HistoryEntry(history.next_snapshot_time(0), compare(history.latest, current))
    changed_at: dict[tuple[str, str], float] = {}
    versions = []
    for entry in (*history.entries, unrecorded):
        for difference in without_implied(entry.differences):
            subject, name, _, after = difference
            if subject in VERSIONED_SUBJECTS and subject in current and topic_of_name(name):
                until = (after and after.at) or (now if entry is unrecorded else entry.at)
                in_effect = [changed_at.get((subject, name), 0.0), until]
                versions.append((difference, entry.at - 1, in_effect))
                changed_at[subject, name] = until
    changes = []
    for (subject, name, before, _), snapshot_at, in_effect in versions[-MAX_VERSIONS:]:
        present = current[subject].get(name)
        if (before and before.value) != (present and present.value):
            change = report_difference(
                ItemDifference(subject, name, before, present), 0.0, snapshot_at
            )
            change["at"], change["in_effect"] = changed_at[subject, name], in_effect
            changes.append(change)
    return changes


def report_difference(
    difference: ItemDifference, seen_at: float, snapshot_at: float = 0.0
) -> ReportedChange:
    """Describe a difference that was first seen at `seen_at` (0: now).

    `snapshot_at` is the time of this node's snapshot with the earlier side, if it may be reverted.
    """
    subject, name, before, after = difference
    change: ReportedChange = {
        "subject": subject,
        "name": name,
        "topic": _topic_of_difference(difference),
        "sentence": describe_change(difference),
        "at": (after.at if after else 0.0) or seen_at,
        "is_harmless": _is_harmless(difference),
    }
    if subject == "file":
        change["lines"] = _changed_lines(difference)
        change["summary"] = describe_change(difference, max_lines=0)
        change["rewriter"] = find_rewriter(name, (before, after))
        if snapshot_at and name.startswith(TREES) and is_restorable(before, after):
            change["revert_to"] = snapshot_at
    return change


def is_restorable(before: Item | None, present: Item | None) -> bool:
    """Whether a snapshot has all that is needed to revert a file."""
    if present and present.value.endswith("directory"):
        return False
    return before is None or bool(before.detail) or " -> " in before.value


def _is_harmless(difference: ItemDifference) -> bool:
    subject, name, before, after = difference
    if subject in ("iptables", "nft"):
        text = f"{name} {after.value if after else ''}"
        if " -N " in name or name.startswith("table ") or "policy accept" in text:
            return True
        if after is None:
            return bool(_BLOCKING_RULE.search(name)) or " -P " in name
        return bool(_ACCEPTING_RULE.search(name))
    if subject == "file" and before and after and before.detail and after.detail:
        has_same_access = before.value.split()[:2] == after.value.split()[:2]
        return has_same_access and _COMMENT.sub("", before.detail) == _COMMENT.sub("", after.detail)
    is_directory = (after or before or ("",))[0].endswith("directory")
    if subject == "file" and is_directory and name.startswith(("/etc/", "/run/")):
        return before is None or after is None  # the files in it are reported themselves
    return before is None and subject in ("package", "unit", "container", "service", "node", "link")


# -- Descriptions

MAX_LINES = 4  # of a file, in the message about it
MAX_CHARACTERS = 300
# Files are kept only if `redact` finds nothing in them. It cannot take the word after `password`
# for a secret in prose, but in a configuration file it is one. Any variable may be a secret too.
_SECRET_SETTING = re.compile(
    r"(?i)((?:pass(?:word|phrase)?|psk|secret|token|key\d?|pw|community)[\"']?[\s=:]+).+"
)
_VARIABLE = re.compile(r"((?:export )?(?!PATH=|(?i:\w+_proxy)=)\w+=).+")
_VARIABLE_FILES = ("/etc/environment", "/etc/default/", "/etc/profile")
_SUBJECT_TITLES = {
    "iptables": "firewall:",
    "nft": "firewall: nft",
    "file": "",
    "resolver": "resolver of",
}


def describe_change(difference: ItemDifference, *, max_lines: int = MAX_LINES) -> str:
    """Return `mount /data is gone: it was /dev/sdb ext4 rw`, and the like."""
    subject, name, before, after = difference
    title = f"{_SUBJECT_TITLES.get(subject, subject)} {name}".strip()
    if name.endswith(": image"):
        before = before and Item(short_image(before.value))
        after = after and Item(short_image(after.value))
    if subject == "file":
        description = _describe_file_change(difference, max_lines)
    elif before is None:
        description = f"is new: {after.value}" if after and after.value else "is new"
    elif after is None:
        description = f"is gone: it was {before.value}" if before.value else "is gone"
    else:
        description = f"is {after.value or 'empty'}, and was {before.value or 'empty'}"
    if subject == "unit" and after is None:
        description = "is stopped"
    return shorten(f"{title} {description}", MAX_CHARACTERS)


def _describe_file_change(difference: ItemDifference, max_lines: int) -> str:
    _, _, before, after = difference
    if after is None:
        return "is gone"
    lines = "; ".join(_changed_lines(difference)[:max_lines])
    mode, owner, content = f"{after.value} ".split(" ", 2)
    if before is None:
        content_summary = lines or (content if content.startswith("->") else "")
        return f"is new: {content_summary.strip()}" if content_summary else "is new"
    old_mode, old_owner, old_content = f"{before.value} ".split(" ", 2)
    if content == old_content:
        if mode != old_mode:
            return f"has mode {mode}, and had {old_mode}"
        return f"belongs to {owner}, and belonged to {old_owner}"
    if "->" in content + old_content or "directory" in content + old_content:
        return f"is {_describe_file_type(content)}, and was {_describe_file_type(old_content)}"
    if after.detail == EMPTY_TEXT:
        return "was emptied"
    return f"was edited: {lines}" if lines else "was edited"


def _describe_file_type(content: str) -> str:
    if content.startswith("->"):
        return f"a link to {content[3:].strip()}"
    return "a directory" if content.startswith("directory") else "a file"


def _changed_lines(difference: ItemDifference) -> list[str]:
    """Return `+new line` and then `-old line` for a file, without comments and secrets.

    Returns [] if the text of either version was not kept.
    """
    _, path, before, after = difference
    texts = [item.detail if item else EMPTY_TEXT for item in (before, after)]
    if not all(texts):
        return []
    old, new = map(settings_in, texts)
    lines = []
    for line in list(difflib.unified_diff(old, new, n=0))[2:]:
        if line.startswith(("+", "-")):
            text = _SECRET_SETTING.sub(rf"\1{REDACTED}", line[1:])
            if path.startswith(_VARIABLE_FILES) and (variable := _VARIABLE.match(text)):
                text = variable[1] + REDACTED
            lines.append(shorten(line[0] + text, MAX_CHARACTERS))
    return sorted(lines, key=lambda line: line[0])


# -- Topics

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


def _topic_of_difference(difference: ItemDifference) -> str:
    """Return the topic of a difference; "" where it has none."""
    subject, name, _, _ = difference
    if subject == "sysctl":
        return "network" if name.startswith("net.") else "kernel"
    if subject == "file" and not name.startswith(("/etc/", "/run/", "/usr/share/", "/usr/local/")):
        return "disks"  # a container mounts it
    if subject == "unit":
        return topic_of_name(name) or "units"
    return _TOPIC_BY_SUBJECT.get(subject) or topic_of_name(name)


# -- Data published for peers

MAX_PACKED_BYTES = 32_768  # each worker reads it in each round
MAX_UNPACKED_BYTES = 524_288
MAX_CHANGES = 12  # that a node publishes: servers read them in each round
_COMPARED_SUBJECTS = (
    "mount",
    "link",
    "routing rule",
    "queue",
    "iptables",
    "nft",
    "sysctl",
    "port",
    "unit",
)
_COMPARED_IF_IN_TOPIC = ("file", "package")
_MACHINE_SPECIFIC_FILE = re.compile(
    r"^/etc/(hosts|hostname|fstab|netplan|network|systemd/network)|\.key$"
)
# iptables-save leaves a single word unquoted.
_FREE_TEXT = re.compile(r'"(?:[^"\\]|\\.)*"|(?:(?<=--comment )|(?<=-prefix ))[^\s"]+')
_COMPARED_SYSCTLS = re.compile(
    r"net\.(bridge|ipv4\.(ip_|icmp_|conf\.(all|default)))|vm\.overcommit"
)


@frozen_dataclass
class BaselineDigest:
    """The baseline of a healthy node, in the form in which its peers compare themselves with it.

    It is the part of a snapshot that should be the same on all nodes of a role, without the text
    of any file or the comment of any firewall rule.
    """

    node: str
    at: float  # in s since 1970
    snapshot: Snapshot
    passed_probes: tuple[str, ...]  # the names of the active probes that passed there

    def dump(self) -> str:
        """Return the digest as one line of compressed base64; "" if that would be too long."""
        text = json.dumps([self.node, self.at, comparable_part(self.snapshot), self.passed_probes])
        packed = base64.b64encode(zlib.compress(text.encode())).decode()
        return packed if len(packed) <= MAX_PACKED_BYTES else ""

    @classmethod
    def parse(cls, packed: str) -> BaselineDigest | None:
        """Read what `dump` returned; None for anything else."""
        if len(packed.strip()) > MAX_PACKED_BYTES:
            return None
        try:
            text = (
                zlib.decompressobj()
                .decompress(base64.b64decode(packed), MAX_UNPACKED_BYTES)
                .decode()
            )
            node, at, snapshot, passed_probes = json_text.parse(text)
            name = one_line(str(node))[:63]
            items = comparable_part(parse_snapshot(snapshot))
            return cls(name, json_text.valid_seconds(at), items, tuple(map(str, passed_probes)))
        except (ValueError, TypeError, AttributeError, IndexError, zlib.error):
            return None


def comparable_part(snapshot: Snapshot) -> Snapshot:
    """Return the part of a snapshot that is compared with a peer's."""
    part: Snapshot = {}
    for subject in (*_COMPARED_SUBJECTS, *_COMPARED_IF_IN_TOPIC, "resolver"):
        if subject in snapshot:
            items = snapshot[subject].items()
            part[subject] = {
                _without_free_text(name): Item(_without_free_text(item.value))
                for name, item in items
                if _is_comparable(subject, name, item)
            }
    return part


def _without_free_text(text: str) -> str:
    """Return a firewall rule without its comment and strings, and a mount without a password."""
    return redact(_FREE_TEXT.sub("…", text))


def _is_comparable(subject: str, name: str, item: Item) -> bool:
    if subject == "sysctl":
        return bool(_COMPARED_SYSCTLS.match(name))
    if subject == "routing rule" and f" from {DNS_ADDRESS} " in name:
        return False  # the step `dns` creates a rule for each subnet that its own node is in
    if subject == "file":
        mode, _, _ = item.value.split(" ", 2)
        is_world_readable = int(mode, 8) & 0o004  # the hash of a secret can give it away
        if (
            not is_world_readable
            or _MACHINE_SPECIFIC_FILE.search(name)
            or not name.startswith("/etc/")
        ):
            return False
    if subject in _COMPARED_IF_IN_TOPIC:
        return bool(_topic_of_difference(ItemDifference(subject, name, None, item)))
    return not ENGINE_BRIDGE.search(name)


def dump_changes(changes: list[ReportedChange]) -> str:
    """Return the JSON that a node publishes: how many changes it has recorded, and the latest."""
    last = [[change["at"], shorten(change["sentence"], 120)] for change in changes[-MAX_CHANGES:]]
    return json.dumps({"count": len(changes), "last": last})


def parse_changes(text: str) -> tuple[int, list[tuple[float, str]]]:
    """Return the count and the (time, message) pairs of `dump_changes`; (0, []) if invalid."""
    try:
        data = json_text.parse(text)
        last = [
            (json_text.valid_seconds(at), one_line(str(message))[:MAX_CHARACTERS])
            for at, message in data["last"][:MAX_CHANGES]
        ]
        return int(data["count"]), last
    except (ValueError, TypeError, KeyError, OverflowError):
        return 0, []
