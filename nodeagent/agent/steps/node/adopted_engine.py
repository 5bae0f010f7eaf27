"""Handles a node whose Engine was in its Swarm before nodeagent was installed (`nodeagent adopt`).

That Swarm belongs to the owner: a server records it as the cluster's, and `reset` does not leave
it. At first the node also stays *as found*: steps that would restart the Engine, or change what
containers can reach, only report that they have something to do. The owner can end that state, and
return to it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic

from nodeagent.agent.converge.plan import Observed, Plan, Step, done
from nodeagent.core import json_records, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import EngineInfo
from nodeagent.machine.protocols import Files, Host
from nodeagent.spec.spec import NodeSpec

ADOPTED_META_KEY = "adopted"  # a key in the service metadata of such a node


@frozen_dataclass
class Adoption:
    """The content of paths.ADOPTED."""

    node_id: str  # in the Swarm
    address: str  # its cluster address at the time of the adoption
    is_as_found: bool = True

    def dump(self) -> str:
        return json_records.dump(self) + "\n"

    @classmethod
    def read(cls, files: Files) -> Adoption | None:
        """Return None on a node that was not adopted. A damaged file counts as *as found*."""
        text = files.read(paths.ADOPTED)
        if text is None:
            return None
        return json_records.parse(cls, text) or cls("", "")

    @classmethod
    def is_adopted_engine(cls, files: Files, engine: EngineInfo | None) -> bool:
        """Whether this Engine is still the member of the Swarm that was adopted."""
        adoption = cls.read(files)
        if adoption is None or engine is None:
            return False
        return adoption.node_id == engine.swarm.node_id


@frozen_dataclass
class DeferredState(Generic[Observed]):
    """The state of a step that `defer_while_as_found` has wrapped."""

    is_as_found: bool
    step_state: Observed


def defer_while_as_found(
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
            return step.diff(spec, state.step_state)
        undo_plan = undo(spec, state)
        if not undo_plan.is_done:
            return undo_plan
        if as_found is not None:
            return as_found(spec, state.step_state)
        plan = step.diff(spec, state.step_state)
        return plan if plan.is_done else done("as found, until `nodeagent adopt --options`")

    def undo(spec: NodeSpec, state: DeferredState[Observed]) -> Plan:
        return step.undo(spec, state.step_state) if step.undo else done("")

    return step.wrap(observe, diff, undo)
