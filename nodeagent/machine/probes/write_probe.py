"""Tests whether directories are writable, with unnamed temporary files that leave no trace.

A separate process does the writing: a process that writes to a frozen file system cannot be killed,
and that must not keep `diagnose` from exiting.
"""

from __future__ import annotations

import json
import select
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import astuple

from nodeagent.machine.probes.protocol import WriteTarget

# It prints one line for each directory: the error, or nothing. For O_TMPFILE, see open(2).
_PROBE_SCRIPT = """
import json, os, stat, sys
os.setgroups(())
for path, source, uid, gid, is_written in json.loads(sys.argv[1]):
    try:
        fd = os.open(path, os.O_PATH)
        if source and os.stat(source).st_dev != os.fstat(fd).st_dev:
            raise OSError(0, "the container has another disk there than this machine")
        os.setegid(gid)
        os.seteuid(uid)
        if stat.S_ISSOCK(os.fstat(fd).st_mode):
            if not os.access(f"/proc/self/fd/{fd}", os.W_OK, effective_ids=True):
                raise OSError(0, "Permission denied")
        elif os.path.isdir(fd):
            flags = os.O_TMPFILE | os.O_WRONLY if is_written else os.O_RDONLY
            with open(os.open(".", flags, 0o600, dir_fd=fd), "wb", 0) as file:
                file.write(bytes(4096))
    except IsADirectoryError:  # it was only to be opened
        print(flush=True)
    except OSError as error:
        print(error.strerror, flush=True)
    else:
        print(flush=True)
    os.seteuid(0)
"""


def try_writes(directories: Sequence[WriteTarget], timeout_s: float) -> list[str]:
    """Return the error for each directory, or ""; the list ends at the first one that hangs."""
    job = json.dumps([astuple(directory) for directory in directories])
    process = subprocess.Popen(
        (sys.executable, "-I", "-S", "-c", _PROBE_SCRIPT, job),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        bufsize=0,
    )
    errors: list[str] = []
    deadline = time.monotonic() + timeout_s
    with process.stdout or open("/dev/null", "rb") as output:
        for _ in directories:
            if not select.select([output], [], [], max(deadline - time.monotonic(), 0))[0]:
                process.kill()
                return [*errors, f"no answer within {timeout_s:g} s"]
            line = output.readline()
            if not line:
                break
            errors.append(line.decode().strip())
    process.wait()
    return errors
