"""Whether the tasks of a service can move without a gap, and how a move that has begun goes on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from nodeagent.converge.changes import Change
from nodeagent.converge.swarm_changes import UpdateService
from nodeagent.machine.consul_api import section
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm_services import MOVE_LABEL, SwarmService, SwarmTask
from nodeagent.steps.drain import marks
from nodeagent.steps.drain.marks import Mark

STOP_S = 60  # for the Swarm to end successors; it takes a moment
_LONGEST_ERROR = 160


@dataclass(frozen=True)
class Workload:
    """A service with its tasks."""

    service: SwarmService
    tasks: tuple[SwarmTask, ...]

    @property
    def name(self) -> str:
        return self.service.name

    @property
    def mark(self) -> Mark | None:
        return Mark.of(self.service.spec)

    @property
    def is_marked(self) -> bool:
        return MOVE_LABEL in section(self.service.spec, "Labels")

    @property
    def running(self) -> Counter[str]:
        """How many of its tasks run, by the node's id."""
        return Counter(task.node_id for task in self.tasks if task.is_running)

    @property
    def successors(self) -> list[SwarmTask]:
        """The tasks that do not run yet, while the one before them does."""
        served = {task.slot for task in self.tasks if task.is_running}
        waiting = [task for task in self.tasks if task.is_wanted and not task.is_running]
        return [task for task in waiting if task.slot in served]

    @property
    def unplaced(self) -> list[SwarmTask]:
        """The tasks that have no node, and no running task before them.

        If their service is updated and no node suits them, the Swarm never looks at them again
        (swarmkit scheduler.go, `noSuitableNode`). So it is not, as long as there are any.
        """
        served = {task.slot for task in self.tasks if task.is_running}
        waiting = [task for task in self.tasks if task.is_wanted and not task.node_id]
        return [task for task in waiting if task.slot not in served]

    @property
    def is_busy(self) -> bool:
        """Whether an update of ours is to come soon; the last one waits for unplaced tasks."""
        mark = self.mark
        is_ending = mark is None or mark.phase == marks.ENDING
        return self.is_marked and not (is_ending and self.unplaced)

    @property
    def is_replicated(self) -> bool:
        return "Replicated" in section(self.service.spec, "Mode")

    @property
    def may_run_twice(self) -> bool:
        """Whether its owner lets a task run beside its successor.

        The order of its updates says that. Without one, it may unless it writes to a volume. A task
        that the Swarm would not start again is a job, and is not repeated.
        """
        spec = marks.owners(self.service.spec)
        template = section(spec, "TaskTemplate")
        if not self.is_replicated or section(template, "RestartPolicy").get("Condition") == "none":
            return False
        if "UpdateConfig" in spec:
            return section(spec, "UpdateConfig").get("Order") == "start-first"
        mounts = section(template, "ContainerSpec").get("Mounts") or ()
        return all(mount.get("ReadOnly") or mount.get("Type") == "tmpfs" for mount in mounts)

    @property
    def is_being_deployed(self) -> bool:
        """Whether it has tasks of two versions, or of another one than its spec.

        Any update of ours would go on with a deployment that the Swarm has paused.
        """
        version = _version(section(self.service.spec, "TaskTemplate"))
        return any(_version(task.spec) != version for task in self.tasks if task.is_wanted)

    @property
    def is_paused(self) -> bool:
        return self.service.update.endswith("paused")

    @property
    def has_no_room(self) -> bool:
        """Whether the Swarm finds no node for a successor, or for any other task."""
        tasks = [*self.successors, *self.unplaced]
        return any("no suitable node" in task.error for task in tasks)

    @property
    def last_error(self) -> str:
        """Why the last of its tasks has failed."""
        failed = [task for task in self.tasks if task.state in ("failed", "rejected")]
        if not failed:
            return "it has ended"
        last = max(failed, key=lambda task: task.changed_at)
        return last.error[:_LONGEST_ERROR]

    def is_moving_from(self, node_id: str) -> bool:
        mark = self.mark
        return mark is not None and node_id in mark.nodes and self.is_busy


def workloads(services: Iterable[SwarmService], tasks: Iterable[SwarmTask]) -> list[Workload]:
    by_service: dict[str, list[SwarmTask]] = {}
    for task in tasks:
        by_service.setdefault(task.service_id, []).append(task)
    ordered = sorted(services, key=lambda service: service.name)
    return [Workload(service, tuple(by_service.get(service.id, ()))) for service in ordered]


def _version(template: JsonObject) -> tuple[object, object]:
    return template.get("ContainerSpec"), template.get("ForceUpdate", 0)


def begin(workload: Workload, nodes: dict[str, str], keep: int, now: float) -> Change:
    """Start successors of its tasks on these nodes, whose names stand at their ids."""
    spec = marks.moving(workload.service, nodes, keep, now)
    names = ", ".join(sorted(nodes.values()))
    what = "a task" if keep else "the tasks"
    return UpdateService(workload.service, spec, f"move {what} of {workload.name} off {names}")


def go_on(workload: Workload, leaving: Collection[str], now: float) -> Change | None:
    """Bring a service with our label further; None while its successors take their time.

    `leaving` has the ids of the nodes that its tasks are still to leave.
    """
    service = workload.service
    mark = workload.mark
    if mark is None or mark.phase == marks.ENDING:
        return _end(workload, mark)
    if mark.phase == marks.MOVING and any(node in leaving for node in mark.nodes):
        return None
    placed = {task.node_id for task in workload.successors if task.node_id}
    is_stopping = mark.phase == marks.STOPPING
    is_late = is_stopping and abs(now - mark.since) > STOP_S
    is_over = not placed if is_stopping else not workload.successors
    if is_over or is_late:
        reason = f"give {workload.name} its own spec back"
        return UpdateService(service, marks.ending(service, mark), reason)
    spec = marks.stopping(service, mark, placed, now)
    if is_stopping and Mark.of(spec) == mark:
        return None
    return UpdateService(service, spec, f"end the successors of {workload.name}; its tasks stay")


def _end(workload: Workload, mark: Mark | None) -> Change | None:
    service = workload.service
    previous = marks.rolled_back_to(service, mark) if mark else None
    if previous is not None:
        return UpdateService(service, previous, f"roll {workload.name} back, as its owner asks")
    if not workload.is_busy:
        return None
    reason = f"remove the label {MOVE_LABEL} from {workload.name}"
    return UpdateService(service, marks.owners(service.spec), reason)
