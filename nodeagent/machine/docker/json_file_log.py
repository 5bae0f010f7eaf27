"""Parses the files of the log driver json-file."""

from __future__ import annotations

from typing import NamedTuple

from nodeagent.core import json_text
from nodeagent.machine.docker.timestamps import parse_timestamp


class LogRecord(NamedTuple):
    at: float  # in s since 1970
    text: str  # with its newline


def parse_record(line: str) -> LogRecord | None:
    """Return the record in a line; None if the line is cut off, or is of another driver."""
    try:
        record = json_text.parse(line)
        return LogRecord(parse_timestamp(str(record["time"])), str(record["log"]))
    except (ValueError, KeyError, TypeError):
        return None
