"""A value of the model together with its place, and what has been found wrong with such values."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

from nodeagent.core.errors import Problem
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.read.project import KeyPath, Place, Project
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import STACK_LABEL
from nodeagent.spec.value_types import did_you_mean

MAX_NUMBER = 2**63 - 1
MAX_NAME_LENGTH = 63  # of a service or a network; swarmkit, manager/controlapi/common.go
_DNS_NAME = re.compile(r"[A-Za-z0-9]([\w-]*[A-Za-z0-9])?", re.ASCII)
_NANOSECONDS = {"ns": 1, "us": 10**3, "µs": 10**3, "ms": 10**6, "s": 10**9}
_NANOSECONDS |= {"m": 60 * 10**9, "h": 3600 * 10**9}


@dataclass
class Findings:
    """What the user has to be told about a project."""

    problems: list[Problem] = field(default_factory=list)
    #: The problems that an override file can fix, each with the value that it has to replace.
    fixable: dict[Entry, Problem] = field(default_factory=dict)
    ignored_keys: set[str] = field(default_factory=set)
    notes: list[str] = field(default_factory=list)


@frozen_dataclass
class Entry:
    """A value of the model. It is None if the files do not set it, and so are its children."""

    project: Project = field(compare=False, repr=False)
    findings: Findings = field(compare=False, repr=False)
    keys: KeyPath
    value: Any = field(compare=False, repr=False)

    def __getitem__(self, key: str) -> Entry:
        value = self.value.get(key) if isinstance(self.value, dict) else None
        return Entry(self.project, self.findings, (*self.keys, key), value)

    def __iter__(self) -> Iterator[Entry]:
        """Yield the items of a list, or the values of a mapping."""
        if isinstance(self.value, dict):
            yield from (self[key] for key in self.value)
        elif isinstance(self.value, list):
            for index, item in enumerate(self.value):
                yield Entry(self.project, self.findings, (*self.keys, index), item)

    def __contains__(self, key: str) -> bool:
        return isinstance(self.value, dict) and key in self.value

    def __bool__(self) -> bool:
        return bool(self.value)

    @property
    def key(self) -> str:
        return str(self.keys[-1])

    @property
    def root(self) -> Entry:
        return Entry(self.project, self.findings, (), self.project.model)

    @property
    def place(self) -> Place:
        return self.project.place(*self.keys)

    @property
    def is_set(self) -> bool:
        return self.value is not None

    @property
    def is_written(self) -> bool:
        """Whether a file has the key. A default is not written, and an empty value is not set."""
        return self.keys in self.project.places

    @property
    def is_reported(self) -> bool:
        """Whether the value seems to be missing because of a problem, such as an unset variable."""
        return self.is_written and not self.is_set and bool(self.project.problems)

    @property
    def label(self) -> str:
        """The key within its service or resource, such as `deploy.replicas`."""
        return ".".join(key for key in self.keys[2:] or self.keys if isinstance(key, str))

    @property
    def scoped_name(self) -> str:
        """The name in the Swarm of a top-level resource."""
        return str(self["name"].value or f"{self.project.name}_{self.key}")

    # -- Reporting. A message never contains a value that could be secret.

    def refuse(self, message: str, hint: str = "", *, is_fixable: bool = False) -> None:
        problem = self._problem(message, hint)
        self.findings.problems.append(problem)
        if is_fixable:
            self.findings.fixable[self] = problem

    def _problem(self, message: str, hint: str) -> Problem:
        subject = f"{str(self.keys[0])[:-1]} {self.keys[1]}" if self.keys[1:] else ""
        return self.place.problem(subject, message, hint)

    # -- Values. Each method refuses what the Engine would refuse, and then returns None.

    def choice(self, allowed: Collection[str]) -> str | None:
        word = str(self.value or "").lower()
        if not word or word in allowed:
            return word or None
        hint = did_you_mean(word, allowed) or f"write one of {', '.join(allowed)}"
        self.refuse(f"{self.label} has an unknown value", hint)
        return None

    def number(self, least: int = 0, most: int = MAX_NUMBER) -> int | None:
        if self.value is None:
            return None
        if least <= int(self.value) <= most:
            return int(self.value)
        limit = f"at least {least}" if int(self.value) < least else f"at most {most}"
        self.refuse(f"{self.label} must be {limit}")
        return None

    def nanoseconds(self, *, is_signed: bool = False) -> int | None:
        """Convert a duration such as `1m30s`."""
        if self.value is None:
            return None
        sign = -1 if self.value.startswith("-") else 1
        if sign < 0 and not is_signed:
            self.refuse(f"{self.label} cannot be negative")
            return None
        parts = re.findall(r"([\d.]+)([nuµm]?s|m|h)", self.value)
        return sign * int(sum(Decimal(number) * _NANOSECONDS[unit] for number, unit in parts))

    def stack_labels(self) -> JsonObject:
        return {**(self.value or {}), STACK_LABEL: self.project.name}

    def resource(self, section: str, key: str) -> Entry | None:
        """Return the top-level resource to which this entry refers."""
        defined = self.root[section]
        if key in defined or defined[key].is_reported:
            return defined[key]
        value = "{file: PATH}" if section in ("configs", "secrets") else "{}"
        hint = f"write `{section}: {{{key}: {value}}}` at the top level"
        self.refuse(f"the {section[:-1]} {key} is not defined", hint)
        return None


def dns_name_fault(name: str) -> str:
    """Return why a Swarm would refuse the full name of a service or a network, or else ""."""
    if len(name) > MAX_NAME_LENGTH:
        return f"{name} has more than {MAX_NAME_LENGTH} characters"
    return "" if _DNS_NAME.fullmatch(name) else f"a Swarm does not accept the name {name}"


def fields(**values: Any) -> JsonObject:
    """Return a part of a spec without its unset fields.

    Zero, false and `{}` are kept, because the Engine distinguishes some of them from a missing one.
    """
    return {name: value for name, value in values.items() if value not in (None, "", [])}
