"""The last stage of `deploy`: follows the services that were sent, until they are up or fail."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal, get_args

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Progress
from nodeagent.core.redaction import safe_line
from nodeagent.laptop.deploy.specs import Condition
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared import jobs, service_fields
from nodeagent.shared.service_state import (
    ServiceState,
    has_succeeded,
    is_monitored,
    job_result,
    may_complete,
)
from nodeagent.shared.swarm_listing import SwarmListing

# How long a service may keep failing. Tasks that exit may need another service, so their time
# begins when no other service is starting any more.
REJECTED_PATIENCE_S = 10.0
EXITED_PATIENCE_S = 30.0
# A service's name resolves only once it is healthy, so its dependants wait for that, too. If they
# only need it to have started, they wait no longer than this: its health may depend on them.
STARTED_PATIENCE_S = 15.0
EXITED = "it has exited with 0, and was stopped because it has no `restart`"
SETTLING = "running; checking that it stays up"


@frozen_dataclass
class ServiceOutcome:
    """A service's progress. `troubled` means it may still recover; `task` is its last failure."""

    name: str
    state: Literal["done", "starting", "troubled", "failed"]
    text: str
    task: SwarmTask | None = None


@dataclass
class StackRollout:
    """Judges one listing after another, and reports each service's progress when it changes."""

    names: list[str]
    earlier_tasks: Collection[str]  # the ids of tasks that had ended before the deployment
    say: Callable[[str], None]
    specs: Mapping[str, JsonObject] = field(default_factory=dict)  # that are meant to run
    on_trial: Collection[str] = ()  # new services, which may be meant to run only once
    unchanged: Collection[str] = ()  # not reported if they are up from the start
    outcomes: dict[str, ServiceOutcome] = field(default_factory=dict)
    exited: list[str] = field(default_factory=list)  # those on trial that have exited with 0
    _troubled_since_s: dict[str, float] = field(default_factory=dict)
    _container_since_s: dict[str, float] = field(default_factory=dict)
    _met: dict[str, Collection[Condition]] = field(default_factory=dict)

    def meets(self, name: str, condition: Condition) -> bool:
        """Whether a service met a condition of `depends_on` in the last listing."""
        return condition in self._met.get(name, ())

    @property
    def failed(self) -> list[ServiceOutcome]:
        return [each for each in self.outcomes.values() if each.state == "failed"]

    @property
    def unfinished(self) -> list[ServiceOutcome]:
        return [each for each in self.outcomes.values() if each.state != "done"]

    def update(self, listing: SwarmListing, states: dict[str, ServiceState], now_s: float) -> None:
        outcomes = []
        for name in self.names:
            service = listing.by_name.get(name)
            if service is None:
                outcomes.append(ServiceOutcome(name, "failed", "it has been removed"))
                self._met[name] = ()
                continue
            tasks = listing.tasks_of(service)
            outcome = self._judge(service, tasks, states.get(service.id))
            running = [t for t in tasks if t.state == "running" and t.node_id in listing.ready_ids]
            # A pending task may need the port or the memory of one that is stopping.
            is_pending = outcome.state == "troubled" and outcome.task is None
            # Just after a change, the orchestrator may not have chosen the surplus tasks yet.
            has_surplus = service.is_replicated and len(running) > service.replicas
            is_stopping = has_surplus or not all(task.is_wanted for task in running)
            if (outcome.state == "done" or is_pending) and is_stopping:
                outcome = ServiceOutcome(name, "starting", "its old tasks are stopping")
            outcomes.append(outcome)
            self._met[name] = self._conditions(service, tasks, outcome, states, now_s)
        is_any_starting = any(each.state == "starting" and not each.task for each in outcomes)
        for found in outcomes:
            outcome = self._after_patience(found, now_s, is_any_starting=is_any_starting)
            previous = self.outcomes.get(outcome.name)
            is_as_before = outcome.name in self.unchanged and outcome.state == "done"
            if previous.text != outcome.text if previous else not is_as_before:
                self.say(Progress.of(outcome.name, outcome.text))
            self.outcomes[outcome.name] = outcome

    def _conditions(
        self,
        service: SwarmService,
        tasks: Sequence[SwarmTask],
        outcome: ServiceOutcome,
        states: Mapping[str, ServiceState],
        now_s: float,
    ) -> Collection[Condition]:
        if outcome.state == "done":
            return get_args(Condition)
        if outcome.state == "failed":
            return ()
        if service.is_updating:
            return ("service_started", "service_healthy") if is_monitored(service, tasks) else ()
        if service.id in states and states[service.id].has_its_tasks:
            return "service_started", "service_healthy"
        if any(task.container_id and service.is_current(task) for task in tasks):
            since_s = self._container_since_s.setdefault(service.name, now_s)
            return ["service_started"] if now_s - since_s >= STARTED_PATIENCE_S else ()
        return ()

    def _after_patience(
        self, outcome: ServiceOutcome, now_s: float, *, is_any_starting: bool
    ) -> ServiceOutcome:
        has_exited = outcome.task is not None and outcome.task.state != "rejected"
        if outcome.state == "done" or (has_exited and is_any_starting):
            self._troubled_since_s.pop(outcome.name, None)
        elif outcome.state == "troubled":
            since_s = self._troubled_since_s.setdefault(outcome.name, now_s)
            if now_s - since_s >= (EXITED_PATIENCE_S if has_exited else REJECTED_PATIENCE_S):
                return replace(outcome, state="failed")
        elif outcome.task is None:  # its pending task has found a node
            self._troubled_since_s.pop(outcome.name, None)
        return outcome

    def _last_failure(self, service: SwarmService, tasks: Sequence[SwarmTask]) -> SwarmTask | None:
        failures = [each for each in tasks if each.has_ended and each.id not in self.earlier_tasks]
        # The release that is being replaced may be failing, too.
        if not (service.is_job or service.update_state.startswith("rollback")):
            same = partial(service.template.is_same_as, but_for="Placement")
            failures = [task for task in failures if same(task.template)]
        if may_complete(service):
            failures = [task for task in failures if task.state != "complete"]
        return max(failures, key=lambda task: (task.version, task.updated_at), default=None)

    def _judge(
        self, service: SwarmService, tasks: Sequence[SwarmTask], state: ServiceState | None
    ) -> ServiceOutcome:
        failure = self._last_failure(service, tasks)
        return (
            self._judge_trial(service, tasks)
            or self._judge_skipped(service)
            or _judge_update(service, failure)
            or self._judge_definition(service)
            or _judge_success(service, tasks, state)
            or self._judge_trouble(service, tasks, state, failure)
            or ServiceOutcome(
                service.name,
                "starting",
                _reason(failure) or _progress(service, tasks, state),
                failure,
            )
        )

    def _judge_trial(
        self, service: SwarmService, tasks: Sequence[SwarmTask]
    ) -> ServiceOutcome | None:
        name = service.name
        if name in self.exited:
            return self.outcomes[name]
        new = [task for task in tasks if task.id not in self.earlier_tasks]
        completed = [task for task in new if task.state == "complete"]
        if name not in self.on_trial or not completed:
            return None
        self.exited.append(name)
        return ServiceOutcome(name, "failed", EXITED, completed[0])

    def _judge_skipped(self, service: SwarmService) -> ServiceOutcome | None:
        """A job without replicas keeps the result of its last run, which does not count."""
        sent = SwarmService.with_spec(self.specs.get(service.name, service.spec))
        is_skipped = service.is_job and not (sent.replicas or sent.is_global or service.replicas)
        return ServiceOutcome(service.name, "done", "not run") if is_skipped else None

    def _judge_definition(self, service: SwarmService) -> ServiceOutcome | None:
        """Another command may have changed it, or an Engine dropped a field that it lacks."""
        sent = self.specs.get(service.name)
        if sent is None:
            return None
        stored = SwarmService.with_spec(jobs.spec_of_last_run(service))
        found = service_fields.differences(stored.spec, sent)
        names = [each.name for each in found if each.part in ("task", "endpoint")]
        # The Swarm stores the networks' ids in place of their names.
        names = [name for name in names if not name.startswith("networks ")]
        if SwarmService.with_spec(sent).replicas and not stored.replicas:
            names.append("replicas")
        if not names:
            return None
        text = f"its definition is not the one that was sent: it differs in {', '.join(names)}"
        return ServiceOutcome(service.name, "failed", text)

    def _judge_trouble(
        self,
        service: SwarmService,
        tasks: Sequence[SwarmTask],
        state: ServiceState | None,
        failure: SwarmTask | None,
    ) -> ServiceOutcome | None:
        name, reason = service.name, _reason(failure)
        result, error = job_result(service, tasks) if service.is_job else ("", "")
        if result == "failed":
            return ServiceOutcome(name, "failed", f"the job has failed: {error}", failure)
        if unplaced := [t for t in tasks if t.is_wanted and t.state == "pending" and t.error]:
            return ServiceOutcome(name, "troubled", safe_line(unplaced[0].error))
        if result:  # its restart policy limits its attempts
            return None
        previous = self.outcomes.get(name)
        is_known = previous and previous.task and failure and previous.task.id == failure.id
        if failure and not (is_known and any(task.is_active for task in tasks)):
            return ServiceOutcome(name, "troubled", reason, failure)
        if state and state.state == "failing":
            return ServiceOutcome(name, "troubled", reason or state.reason, failure)
        return None


