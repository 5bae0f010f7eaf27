"""The changes of a node, as `nodeagent changes --json` prints them."""

from __future__ import annotations

from typing import TypedDict


class ListedChange(TypedDict):
    """One change."""

    at: float  # in s since 1970, when it was made or else first seen; 0: first seen now
    sentence: str


class NodeChanges(TypedDict):
    """The changes of one node; docs/changes.schema.json describes the keys."""

    node: str
    compared_with: str  # well | time | sibling | told
    sibling: str
    since: float  # 0: there is nothing to compare with
    changes: list[ListedChange]
    left_out: int  # the number of older changes, which only the node itself has
