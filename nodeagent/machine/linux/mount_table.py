"""Parses tables of mounts in the format of fstab(5), which /proc/PID/mounts has too.

Callers choose the file: each mount namespace has its own table, and the agent's is not that of
the machine.
"""

from __future__ import annotations

import re
from typing import NamedTuple


class MountEntry(NamedTuple):
    mount_point: str
    file_system: str  # its type, such as tmpfs
    options: list[str]


def parse_mount_table(table: str) -> list[MountEntry]:
    """Return a table's entries in their order; of stacked mounts, the topmost is the last."""
    entries = []
    for line in table.split("\n"):
        fields = re.findall(r"[^ \t]+", line)  # other white space is part of a name
        if len(fields) < 3 or fields[0].startswith("#"):
            continue
        options = fields[3].split(",") if len(fields) > 3 else []
        entries.append(MountEntry(_unescape(fields[1]), fields[2], options))
    return entries


def mounted_at_boot(fstab: str) -> list[str]:
    """Return the mount points in /etc/fstab, without swap and those with `noauto`."""
    return [
        entry.mount_point
        for entry in parse_mount_table(fstab)
        if entry.mount_point.startswith("/") and "noauto" not in entry.options
    ]


def _unescape(field: str) -> str:
    """Decode the octal escapes of space, tab, newline and backslash."""
    return re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), field)
