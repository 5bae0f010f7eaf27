"""Times a command inside a machine: `stopwatch warm|cold ROUNDS COMMAND…`. Not part of the program.

It prints the seconds of each round. With `cold`, the page cache has nothing of the program and of
Python before each round; with `warm`, it has what the command needs.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import time
from pathlib import Path

PROGRAM = Path("/opt/nodeagent")  # not imported: earlier releases have `paths` in another place
WARNINGS = 4  # the exit code of a `diagnose` that found something: it has done all its work


def forget_files() -> None:
    """Take the program and Python out of the page cache, as far as no process has them mapped.

    What was written less than half a minute ago may not be on the disk yet, and then stays, too.
    """
    for top in (PROGRAM, Path(sysconfig.get_path("stdlib")), Path(sys.executable)):
        for path in (top, *top.rglob("*")):
            if path.is_file():
                file = os.open(path, os.O_RDONLY)
                os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
                os.close(file)


def run(command: list[str]) -> None:
    """Run the command to its end; ends this program if it fails."""
    completed = subprocess.run(command, stdout=subprocess.DEVNULL, check=False)
    if completed.returncode not in (0, WARNINGS):
        sys.exit(f"{' '.join(command)}: exit {completed.returncode}")


def main() -> int:
    cache, rounds, *command = sys.argv[1:]
    run(command)
    for _ in range(int(rounds)):
        if cache == "cold":
            forget_files()
        began = time.perf_counter()
        run(command)
        print(time.perf_counter() - began)
    return 0


if __name__ == "__main__":
    sys.exit(main())
