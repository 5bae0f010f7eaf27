"""Reads a unit's properties and its command line from what `systemctl show` prints.

`diagnose` gets the same output from its own probes, and uses these functions too.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping

from nodeagent.machine.model import CommandWord
from nodeagent.machine.systemd.show_output import parse_shown_unit

PROPERTIES = (
    "LoadState",
    "ActiveState",
    "InvocationID",
    "UnitFileState",
    "Result",
    "NRestarts",
    "InactiveExitTimestampMonotonic",
    "ExecMainStartTimestampMonotonic",
    "ExecStart",
    "Environment",
    "EnvironmentFiles",
    "FragmentPath",
    "DropInPaths",
    "CPUUsageNSec",
)
BRACED_VARIABLE = r"\$\{(\w+)\}"


def parse_properties(shown: str) -> tuple[dict[str, str], list[str]]:
    """Return the PROPERTIES in the output of `systemctl show`, and the paths of EnvironmentFiles.

    The output has one line for each such file: `EnvironmentFiles=PATH (ignore_errors=yes)`. A
    property that systemd does not know is "".
    """
    unit = parse_shown_unit(shown)
    files = [value.rpartition(" (")[0] for name, value in unit if name == "EnvironmentFiles"]
    return dict.fromkeys(PROPERTIES, "") | dict(unit), files


def parse_exec_start(
    values: Mapping[str, str], files: Mapping[str, str]
) -> tuple[CommandWord, ...]:
    """Return the words of a unit's ExecStart, each with the file that it comes from.

    `values` are the unit's properties, and `files` the texts of its drop-ins and environment files
    by their paths, in their order. Variables are expanded as in systemd.service(5): `$NAME` as a
    separate word becomes any number of words, and `${NAME}` stays one. Debian's docker.service
    takes the Engine's options from such a variable, and docker-machine's from a drop-in, so
    changing an option requires knowing its file.
    """
    arguments = re.search(r"argv\[\]=(.*?) ; ignore_errors=", values["ExecStart"])
    if arguments is None:
        return ()
    drop_ins = values["DropInPaths"].split()

    def file_with(setting: str) -> str:
        """Return the last drop-in with a line that begins so, or else the unit's own file."""
        found = [path for path in drop_ins if re.search(f"^{setting}", files.get(path, ""), re.M)]
        return found[-1] if found else values["FragmentPath"]

    variables: dict[str, CommandWord] = {}
    for assignment in shlex.split(values["Environment"]):
        name = re.escape(assignment.partition("=")[0])
        variables |= _parse_assignments([assignment], file_with(rf"\s*Environment\s*=.*\b{name}="))
    for path, text in files.items():
        if path not in drop_ins:  # later files override earlier ones
            variables |= _parse_assignments(text.splitlines(), path)

    unit_file = file_with(r"\s*ExecStart\s*=")
    words: list[CommandWord] = []
    for argument in arguments[1].split():
        words += _expand_argument(argument, variables, unit_file)
    return tuple(words)


def _expand_argument(
    argument: str, variables: Mapping[str, CommandWord], unit_file: str
) -> list[CommandWord]:
    """Expand the variables in one argument of ExecStart, and return the resulting words."""
    unset = CommandWord("", unit_file)
    whole = re.fullmatch(r"\$(\w+)", argument)
    if whole:
        variable = variables.get(whole[1], unset)
        return [CommandWord(text, variable.source_file) for text in variable.text.split()]

    first = re.search(BRACED_VARIABLE, argument)
    if first is None:
        return [CommandWord(argument, unit_file)]

    def substitute(match: re.Match[str]) -> str:
        return variables.get(match[1], unset).text

    text = re.sub(BRACED_VARIABLE, substitute, argument)
    source_file = variables.get(first[1], unset).source_file
    return [CommandWord(text, source_file)]


def _parse_assignments(lines: Iterable[str], path: str) -> dict[str, CommandWord]:
    """Parse the lines `NAME=value` of a file into a mapping by name.

    A value may be quoted. Other lines are ignored.
    """
    variables = {}
    for line in lines:
        assignment = re.match(r"""\s*(\w+)=(["']?)(.*)\2\s*$""", line)
        if assignment:
            name, _quote, value = assignment.groups()
            variables[name] = CommandWord(value, path)
    return variables
