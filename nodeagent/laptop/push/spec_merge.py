"""Merges a node's spec with what the cluster's directory asks for, key by key.

It is a three-way merge, as in git. The base is what the directory asked for at the last push, or
the spec that the node was installed with. A value on the node that differs from the base was edited
there, and is never replaced unless the owner says so.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec.address import IPV4
from nodeagent.spec.editing import Key, Settings

ADDRESS = ("address",)
JOIN = ("join",)
ROLE = ("role",)
SERVERS = ("servers",)
_CONSUL_DIGEST = ("consul", "sha256")
_CONSUL_IMAGE = ("consul", "image")
# These sections matter only to new machines.
_IGNORED_SECTIONS = ("agent", "restore")


@frozen_dataclass
class Difference:
    """A setting in which a node differs from the directory. None stands for the default."""

    key: Key
    on_node: Any
    in_directory: Any


@dataclass
class Merge:
    """The result for one node."""

    merged: dict[Key, Any]  # the node's new spec
    base: dict[Key, Any]  # for the next merge
    changes: list[Difference] = field(default_factory=list)
    local_edits: list[Difference] = field(default_factory=list)  # these stay on the node
    conflicts: list[Difference] = field(default_factory=list)  # both sides have changed these
    postponed: list[Difference] = field(default_factory=list)  # they are outside the scope
    adopted: list[Key] = field(default_factory=list)  # the directory now has the node's own edit

    @property
    def pushed_keys(self) -> list[Key]:
        """The keys for which the directory asks for something new."""
        return [*(change.key for change in self.changes), *self.adopted]


def merge(
    base: Settings,
    node: Settings,
    directory: Settings,
    *,
    overwrite: bool = False,
    is_in_scope: Callable[[Key], bool] = lambda _key: True,
) -> Merge:
    """Merge; with `overwrite`, the directory's values replace those that were edited on the node.

    A node's `address` always stays, because its change needs more than a new spec.
    """
    desired = _with_equivalent_values(directory, node)
    result = Merge(merged=dict(node), base=dict(desired))
    for key in dict.fromkeys((*desired, *node)):
        difference = Difference(key, node.get(key), desired.get(key))
        if difference.on_node == difference.in_directory:
            if key in directory and node.get(key) != base.get(key):
                result.adopted.append(key)
            continue
        is_edited_on_node = node.get(key) != base.get(key) and not overwrite
        is_edited_in_directory = desired.get(key) != base.get(key)
        if key in (SERVERS, JOIN):  # user-data has other values, and nobody has edited them
            is_edited_on_node = False
        if key == ADDRESS or (is_edited_on_node and not is_edited_in_directory):
            result.local_edits.append(difference)
        elif not is_in_scope(key):
            result.postponed.append(difference)
            _assign(result.base, key, base.get(key))
        elif is_edited_on_node:
            result.conflicts.append(difference)
        else:
            result.changes.append(difference)
            _assign(result.merged, key, difference.in_directory)
    return result


def _with_equivalent_values(directory: Settings, node: Settings) -> dict[Key, Any]:
    """Return the directory's settings, with the node's values where these mean the same."""
    desired = {key: value for key, value in directory.items() if key[0] not in _IGNORED_SECTIONS}
    desired |= {key: value for key, value in node.items() if key[0] in _IGNORED_SECTIONS}
    join, nodes_join = set(directory.get(JOIN, ())), set(node.get(JOIN, ()))
    has_only_names = not any(map(IPV4.fullmatch, join))
    # For user-data, a server adds the present addresses to the names in `join`.
    if join == nodes_join or (has_only_names and join <= nodes_join):
        _assign(desired, JOIN, node.get(JOIN))
    # It also adds the digest of its copy of Consul's image.
    is_same_image = directory.get(_CONSUL_IMAGE) == node.get(_CONSUL_IMAGE)
    if is_same_image and _CONSUL_DIGEST not in directory and ("consul", "archive") not in node:
        _assign(desired, _CONSUL_DIGEST, node.get(_CONSUL_DIGEST))
    return desired


def _assign(settings: dict[Key, Any], key: Key, value: Any) -> None:
    if value is None:
        settings.pop(key, None)
    else:
        settings[key] = value
