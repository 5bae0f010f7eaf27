"""Parses the flags on dockerd's command line into options, under their names in daemon.json."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import CommandWord
from nodeagent.spec.daemon_json_schema import KEY_BY_FLAG

FlagValues = Mapping[str, Sequence[str]]  # all values of each flag, by its key in daemon.json
Command = Sequence[CommandWord]  # the command line in the Engine's unit
SHORT_FLAGS = {
    "H": "hosts",
    "D": "debug",
    "G": "group",
    "b": "bridge",
    "p": "pidfile",
    "s": "storage-driver",
    "l": "log-level",
    "g": "data-root",
    "graph": "data-root",  # its name until 17.05, which Engines before 23.0 still accept
}


@frozen_dataclass
class DockerdFlag:
    """An option that the Engine's unit gives on the command line."""

    values: tuple[str, ...]  # one for each time that it is given
    source_file: str  # the file that sets it: a unit file, or an environment file


Flags = Mapping[str, DockerdFlag]  # by their keys in daemon.json


def parse_flags(command: Command) -> Flags:
    """Return the options on a command line of dockerd, under their names in daemon.json."""
    flags: dict[str, DockerdFlag] = {}
    for position, word in enumerate(command):
        match = re.match(r"--?([A-Za-z][A-Za-z0-9-]*)(?:=(.*))?$", word.text)
        if match is None:
            continue
        name, value = match.groups()
        if value is None:
            value = _value_after(command, position)
        key = KEY_BY_FLAG.get(name, name)
        if name in SHORT_FLAGS:
            key = SHORT_FLAGS[name]
        earlier = flags[key].values if key in flags else ()
        flags[key] = DockerdFlag((*earlier, value), word.source_file)
    return flags


def _value_after(command: Command, position: int) -> str:
    """Return the value of a flag without `=`: the next word, or "true" if that is a flag, too."""
    following = command[position + 1 :]
    if not following or following[0].text.startswith("-"):
        return "true"
    return following[0].text


def flag_values(flags: Flags) -> FlagValues:
    """Return the values alone, as the functions of `daemon_json_start_failures.py` take them."""
    return {key: flag.values for key, flag in flags.items()}
