"""Finds a setting in a unit's files, and makes the commands that take it out again.

Each command keeps the old file beside the new one, under a name that systemd ignores. It first
looks whether the setting is still there, so it does nothing the second time, or after the file has
been reverted.
"""

from __future__ import annotations

import fnmatch
import re
import shlex
from collections.abc import Sequence
from pathlib import PurePath

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.diagnose.collect import UNITS, UnitProperties
from nodeagent.diagnose.safe_advice import move_away_command
from nodeagent.diagnose.units.details_facts import ControlCommand, Setting
from nodeagent.shared.findings import Confidence, Facts

# Settings whose assignments add up, until an empty one resets them. Of others the last one counts.
_LIST_SETTING = re.compile(
    r"Exec(Start|Condition)|Condition|Assert|Environment|Listen|\w+Paths$|\w+Credential"
    r"|(Runtime|State|Cache|Logs|Configuration)Directory$|SupplementaryGroups|SystemCallFilter"
    r"|TemporaryFileSystem|\w*Capabilit"
)
# Without such a flag, the daemon would start with an empty directory in place of its data.
_DATA_FLAG = re.compile(r"\s(--data-root|--graph|-g|--root|-data-dir)\b")


@frozen_dataclass(kw_only=True)
class Unit:
    """A unit as far as it is known. Facts of older releases have only properties and a log."""

    name: str
    properties: UnitProperties
    settings: Sequence[Setting] = ()
    commands: Sequence[ControlCommand] = ()
    log: Sequence[str] = ()
    unmet: Sequence[str] = ()

    def get(self, name: str) -> str:
        """Return a property; "" if it is not known."""
        return self.properties.get(name, "")


@frozen_dataclass(kw_only=True)
class Reason:
    """Why a unit does not start."""

    text: str  # completes "the Docker Engine does not start: …"
    evidence: tuple[str, ...] = ()
    edits: tuple[str, ...] = ()  # commands that change unit files, which need a daemon-reload
    fix: tuple[str, ...] = ()  # other commands that come before the start
    look: tuple[str, ...] = ()
    can_start: bool = True  # False: a start is of no use until the owner has acted
    confidence: Confidence = "proved"


def in_force(settings: Sequence[Setting], *names: str) -> list[Setting]:
    """Return the settings that no later one overrides, of these names or patterns of names."""
    found: list[Setting] = []
    for setting in settings:
        name = setting["name"]
        if not any(fnmatch.fnmatchcase(name, pattern) for pattern in names):
            continue
        if not setting["value"] or not _LIST_SETTING.match(name):
            found = [each for each in found if each["name"] != name]
        if setting["value"]:
            found.append(setting)
    return found


def location(setting: Setting) -> str:
    return f"{setting['file']}:{setting['line']}"


def describe(setting: Setting) -> str:
    """Return `User=app in FILE:3`. Of a value with several words, only the first is given."""
    words = setting["value"].split()
    value = f"{words[0]} …" if len(words) > 1 else setting["value"]
    return f"{setting['name']}={value} in {location(setting)}"


def as_evidence(setting: Setting) -> str:
    return f"{location(setting)}: {setting['name']}={setting['value']}"


def is_owners(setting: Setting) -> bool:
    """Whether the machine's owner wrote it, and not a package, a generator or nodeagent."""
    file = PurePath(setting["file"])
    is_local = setting["file"].startswith(("/etc/", "/run/systemd/system"))
    return is_local and not file.name.startswith("nodeagent")


def may_edit(unit: Unit, setting: Setting) -> bool:
    """Whether advice may take a setting out. What another program's unit needs is not known."""
    return unit.name in UNITS and is_owners(setting)


