"""Builds journalctl's command line for `nodeagent logs`, and merges the lines of several nodes."""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from nodeagent.core.control_characters import one_line, sanitize
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import redact
from nodeagent.machine.process.output_lines import Event

_TIMESTAMP = re.compile(r"([0-9]{1,11}\.[0-9]+) ")  # as --output=short-unix has it


@frozen_dataclass(kw_only=True)
class LogQuery:
    """Which entries of the journal are wanted."""

    unit: str
    since: float | None  # in s since 1970
    max_entries: int  # of each node, the latest
    follows: bool

    def command(self) -> list[str]:
        """Return the command line. With --follow, journalctl ends when its reader does."""
        # Without --all, an entry with a control character is shown as `[blob data]`.
        words = ["journalctl", f"--unit={self.unit}", "--output=short-unix", "--no-hostname"]
        words += ["--all", "--no-pager"]
        if self.since is None:
            words.append(f"--lines={self.max_entries}")
        else:  # with --lines as well, some versions give the first entries, and others the last
            words.append(f"--since=@{int(self.since)}")
        if self.follows:
            words.append("--follow")
        return words


class _Entry(NamedTuple):
    at: float  # in s since 1970
    lines: list[str]


def log_lines(
    events: Iterable[tuple[str, Event]], nodes: Sequence[str], query: LogQuery
) -> Iterator[str | tuple[str, HostError]]:
    """Yield the lines to print, and each node that has failed with its error.

    Lines are in the order of their times, or as they come if the query follows. With several nodes,
    each line begins with its node's name.
    """
    width = max(map(len, nodes))
    entries: dict[str, deque[_Entry]] = {node: deque(maxlen=query.max_entries) for node in nodes}
    for node, event in events:
        if isinstance(event, HostError):
            yield node, event
        elif isinstance(event, int):
            if event != 0:
                yield node, HostError("run", "journalctl", f"exit status {event}")
        elif not event.startswith("-- "):  # journalctl's own remarks, such as `-- No entries --`
            at, text = _parse_line(event)
            line = f"{node:{width}}  {text}" if len(nodes) > 1 else text
            if query.follows:
                yield line
            else:
                _add_line(entries[node], at, line)
    merged = [entry for node in nodes for entry in entries[node]]
    for entry in sorted(merged, key=lambda entry: entry.at):
        yield from entry.lines


def _parse_line(line: str) -> tuple[float | None, str]:
    """Return a line's time, and its text with that time in UTC. A continuation line has none."""
    text = redact(one_line(sanitize(line).expandtabs()))
    timestamp = _TIMESTAMP.match(text)
    if timestamp is None:
        return None, text
    at = float(timestamp[1])
    return at, f"{time.strftime('%b %d %H:%M:%S', time.gmtime(at))} {text[timestamp.end() :]}"


def _add_line(entries: deque[_Entry], at: float | None, line: str) -> None:
    """Begin an entry, or continue the last one, such as a traceback."""
    if at is None and entries:
        entries[-1].lines.append(line)
    else:
        entries.append(_Entry(at or 0.0, [line]))
