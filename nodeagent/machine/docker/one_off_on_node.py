"""Reads what `exec --new` needs from the node that may run the command.

It runs there: see machine/ssh/calls.py.
"""

import os
import re
import shutil
from typing import Any

from nodeagent.machine.docker.engine_requests import ask_engine_or_none
from nodeagent.machine.ssh.remote_programs import output_of

_LOADER = re.compile(r"^\s*(/\S+) \(", re.MULTILINE)  # in the output of ldd(1)
_LIBRARY = re.compile(r"^\s*(\S+) => (/\S+) \(", re.MULTILINE)


def examine(image: str) -> "dict[str, Any]":
    """Return the fields of `NodeOffer`."""
    found = ask_engine_or_none(f"/images/{image}/json")
    return {
        "files": placeholder_files(),
        "has_image": found is not None,
        "image_environment": ((found or {}).get("Config") or {}).get("Env") or [],
    }


def placeholder_files() -> "dict[str, str]":
    """Return the paths of flock, its loader and its libraries; none if they cannot be found."""
    flock = shutil.which("flock")
    linked = output_of("ldd", flock) if flock else ""
    loader = _LOADER.search(linked)
    if not (flock and loader):
        return {}
    files = {"flock": flock, "loader": loader.group(1), **dict(_LIBRARY.findall(linked))}
    return {name: os.path.realpath(path) for name, path in files.items()}
