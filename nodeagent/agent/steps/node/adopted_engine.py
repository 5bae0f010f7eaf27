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
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.swarm_records import Adoption
from nodeagent.spec.spec import NodeSpec

ADOPTED_META_KEY = "adopted"  # a key in the service metadata of such a node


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