def remove_commands(facts: Facts, unit: Unit, settings: Sequence[Setting]) -> tuple[str, ...]:
    """Return commands that comment settings out, or set aside a drop-in that has no others.

    Returns () if one of them may not be edited, or if the unit would be left without its command.
    """
    removed = list(settings)
    for setting in settings:
        if setting["name"] == "ExecStart" and not _has_command_without(unit, removed):
            if _DATA_FLAG.search(setting["value"]):
                return ()
            in_file = [each for each in unit.settings if each["file"] == setting["file"]]
            removed += [each for each in in_file if each["name"] == "ExecStart"]
            if not _has_command_without(unit, removed):
                return ()
    if not all(may_edit(unit, setting) for setting in removed):
        return ()
    files = dict.fromkeys(setting["file"] for setting in removed)
    return tuple(_remove_from_file_command(facts, unit, file, removed) for file in files)


def _has_command_without(unit: Unit, removed: Sequence[Setting]) -> bool:
    return bool(in_force([each for each in unit.settings if each not in removed], "ExecStart"))


def _remove_from_file_command(facts: Facts, unit: Unit, file: str, removed: list[Setting]) -> str:
    in_file = [each for each in unit.settings if each["file"] == file]
    to_remove = [each for each in in_file if each in removed]
    first = next(each for each in removed if each["file"] == file)
    guard = _unless_gone(rf"^\s*{_escape(first['text'])}", file)
    if file.endswith(".conf") and to_remove == in_file:
        return f"{guard} {move_away_command(facts, shlex.quote(file))}"
    script = ";".join(f"{_line_range(each)}s/^/#/" for each in to_remove)
    return f"{guard} {_sed(facts, script, file)}"


def remove_word_commands(facts: Facts, unit: Unit, setting: Setting, word: str) -> tuple[str, ...]:
    """Return the command that takes one unit out of a list of dependencies; () if it may not."""
    if setting["value"] == word or not may_edit(unit, setting):
        return remove_commands(facts, unit, [setting])
    file = setting["file"]
    script = rf"{_line_range(setting)}s/(^|[= ]){_escape(word)}( |$)/\1/"
    guard = _unless_gone(rf"^\s*{setting['name']}\s*=.*{_escape(word)}", file)
    if setting["last_line"] != setting["line"]:
        guard = _unless_gone(f"^[^#]*{_escape(word)}", file)
    return (f"{guard} {_sed(facts, script, file)}",)


def remove_flag_commands(facts: Facts, unit: Unit, setting: Setting, flag: str) -> tuple[str, ...]:
    """Return the command that takes one flag and its value out of a setting; () if it may not.

    dockerd's `--graph` is renamed instead, because it says where the data is.
    """
    if not may_edit(unit, setting):
        return ()
    before = r"(^|[ =\x22\x27])"  # the last two are the quotation marks
    after = r"([ \x22\x27]|$)"
    value = r"(=[^ \x22\x27]*| +[^-$ \\\x22\x27][^ \x22\x27]*)?"
    substitution = rf"s/{before}{flag}{value}{after}/\1\3/"
    if flag in ("--graph", "-g"):
        substitution = rf"s/{before}{flag}\b/\1--data-root/"
    elif _DATA_FLAG.search(f" {flag}"):
        return ()
    file = setting["file"]
    guard = _unless_gone(rf"^[^#]*\B{flag}\b", file)
    return (f"{guard} {_sed(facts, _line_range(setting) + substitution, file)}",)


def _line_range(setting: Setting) -> str:
    first = int(setting["line"])
    last = int(setting["last_line"])
    return f"{first}" if first == last else f"{first},{last}"


def _escape(text: str) -> str:
    """Return a pattern for a text. It keeps its dots, which match themselves too."""
    return re.sub(r"[\\\[*^$]", r"\\\g<0>", text)


def _unless_gone(pattern: str, file: str) -> str:
    return f"! grep -qs {shlex.quote(pattern)} {shlex.quote(file)} ||"


def _sed(facts: Facts, script: str, file: str) -> str:
    seconds = int(facts.known_object("clock").get("now", 0))
    return f"sed -i.{seconds} -E {shlex.quote(script)} {shlex.quote(file)}"
