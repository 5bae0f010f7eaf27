"""Prints the files that a machine and its containers can reach, as JSON. Not part of the program.

Its arguments are a directory of the machine, and the prefix of the containers' names. It knows
nothing of nodeagent: every path is followed as the kernel follows it for any other program.
"""

from __future__ import annotations

import json
import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path


def walk(path: Path, name: str) -> Iterator[tuple[str, list[object]]]:
    """Yield each path with its device, inode, owner, group, mode and text. Links are followed."""
    if not path.exists():  # a dangling link
        return
    found = path.stat()
    text = path.read_text("utf-8") if stat.S_ISREG(found.st_mode) else ""
    yield name, [found.st_dev, found.st_ino, found.st_uid, found.st_gid, found.st_mode, text]
    if stat.S_ISDIR(found.st_mode):
        for child in os.listdir(path):
            yield from walk(path / child, f"{name}/{child}")


def containers(prefix: str) -> Iterator[dict[str, object]]:
    ids = subprocess.check_output(["docker", "ps", "-qf", f"name=^{prefix}"], text=True).split()
    if not ids:
        return
    for each in json.loads(subprocess.check_output(["docker", "inspect", *ids])):
        yield {
            "id": each["Id"],
            "stack": each["Config"]["Labels"]["com.docker.stack.namespace"],
            "files": dict(walk(Path(f"/proc/{each['State']['Pid']}/root/data"), "/data")),
        }


if __name__ == "__main__":
    top, prefix = sys.argv[1:]
    print(json.dumps({"files": dict(walk(Path(top), top)), "containers": [*containers(prefix)]}))
