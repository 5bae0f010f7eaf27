"""A container's mounts, compared with the machine's paths and with its image's files."""

from __future__ import annotations

import json
from typing import Any

import pytest

from nodeagent.diagnose.collect import CLOCK, Context
from nodeagent.diagnose.use import mounts
from nodeagent.machine.probes.protocol import Stat
from nodeagent.shared.findings import Facts, Finding
from tests.unit.diagnose.cases.functional import stale
from tests.unit.diagnose.limits.test_limits import FOLDER, ID, NOW, container, machine

INSIDE = "/proc/900/root/app"
IMAGE = f"/var/lib/docker/rootfs/overlayfs/{ID}"
LONG_AGO = NOW - 9999
RESTART = "docker service update --detach --force web  # on a server"


def directory(inode: int, device: int = 1) -> Stat:
    return Stat(0o755, 0, 4096, LONG_AGO, is_directory=True, device=device, inode=inode)


def file(inode: int, text: str, at: float = LONG_AGO) -> tuple[Stat, str]:
    return Stat(0o644, 0, len(text), at, device=1, inode=inode), text


def findings(paths: dict[str, Any], source: str = "/srv/app", kind: str = "bind") -> list[Finding]:
    """Return the findings for a task that has `source` at /app."""
    config = json.loads(container()[f"{FOLDER}/config.v2.json"])
    config["MountPoints"] = {"/app": {"Source": source, "RW": True, "Type": kind}}
    probes = machine(
        {
            f"{FOLDER}/config.v2.json": json.dumps(config),
            "/proc/900/mounts": "/dev/sda /app ext4 rw 0 0\n",
            "/": directory(2),
        }
    )
    for path, value in paths.items():
        if isinstance(value, Stat):
            probes.stats[path] = value
        else:
            probes.stats[path], probes.files[path] = value
    context = Context(probes)
    sources = (CLOCK, mounts.STALE_MOUNTS, mounts.HIDDEN_FILES)
    return list(
        mounts.mount_findings(Facts({each.name: each.read(context) for each in sources}, {}))
    )


def outline(found: list[Finding]) -> str:
    """Return the severities, and what the fixes do."""
    words = []
    for each in found:
        words.append(str(each.severity))
        for fix in map(str, each.fix):
            words.append("save" if f" cp -a {INSIDE} " in fix else fix.replace(RESTART, "restart"))
    return " ".join(words)


WRITTEN = {INSIDE: directory(7), f"{INSIDE}/rows": file(8, "1")}
IN_IMAGE = {IMAGE: directory(1), f"{IMAGE}/app": directory(3), f"{IMAGE}/app/a": file(4, "v2")}
EMPTY = {INSIDE: directory(7), "/srv/app": directory(7), **IN_IMAGE}
STORIES: dict[str, tuple[dict[str, Any], str]] = {
    "the same directory": ({**WRITTEN, "/srv/app": directory(7)}, ""),
    "an edited file": ({INSIDE: file(7, "old"), "/srv/app": file(8, "new")}, "warn restart"),
    "an equal file": ({INSIDE: file(7, "old"), "/srv/app": file(8, "old")}, ""),
    "a new socket": ({INSIDE: file(7, ""), "/srv/app": file(8, "")}, "warn restart"),
    "a file that it has written": (
        {INSIDE: file(7, "own", NOW), "/srv/app": file(8, "new")},
        "warn save restart",
    ),
    "a deleted file": ({INSIDE: file(7, "old")}, "warn save"),
    "a replaced directory": ({**WRITTEN, "/srv/app": directory(9)}, "warn save restart"),
    "a disk over its files": ({**WRITTEN, "/srv/app": directory(2, 5)}, "fail save restart"),
    "a disk over no files": ({INSIDE: directory(7), "/srv/app": directory(2, 5)}, "fail restart"),
    "an unmounted disk": ({**WRITTEN, INSIDE: directory(2, 5), "/srv/app": directory(7)}, "fail"),
    "an empty directory over the image's files": (EMPTY, "warn"),
    "one that is meant to be empty": ({**EMPTY, f"{INSIDE}/.keep": file(9, "")}, ""),
    "one over an empty file": ({**EMPTY, f"{IMAGE}/app/a": file(4, "")}, ""),
}


@pytest.mark.parametrize(("paths", "expected"), STORIES.values(), ids=STORIES)
def test_a_bind_mount_is_compared(paths: dict[str, Any], expected: str) -> None:
    assert outline(findings(paths)) == expected


def test_an_upgrade_of_the_time_zones_is_not_a_fault() -> None:
    assert not findings({INSIDE: file(7, "a"), "/etc/localtime": file(8, "b")}, "/etc/localtime")


@pytest.mark.parametrize(
    ("copy", "expected"),
    [(file(8, "v1", 5), "info"), (file(8, "v2", 5), ""), (file(8, "own", NOW), "")],
    ids=["from an earlier image", "equal", "written since"],
)
def test_a_volume_is_compared_only_with_the_image(copy: tuple[Stat, str], expected: str) -> None:
    """The inode of its source differs, as with a `subpath`."""
    paths = {**EMPTY, "/srv/app": directory(9), f"{INSIDE}/a": copy}
    assert outline(findings(paths, kind="volume")) == expected


def test_no_restart_is_advised_while_another_mount_would_be_lost() -> None:
    both = [*stale("replaced")["meant.mounts"], *stale("deleted", target="/key")["meant.mounts"]]
    [found] = mounts.mount_findings(Facts({"meant.mounts": both, "clock": {"now": NOW}}, {}))
    assert [fix.risk for fix in found.fix] == ["safe", "safe"]
