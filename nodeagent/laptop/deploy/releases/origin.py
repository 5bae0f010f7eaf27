"""Where a release came from: its files, its commit, and who deployed it.

That is a label of the release's config, and not a part of its content. It therefore never makes
two releases differ, and can be corrected without storing a new one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.services import STACK_LABEL
from nodeagent.shared.records.release_records import RELEASE_LABEL

ORIGIN_LABEL = "nodeagent.release-origin"
MAX_CHECKOUTS = 20
_COMMIT = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
_NUMBER = re.compile(r"[0-9]{1,18}")


@frozen_dataclass
class Inputs:
    """What a deployment has read. A relative path starts at the project's root."""

    files: tuple[str, ...]
    profiles: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    own_name: str = ""  # that the stack would have without --name
    checkouts: tuple[str, ...] = ()  # the ids of those that have deployed the stack; newest last

    def after(self, earlier: Inputs | None) -> Inputs:
        """Return these inputs, with the checkouts of an earlier release too."""
        known = earlier.checkouts if earlier else ()
        others = [each for each in known if each not in self.checkouts]
        return replace(self, checkouts=(*others, *self.checkouts)[-MAX_CHECKOUTS:])

    def adds_to(self, stored: Inputs | None, stack: str) -> bool:
        """Whether storing these would change what a later `deploy` without files does."""
        if stored is None:
            return True
        if (self.files, self.env_files) != (stored.files, stored.env_files):
            return True
        is_new_checkout = not set(self.checkouts) <= set(stored.checkouts)
        return self.profiles != stored.profiles or (is_new_checkout and self.own_name != stack)


@frozen_dataclass
class Origin:
    """Each part is empty if it is not known, as in the releases of 0.7.0."""

    inputs: Inputs | None = None
    commit: str = ""
    has_changes: bool | None = None  # in tracked files; None if git did not answer in time
    deployer: str = ""

    @classmethod
    def in_labels(cls, labels: Mapping[str, object]) -> Origin:
        """Leave out what no deployment would store, since it goes to git and to the terminal."""
        origin = json_records.parse(cls, str(labels.get(ORIGIN_LABEL, ""))) or cls()
        if not _COMMIT.fullmatch(origin.commit):
            origin = replace(origin, commit="")
        if inputs := origin.inputs:
            words = (*inputs.files, *inputs.env_files, *inputs.profiles)
            if not (inputs.files and all(word.isprintable() for word in words)):
                origin = replace(origin, inputs=None)
        return origin

    def describe(self) -> str:
        """Return words such as `commit 1a2b3c4d, by anna on laptop`."""
        parts = []
        if self.commit:
            changes = {True: " with changes", False: "", None: ", perhaps with changes"}
            parts.append(f"commit {self.commit[:8]}{changes[self.has_changes]}")
        if self.deployer:
            parts.append(f"by {self.deployer[:100]}")
        return ", ".join(parts)


def origins_by_stack(configs: Iterable[Mapping[str, object]]) -> dict[str, dict[int, Origin]]:
    """Return the releases among the labels of these configs, by their numbers."""
    found: dict[str, dict[int, Origin]] = {}
    for labels in configs:
        stack, number = str(labels.get(STACK_LABEL, "")), str(labels.get(RELEASE_LABEL))
        if stack and _NUMBER.fullmatch(number):
            found.setdefault(stack, {})[int(number)] = Origin.in_labels(labels)
    return found


def newest_inputs(origins: Mapping[int, Origin]) -> Inputs | None:
    """Return those of the last release that has recorded any."""
    recorded = (origins[number].inputs for number in sorted(origins, reverse=True))
    return next(filter(None, recorded), None)
