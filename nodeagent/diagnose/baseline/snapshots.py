"""What a picture of a node is, and how two of them are compared."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from nodeagent.machine.probe_protocol import Probes

#: The interfaces that the Engine makes and removes with its networks.
ENGINE_BRIDGE = re.compile(r"\bbr-[0-9a-f]{12}\b")


class Item(NamedTuple):
    """One thing of a node, such as a mount. Only `value` is compared."""

    value: str = ""
    at: float = 0.0  # when it became like this, in s since 1970; 0 where it does not say
    more: str = ""  # what it takes to tell or take back a change: a file's text, a rule's place


Items = dict[str, Item]  # by their names
#: By the subject, such as `mount`. One that could not be read is left out, and is not compared.
Picture = dict[str, Items]


class Difference(NamedTuple):
    """One thing that is not as it was; None where it was not there, or is not."""

    subject: str
    name: str
    before: Item | None
    after: Item | None


@dataclass(frozen=True, kw_only=True)
class View:
    """What a picture is taken with."""

    probes: Probes
    data_root: str  # the Engine's
    running_units: frozenset[str]  # to ask one that does not run would start it
    earlier: Picture  # files that have not been touched since are not read again


def compare(before: Picture, after: Picture) -> list[Difference]:
    """Return what differs, in the subjects that both pictures have."""
    differences: list[Difference] = []
    for subject in after:
        if subject in before:
            differences += _compare_items(subject, before[subject], after[subject])
    return differences


def _compare_items(subject: str, before: Items, after: Items) -> Iterator[Difference]:
    for name in {**before, **after}:
        old = before.get(name)
        new = after.get(name)
        if old is None or new is None or old.value != new.value:
            yield Difference(subject, name, old, new)


def worth_telling(differences: list[Difference]) -> list[Difference]:
    """Leave out what only comes and goes with something else, which is told.

    That is the address and the route of a network of the Engine's, the settings of an interface,
    those of a container, a service or a node, which are named `web: image`, and the mode of a
    directory on which something else is mounted.
    """
    come_or_gone = {
        (difference.subject, difference.name)
        for difference in differences
        if difference.before is None or difference.after is None
    }
    mounts = {difference.name for difference in differences if difference.subject == "mount"}
    told = []
    for difference in differences:
        bridge = ENGINE_BRIDGE.search(difference.name)
        owner, has_owner, _ = difference.name.partition(": ")
        if bridge and ("link", bridge[0]) in come_or_gone:
            continue
        if has_owner and (difference.subject, owner) in come_or_gone:
            continue
        if difference.subject == "sysctl" and ("sysctl", difference.name) in come_or_gone:
            continue
        if difference.subject == "file" and difference.name in mounts:
            continue
        told.append(difference)
    return told
