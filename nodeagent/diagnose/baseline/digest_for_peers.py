"""Defines what nodes publish for each other: a digest of a baseline, and their latest changes.

A digest is the part of a snapshot that should be the same on all nodes of a role, without the text
of any file or a firewall rule's comment. Root on a worker can write anything, so data from another
node is only shown, and never turned into advice.
"""

from __future__ import annotations

import base64
import json
import re
import zlib

from nodeagent.core import json_text
from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.port_numbers import DNS_ADDRESS
from nodeagent.core.redaction import redact, shorten
from nodeagent.diagnose.baseline import change_topics, describe_change
from nodeagent.diagnose.baseline.changes_as_json import ReportedChange
from nodeagent.diagnose.baseline.compare_snapshots import ENGINE_BRIDGE, Difference, Item, Snapshot
from nodeagent.diagnose.baseline.snapshot_history import parse_snapshot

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
    """The baseline of a healthy node, in the form in which its peers compare themselves with it."""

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
        return False  # the step `dns` makes one for each subnet that its own node is in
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
        return bool(change_topics.topic_of_difference(Difference(subject, name, None, item)))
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
            (json_text.valid_seconds(at), one_line(str(message))[: describe_change.MAX_CHARACTERS])
            for at, message in data["last"][:MAX_CHANGES]
        ]
        return int(data["count"]), last
    except (ValueError, TypeError, KeyError, OverflowError):
        return 0, []
