"""Stores a deployment's release in the Swarm before it is applied, and its result afterwards."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.apply.locked_changes import LockedChanges
from nodeagent.laptop.deploy.on_node import ObjectRequest
from nodeagent.laptop.deploy.plan.plan import Plan
from nodeagent.laptop.deploy.releases import releases
from nodeagent.laptop.deploy.releases.origin import Origin
from nodeagent.laptop.deploy.releases.releases import (
    UNFINISHED,
    UP,
    Content,
    History,
    Outcome,
    Release,
)
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.shared.jobs import has_done_its_work
from nodeagent.shared.service_state import may_complete, states_of
from nodeagent.shared.swarm_listing import SwarmListing


@frozen_dataclass
class ReleaseRecorder:
    stack: str
    target: DeployTarget
    changes: LockedChanges
    say: Callable[[str], None]
    origin: Origin  # of the release that is being deployed

    def store(self, plan: Plan, history: History, rollback_to: Release | None) -> History:
        """Return the history whose current release is the plan's; raises HostError."""
        content = releases.planned_content(plan)
        if history.as_seen(plan.seen) is not history:  # its own command has ended too early
            self.set_result(history, UP, Outcome(finished=_finished(plan.seen.swarm, history)))
            history = self.read()
        if rollback_to:
            content = replace(rollback_to.content, rollback_to=rollback_to.number)
        current = history.current
        # A rollback is always marked as one, so that a second one does not go further back.
        is_marked = current and (current.content.rollback_to or not rollback_to)
        if current and is_marked and content.is_same_as(current.content):
            return self._without_surplus(self._with_inputs(history))
        if not releases.fits(content):
            self.say("Warning: this release is too large to be stored for `rollback`.")
            return replace(self._with_inputs(history), has_current=False)
        contents = [(content, UNFINISHED)]
        if running := self._first_release(history, plan):
            contents = [(running, UP), *([] if content.is_same_as(running) else contents)]
        inputs = self.origin.inputs
        origin = replace(self.origin, inputs=inputs.after(history.inputs) if inputs else None)
        self._send(history.additions(contents, rollback_to, origin))
        return self._without_surplus(self.read())

    def has_nothing_to_store(self, plan: Plan, history: History) -> bool:
        """Whether the plan's release is the current one, and is recorded as it runs."""
        current = history.current
        if current is None or history.surplus or self._inputs_request(history):
            return False
        if current.with_result(UP, outcome_of(plan, history, plan.seen.swarm)):
            return False
        return releases.planned_content(plan).is_same_as(current.content)

    def set_result(self, history: History, result: str, outcome: Outcome) -> None:
        """Record how the current release has ended."""
        request = history.current.with_result(result, outcome) if history.current else None
        if request is None:
            return
        try:
            error = self.changes.send([request], []).error
        except HostError as failure:
            error = failure.cause
        if error:
            self.say(one_line(f"Warning: the release's result was not stored: {error}"))

    def read(self) -> History:
        return History.parse(self.stack, self.target.read_releases(self.stack))

    def _send(self, requests: Sequence[ObjectRequest]) -> None:
        if error := self.changes.send(requests, []).error:
            raise HostError("store a release of", self.stack, one_line(error))

    def _with_inputs(self, history: History) -> History:
        """Without a new release, the current one records the files for the next deployment."""
        request = self._inputs_request(history)
        if request is None:
            return history
        self._send([request])
        return self.read()

    def _inputs_request(self, history: History) -> ObjectRequest | None:
        current, inputs = history.current, self.origin.inputs
        if current and inputs and inputs.adds_to(current.origin.inputs, self.stack):
            return current.with_inputs(inputs.after(history.inputs))
        return None

    def _first_release(self, history: History, plan: Plan) -> Content | None:
        """Return the stack if it is up and has no stored release, so that it is the first."""
        swarm = plan.seen.swarm
        states = states_of(swarm, plan.seen.engine.now)
        own = [
            states[each.id]
            for each in swarm.services
            if each.stack == self.stack and not (each.is_job or each.is_one_off)
        ]
        is_up = own and all(each.has_its_tasks or not each.is_awaited for each in own)
        if history.releases or not is_up:
            return None
        content = releases.running_content(self.stack, plan.seen)
        return content if releases.fits(content) else None

    def _without_surplus(self, history: History) -> History:
        """Releases go before their secrets do, so each listed release can be deployed."""
        self.changes.remove("config", [each.name for each in history.surplus])
        return history


def outcome_of(plan: Plan, history: History, after: SwarmListing | None = None) -> Outcome:
    """`after` is the listing in which the plan's services are up; None if they have failed."""
    scaled = [each.service for each in plan.stack.services if each.own_replicas]
    not_run = [each.name for each in scaled if not (each.replicas or may_complete(each))]
    if after is None:
        return Outcome(not_run=not_run)
    replicas = releases.planned_content(plan).replicas
    return Outcome(replicas, not_run, _finished(after, history), list(map(str, plan.notices)))


def _finished(swarm: SwarmListing, history: History) -> list[str]:
    names = history.current.content.replicas if history.current else {}
    services = [each for each in swarm.services if each.name in names]
    return [each.name for each in services if each.is_retired or has_done_its_work(swarm, each)]
