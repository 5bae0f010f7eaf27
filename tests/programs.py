"""What a test does about a program that the box lacks: it is skipped, and in the gate it fails.

The *gate* is a run with `NODEAGENT_GATE=1`, as .ci/run makes it. A skip there would be green
without having tested anything.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import NoReturn

import pytest


def missing(reason: str) -> NoReturn:
    """End the running test for lack of a program. `reason` says which, and how to get it."""
    __tracebackhide__ = True  # pytest then names the line that needs the program
    if os.environ.get("NODEAGENT_GATE") == "1":
        pytest.fail(f"{reason} (with NODEAGENT_GATE=1, that is a failure)", pytrace=False)
    pytest.skip(reason)


def need(name: str, *, package: str) -> Path:
    """The path of a program of this Debian package. Without it, the test ends as by `missing`."""
    __tracebackhide__ = True
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if path is None:
        missing(f"{name} is missing: sudo apt-get install {package}")
    return Path(path)
