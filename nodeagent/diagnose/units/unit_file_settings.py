"""Finds the settings that are in force in a unit's files, and says where each is written."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Sequence
from pathlib import PurePath

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.diagnose.collect import UnitProperties
from nodeagent.diagnose.units.details_facts import ControlCommand, Setting

# Settings whose assignments add up, until an empty one resets them. Of others the last one counts.
_LIST_SETTING = re.compile(
    r"Exec(Start|Condition)|Condition|Assert|Environment|Listen|\w+Paths$|\w+Credential"
    r"|(Runtime|State|Cache|Logs|Configuration)Directory$|SupplementaryGroups|SystemCallFilter"
    r"|TemporaryFileSystem|\w*Capabilit"
)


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
