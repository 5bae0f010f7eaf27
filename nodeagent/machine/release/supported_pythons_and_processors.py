"""The versions of Python and the kinds of processor that a node may have."""

from __future__ import annotations

from nodeagent.core.quantities import version_numbers

# The lowest first: its stable-ABI modules work on all. check_before_start.py can import nothing of
# the program, so it has the lowest once more.
PYTHONS = ("3.10", "3.11", "3.12", "3.13", "3.14")
MIN_PYTHON_TEXT = PYTHONS[0]
MIN_PYTHON = version_numbers(MIN_PYTHON_TEXT)

PROCESSORS = ("x86_64", "aarch64")  # as uname(2) names them
