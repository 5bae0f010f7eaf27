"""A node whose Engine was in its Swarm before nodeagent came (`nodeagent adopt`).

Its Swarm is its owner's: a server records it as the cluster's, and `reset` does not leave it. At
first the node also stays *as found*: steps that would restart the Engine, or change what containers
can reach, only say that they have something to do. The owner ends that, and can go back to it.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Generic

from nodeagent import paths
from nodeagent.converge.plan import Observed, Plan, Step, done
from nodeagent.machine import json_text
from nodeagent.machine.model import EngineInfo
from nodeagent.machine.protocols import Files, Host
from nodeagent.spec.spec import NodeSpec

ADOPTED = "adopted"  # in the registrations of such a node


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


@dataclass(frozen=True)
class DeferredState(Generic[Observed]):
    """The state of a step that `deferred` has wrapped."""

    is_as_found: bool
    of_step: Observed


def deferred(
    step: Step[Observed], as_found: Callable[[NodeSpec, Observed], Plan] | None = None
) -> Step[DeferredState[Observed]]:
    """Wrap a step so that, on an adopted node, it reverts its changes and makes none.

    That lasts until `nodeagent adopt --options`. `as_found` gives the step's plan for that time.
    """

    def observe(spec: NodeSpec, host: Host) -> DeferredState[Observed]:
        adoption = Adoption.read(host.files)
        is_as_found = adoption is not None and adoption.is_as_found
        return DeferredState(is_as_found, step.observe(spec, host))

    def diff(spec: NodeSpec, state: DeferredState[Observed]) -> Plan:
        if not state.is_as_found:
            return step.diff(spec, state.of_step)
        undoing = undo(spec, state)
        if not undoing.is_done:
            return undoing
        if as_found is not None:
            return as_found(spec, state.of_step)
        plan = step.diff(spec, state.of_step)
        return plan if plan.is_done else done("as found, until `nodeagent adopt --options`")

    def undo(spec: NodeSpec, state: DeferredState[Observed]) -> Plan:
        return step.undo(spec, state.of_step) if step.undo else done("")

    return step.wrap(observe, diff, undo)
