"""A node whose Engine was in its Swarm before nodeagent came (`nodeagent adopt`).

Its Swarm is its owner's: a server records it as the cluster's, and `reset` does not leave it. At
first the node also stays *as found*: steps that would restart the Engine, or change what containers
can reach, only say that they have something to do. The owner ends that, and can go back to it.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Any

from nodeagent import paths
from nodeagent.converge.plan import Plan, Step, done
from nodeagent.machine import json_text
from nodeagent.machine.model import EngineInfo
from nodeagent.machine.protocols import Files, Host
from nodeagent.spec.spec import Spec

ADOPTED = "adopted"  # in the registrations of such a node

Diff = Callable[[Spec, Any], Plan]


@dataclass(frozen=True)
class Adoption:
    """What paths.ADOPTED holds."""

    node_id: str  # in the Swarm
    address: str  # the cluster address that it had then
    is_as_found: bool = True

    def dump(self) -> str:
        return json.dumps(asdict(self)) + "\n"

    @classmethod
    def read(cls, files: Files) -> Adoption | None:
        """Return None on a node that was not adopted; a damaged file keeps it as it was found."""
        text = files.read(paths.ADOPTED)
        if text is None:
            return None
        try:
            data = json_text.parse(text)
            return cls(str(data["node_id"]), str(data["address"]), data["is_as_found"] is not False)
        except (ValueError, TypeError, KeyError):
            return cls("", "")

    @classmethod
    def is_of(cls, files: Files, engine: EngineInfo | None) -> bool:
        """Whether this Engine is still the member of the Swarm that was adopted."""
        adoption = cls.read(files)
        if adoption is None or engine is None:
            return False
        return adoption.node_id == engine.swarm.node_id


def deferred(step: Step, as_found: Diff | None = None) -> Step:
    """Return a step that is undone, and not done, while the node is to stay as it was found.

    `as_found` says how it stands then.
    """

    def observe(spec: Spec, host: Host) -> tuple[bool, Any]:
        adoption = Adoption.read(host.files)
        return adoption is not None and adoption.is_as_found, step.observe(spec, host)

    def diff(spec: Spec, state: tuple[bool, Any]) -> Plan:
        is_as_found, own_state = state
        if not is_as_found:
            return step.diff(spec, own_state)
        undoing = undo(spec, state)
        if not undoing.is_done:
            return undoing
        if as_found is not None:
            return as_found(spec, own_state)
        plan = step.diff(spec, own_state)
        return plan if plan.is_done else done("as found, until `nodeagent adopt --options`")

    def undo(spec: Spec, state: tuple[bool, Any]) -> Plan:
        return step.undo(spec, state[1]) if step.undo else done("")

    return replace(step, observe=observe, diff=diff, undo=undo if step.undo else None)
