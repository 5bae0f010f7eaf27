"""What a self-contained file of a release runs first: it says why it cannot run here.

builder.py puts this text into the file as __main__.py, with a call of `main` below it.
Every Python since 3.6 has to be able to read it, so it imports no `annotations`.
"""

import os
import sys

LOWEST_PYTHON = (3, 10)
HIGHEST_PYTHON = (3, 15)  # the file has no compiled modules for a newer one
SOMETHING_OUTSIDE_FAILED = 6  # nodeagent.core.errors.Exit.WAITING


def obstacle(machine: str) -> str:
    """Say what of this computer keeps a file for `machine` from running; or return ""."""
    here = os.uname()
    if here.sysname != "Linux":
        return (
            f"this file is for Linux (on {here.sysname}, install the release's wheel: "
            "pipx install nodeagent-*.whl)"
        )
    version = ".".join(map(str, sys.version_info[:3]))
    if sys.version_info[:2] > HIGHEST_PYTHON:
        highest = ".".join(map(str, HIGHEST_PYTHON))
        return (
            f"python3 is {version} here and this file needs {highest} or older (use a newer "
            "nodeagent, or run this file with another python3)"
        )
    if sys.version_info < LOWEST_PYTHON:
        lowest = ".".join(map(str, LOWEST_PYTHON))
        return (
            f"python3 is {version} here and nodeagent needs {lowest} or newer (use Debian 12, "
            "Ubuntu 22.04 or newer; or run this file with another python3)"
        )
    if here.machine != machine:
        return (
            f"this file is for {machine} and this machine is {here.machine} (take the release's "
            f"file for {here.machine}; where there is none, install its wheel with pip)"
        )
    if "CS_GNU_LIBC_VERSION" not in os.confstr_names:
        return "this file needs glibc, as Debian has it (install the release's wheel with pip)"
    return ""


def main(machine: str) -> None:
    """Unpack the program, unless that was done before, and run it."""
    problem = obstacle(machine)
    if not problem:
        import _bootstrap  # type: ignore[import-not-found]  # shiv's

        try:
            _bootstrap.bootstrap()
        except (OSError, RuntimeError) as error:  # RuntimeError: there is no home directory
            if "nodeagent" in sys.modules:
                raise  # it was unpacked, and this is its own
            problem = f"could not unpack itself: {error} (set SHIV_ROOT to a directory of yours)"
    print(f"nodeagent: {problem}", file=sys.stderr)
    sys.exit(SOMETHING_OUTSIDE_FAILED)
