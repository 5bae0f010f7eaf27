"""The subject `file` of a picture: all below /etc, and what containers have of this machine.

A file's value is `MODE OWNER CONTENT`, where the content is a digest, `-> TARGET` of a link, or the
kind of what is neither. Its text is kept, too, if it is short, everybody may read it, nothing in it
looks like a secret, and it has to do with what a node is for (topics.py).
"""

from __future__ import annotations

from nodeagent import paths
from nodeagent.diagnose.baseline import capture_workloads, topics
from nodeagent.diagnose.baseline.snapshots import Item, Items, View
from nodeagent.machine.redaction import Redactor

TREES = (
    *("/etc", "/run/systemd/system", "/run/systemd/resolved.conf.d"),
    *("/usr/share/keyrings", "/usr/local/share/ca-certificates", "/usr/local/sbin"),
)
# What programs write by themselves.
LEFT_OUT = (
    *("/etc/ssl/certs/*.[0-9]", "/etc/alternatives/*.gz", "/etc/ld.so.cache", "/etc/adjtime"),
    *("/etc/lvm/archive", "/etc/.*", "/etc/*-"),
)
MAX_FILES = 5000
MAX_HASHED_BYTES = 1 << 20  # of a bigger file, its size and time stand for its content
MAX_TEXT_BYTES = 16_384
ALL_TEXTS_BYTES = 262_144
DIGITS = 12
HASH_S = 5.0
EMPTY = "\0"  # in `more`, where "" means that the text is not kept
_KINDS = {"d": "directory", "s": "socket"}
_FIELDS = "%p\\0%y %m %U:%G %s %C@ %l\\0"


def files(view: View) -> Items:
    """Return them by their paths; `at` is when the kernel last noted a change of one."""
    earlier = view.earlier.get("file", {})
    items = {}
    unread = []
    for path, fields in _listed(view):
        kind, mode, owner, size, changed_at, target = fields.split(" ", 5)
        item = Item(f"{mode} {owner}", float(changed_at))
        if kind == "l":
            items[path] = item._replace(value=f"{item.value} -> {target}")
        elif kind != "f":
            items[path] = item._replace(value=f"{item.value} {_KINDS.get(kind, 'device')}")
        elif path in earlier and earlier[path].at == item.at:
            items[path] = earlier[path]
        elif int(size) > MAX_HASHED_BYTES or not path.startswith(TREES):
            items[path] = item._replace(value=f"{item.value} file")
        else:
            items[path] = item
            unread.append(path)
    _read(view, items, unread)
    return items


def _listed(view: View) -> list[tuple[str, str]]:
    """Return each path with _FIELDS."""
    left_out = [word for pattern in LEFT_OUT for word in ("-path", pattern, "-prune", "-o")]
    mounted = sorted(
        path for path in capture_workloads.mounted_paths(view) if not path.startswith(TREES)
    )
    single = (str(paths.ENGINE_SOCKET), view.data_root, "/tmp", *mounted)
    listed: list[str] = []
    for words in ((*TREES, *left_out), (*single, "-maxdepth", "0")):
        search = 'find "$@" 2>/dev/null; :'  # some are not there
        printed = view.probes.run("sh", "-c", search, "sh", *words, "-printf", _FIELDS)
        listed += printed.split("\0")[:-1]
    return sorted(zip(listed[::2], listed[1::2], strict=True))[:MAX_FILES]


def _read(view: View, items: Items, unread: list[str]) -> None:
    """Add the digest to these of the items, and the text where that is kept."""
    if not unread:
        return
    hashing = 'sha256sum --zero -- "$@" 2>/dev/null; :'  # one may have gone meanwhile
    printed = view.probes.run("sh", "-c", hashing, "sh", *unread, timeout_s=HASH_S)
    room = ALL_TEXTS_BYTES - sum(len(item.more) for item in items.values())
    for line in printed.split("\0")[:-1]:
        digest, _, path = line.partition("  ")
        item = items[path]
        text = _text(view, path, item) if room > 0 else ""
        room -= len(text)
        items[path] = Item(f"{item.value} {digest[:DIGITS]}", item.at, text)


def _text(view: View, path: str, item: Item) -> str:
    """Return what is kept of a file's text; "" for nothing."""
    is_for_all = int(item.value.split()[0], 8) & 0o004
    if not is_for_all or not topics.of_file(path):
        return ""
    text = view.probes.read(path, MAX_TEXT_BYTES + 1)
    if text is None or len(text.encode()) > MAX_TEXT_BYTES or "\ufffd" in text or "\0" in text:
        return ""
    # What a unit's environment holds, nobody can tell.
    if Redactor().text(text) != text or "Environment=" in text.replace('Environment="HTTP', ""):
        return ""
    return text or EMPTY
