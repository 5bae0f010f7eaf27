"""Parses the Engine's timestamps, such as `2026-11-24T02:32:40.075864602Z`."""

from __future__ import annotations

import re
from datetime import datetime


def parse_timestamp(text: str) -> float:
    """Return a timestamp of the Engine in whole s since 1970; 0 for Go's zero time.

    Raises ValueError for any other text.
    """
    if text.startswith("0001"):
        return 0.0
    whole_seconds = re.sub(r"\.\d+", "", text).replace("Z", "+00:00")
    return datetime.fromisoformat(whole_seconds).timestamp()


def read_time(timestamp: object) -> float:
    """Return a timestamp of the Engine in s since 1970, with its fraction; 0 if it is invalid."""
    try:
        seconds = parse_timestamp(str(timestamp))
    except ValueError:
        return 0.0
    fraction = re.search(r"\.\d+", str(timestamp))
    return seconds + float(fraction[0]) if fraction else seconds