def _judge_update(service: SwarmService, failure: SwarmTask | None) -> ServiceOutcome | None:
    """The plan sends a service whose last update has failed, which resets that state."""
    if service.update_state == "rollback_started":
        text = "the update has failed; rolling back"
        return ServiceOutcome(service.name, "starting", text, failure)
    if not (service.is_rolled_back or service.is_paused):
        return None
    text = "its update is paused" if service.is_paused else "its update was rolled back"
    if failure:
        text += f": {_reason(failure)}"
    return ServiceOutcome(service.name, "failed", text, failure)


def _judge_success(
    service: SwarmService, tasks: Sequence[SwarmTask], state: ServiceState | None
) -> ServiceOutcome | None:
    if state is None and has_succeeded(service, tasks):
        return ServiceOutcome(service.name, "done", "succeeded")
    if state and not state.is_awaited:
        return ServiceOutcome(service.name, "done", state.reason or "up")
    return None


def _reason(failure: SwarmTask | None) -> str:
    return (safe_line(failure.error) or "its task has exited") if failure else ""


def _progress(service: SwarmService, tasks: Sequence[SwarmTask], state: ServiceState | None) -> str:
    if state is None:
        return "the job is running"
    if state.state == "settling":
        return SETTLING
    running = sum(task.is_running and service.is_current(task) for task in tasks)
    total = "" if service.is_global else f" of {service.replicas}"
    return f"{'updating' if service.is_updating else 'starting'}, {running}{total} tasks running"
