"""Writes and evaluates the entries of `worker_labels` that allow a label to one worker only.

Such an entry is `database=true:on:db1`. Earlier releases accept it, as a value that no worker asks
for. So `push` also writes the plain `database=true` for them, which the other entry overrules here.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nodeagent.machine.model import short_hostname
from nodeagent.spec import value_types

_SEPARATOR = ":on:"
_MAX_VALUE_LENGTH = 100  # of an entry, in all releases


def only_on(entry: str, node: str) -> str:
    """Return what limits the entry `NAME` or `NAME=VALUE` to one worker."""
    name, _, value = entry.partition("=")
    suffix = f"{_SEPARATOR}{short_hostname(node)}"
    return f"{name}={value[: _MAX_VALUE_LENGTH - len(suffix)]}{suffix}"


def allows(entries: Sequence[str], node: str, name: str, value: str) -> bool:
    """Whether a worker may have this label."""
    named_nodes = {each.rpartition(_SEPARATOR)[2] for each in entries if _SEPARATOR in each}
    for entry in (name, f"{name}={value}"):
        nodes = {short_hostname(each) for each in named_nodes if only_on(entry, each) in entries}
        if short_hostname(node) in nodes or (not nodes and entry in entries):
            return True
    return False


def allowed_labels(labels: Mapping[str, str] | None) -> tuple[str, ...]:
    """Return the entries of `worker_labels` that allow a worker these labels."""
    allowed = []
    for name, value in (labels or {}).items():
        allowed.append(name if value == value_types.METADATA_REGION else f"{name}={value}")
    return tuple(allowed)
