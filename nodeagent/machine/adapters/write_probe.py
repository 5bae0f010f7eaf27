"""Tries whether directories can be written to, with files that have no name and leave nothing.

A process of its own does it: one that writes to a frozen disk cannot be ended, and must not keep
`diagnose` from ending.
"""

from __future__ import annotations

import json
import select
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import astuple

from nodeagent.machine.probe_protocol import Place

# It prints a line for each place: what is wrong, or nothing. O_TMPFILE is in open(2).
_TRY = """
import json, os, stat, sys
os.setgroups(())
for path, source, uid, gid, is_written in json.loads(sys.argv[1]):
    try:
        place = os.open(path, os.O_PATH)
        if source and os.stat(source).st_dev != os.fstat(place).st_dev:
            raise OSError(0, "the container has another disk there than this machine")
        os.setegid(gid)
        os.seteuid(uid)
        if stat.S_ISSOCK(os.fstat(place).st_mode):
            if not os.access(f"/proc/self/fd/{place}", os.W_OK, effective_ids=True):
                raise OSError(0, "Permission denied")
        elif os.path.isdir(place):
            flags = os.O_TMPFILE | os.O_WRONLY if is_written else os.O_RDONLY
            with open(os.open(".", flags, 0o600, dir_fd=place), "wb", 0) as file:
                file.write(bytes(4096))
    except IsADirectoryError:  # it was only to be opened
        print(flush=True)
    except OSError as error:
        print(error.strerror, flush=True)
    else:
        print(flush=True)
    os.seteuid(0)
"""


def try_writes(places: Sequence[Place], timeout_s: float) -> list[str]:
    """Return for each place what is wrong with it, or ""; none for those behind one that hangs."""
    job = json.dumps([astuple(place) for place in places])
    process = subprocess.Popen(
        (sys.executable, "-I", "-S", "-c", _TRY, job),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        bufsize=0,
    )
    troubles: list[str] = []
    deadline = time.monotonic() + timeout_s
    with process.stdout or open("/dev/null", "rb") as output:
        for _ in places:
            if not select.select([output], [], [], max(deadline - time.monotonic(), 0))[0]:
                process.kill()
                return [*troubles, f"no answer within {timeout_s:g} s"]
            line = output.readline()
            if not line:
                break
            troubles.append(line.decode().strip())
    process.wait()
    return troubles
