"""Defines a key of the spec as a field of a dataclass."""

from __future__ import annotations

import dataclasses
from typing import Any

from nodeagent.spec import value_types


def spec_key(
    kind: value_types.ValueType | type,
    doc: str,
    default: Any = dataclasses.MISSING,
    *,
    documented_default: str = "",
) -> Any:
    """Return a field for one key of the spec.

    `kind` is a dataclass if the key has a section of keys below it. `doc` says what the key is for.
    A key without a default has to be given. `documented_default` is what docs/spec.md shows, if a
    cluster file has another default than a node's spec.
    """
    metadata = {"kind": kind, "doc": doc, "documented_default": documented_default or default}
    return dataclasses.field(default=default, metadata=metadata)
