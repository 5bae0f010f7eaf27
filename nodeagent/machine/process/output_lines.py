"""The types for reading the output of several commands line by line, as it comes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import BinaryIO

from nodeagent.core.errors import HostError

#: Runs a command with its output going to this file, and returns its exit code.
Producer = Callable[[BinaryIO], int]
#: A line without its newline. After its last line, each command has an exit code or an error.
Event = str | int | HostError
#: Runs commands at once, and yields each event with the name of its command.
MergeLines = Callable[[Mapping[str, Producer]], Iterator[tuple[str, Event]]]
