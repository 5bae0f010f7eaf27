"""What nodes tell each other: a sketch of one that is well, and each one's last changes.

A sketch is the part of a picture in which nodes of one role are alike, without any file's text. A
worker's root can write anything, so what comes from another node is shown and never advised.
"""

from __future__ import annotations

import base64
import json
import re
import zlib
from dataclasses import dataclass

from nodeagent.diagnose.baseline import describe_change, topics
from nodeagent.diagnose.baseline.change_report import Change
from nodeagent.diagnose.baseline.snapshot_history import parse_picture
from nodeagent.diagnose.baseline.snapshots import ENGINE_BRIDGE, Difference, Item, Picture
from nodeagent.machine import json_text
from nodeagent.machine.terminal_text import one_line

MAX_PACKED_BYTES = 32_768  # each worker reads it in each round
MAX_BYTES = 524_288
MAX_CHANGES = 12  # that a node tells of: servers read them in each round
_ALIKE = ("mount", "link", "routing rule", "queue", "iptables", "nft", "sysctl", "port", "unit")
_WITH_TOPIC = ("file", "package")
_OF_ONE_MACHINE = re.compile(r"^/etc/(hosts|hostname|fstab|netplan|network|systemd/network)|\.key$")
_SETTINGS = re.compile(r"net\.(bridge|ipv4\.(ip_|icmp_|conf\.(all|default)))|vm\.overcommit")


@dataclass(frozen=True)
class Sketch:
    """A node that is well."""

    node: str
    at: float  # in s since 1970
    picture: Picture
    worked: tuple[str, ...]  # the names of the trials that succeeded there

    def dump(self) -> str:
        """Return it as one line; "" if that would be too long."""
        text = json.dumps([self.node, self.at, alike(self.picture), self.worked])
        packed = base64.b64encode(zlib.compress(text.encode())).decode()
        return packed if len(packed) <= MAX_PACKED_BYTES else ""

    @classmethod
    def parse(cls, packed: str) -> Sketch | None:
        """Read what `dump` returned; None for anything else."""
        if len(packed.strip()) > MAX_PACKED_BYTES:
            return None
        try:
            text = zlib.decompressobj().decompress(base64.b64decode(packed), MAX_BYTES).decode()
            node, at, picture, worked = json_text.parse(text)
            name = one_line(str(node))[:63]
            items = alike(parse_picture(picture))
            return cls(name, json_text.time_of(at), items, tuple(map(str, worked)))
        except (ValueError, TypeError, AttributeError, IndexError, zlib.error):
            return None


def alike(picture: Picture) -> Picture:
    """Return the part of a picture that is compared with another node's."""
    part: Picture = {}
    for subject in (*_ALIKE, *_WITH_TOPIC, "resolver"):
        if subject in picture:
            items = picture[subject].items()
            part[subject] = {
                name: Item(item.value) for name, item in items if _is_alike(subject, name, item)
            }
    return part


def _is_alike(subject: str, name: str, item: Item) -> bool:
    if subject == "sysctl":
        return bool(_SETTINGS.match(name))
    if subject == "file":
        mode, _, _ = item.value.split(" ", 2)
        is_for_all = int(mode, 8) & 0o004  # the digest of a secret tells of it
        if not is_for_all or _OF_ONE_MACHINE.search(name) or not name.startswith("/etc/"):
            return False
    if subject in _WITH_TOPIC:
        return bool(topics.of(Difference(subject, name, None, item)))
    return not ENGINE_BRIDGE.search(name)


def dump_changes(changes: list[Change]) -> str:
    """Return what a node tells of its changes: how many it keeps, and the last ones."""
    last = [[change["at"], change["sentence"][:120]] for change in changes[-MAX_CHANGES:]]
    return json.dumps({"count": len(changes), "last": last})


def parse_changes(text: str) -> tuple[int, list[tuple[float, str]]]:
    """Read what `dump_changes` returned; no changes for anything else."""
    try:
        data = json_text.parse(text)
        last = [
            (json_text.time_of(at), one_line(str(sentence))[: describe_change.LONGEST])
            for at, sentence in data["last"][:MAX_CHANGES]
        ]
        return int(data["count"]), last
    except (ValueError, TypeError, KeyError, OverflowError):
        return 0, []
