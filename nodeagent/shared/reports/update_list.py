"""The list of due updates, as `nodeagent update` prints it."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence

from nodeagent.core.advice import Advice
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.wrap_text import wrap_paragraph
from nodeagent.machine.model import JsonObject
from nodeagent.shared.reports.node_status import SCHEMA_VERSION

UPDATE_NOW_COMMAND = "sudo nodeagent update --now"


@frozen_dataclass
class UpdateList:
    """The updates that are due, as this node knows them."""

    node: str  # this machine's host name
    window: str | None  # as in its spec
    due_by_node: Mapping[str, Sequence[str]]  # in the order in which the nodes are updated
    held: Sequence[str]  # updates of this node that are held back until its owner allows them
    check_error: str  # why this node could not check for updates
    next_action: Advice  # what happens next, and what the operator can do about it
    # None on a worker, which cannot read these:
    updating_node: str | None = None
    stop_reason: str | None = None  # why the rolling update has stopped

    def as_json(self) -> JsonObject:
        """Return what `--json` prints (docs/update.schema.json)."""
        return {
            "schema_version": SCHEMA_VERSION,
            "node": self.node,
            "window": self.window,
            "sentence": str(self.next_action),
            "nodes": [{"name": name, "due": list(due)} for name, due in self.due_by_node.items()],
            "held": list(self.held),
            "trouble": self.check_error,
            "turn": self.updating_node,
            "stopped": self.stop_reason,
        }


def update_list_text(updates: UpdateList, columns: int) -> str:
    """Return the list as text for a terminal `columns` wide."""
    lines = []
    for due, nodes in itertools.groupby(updates.due_by_node, key=updates.due_by_node.__getitem__):
        lines += wrap_paragraph(
            f"{', '.join(nodes)}: {', '.join(due) or 'nothing is due'}", columns
        )
    if updates.held:
        lines += wrap_paragraph(f"held back on {updates.node}: {', '.join(updates.held)}", columns)
    if updates.check_error:
        lines += wrap_paragraph(f"{updates.node}: {updates.check_error}", columns)
    lines += wrap_paragraph(updates.next_action.sentence, columns)
    lines += [f"  {command}" for command in updates.next_action.commands]
    return "\n".join(lines) + "\n"
