"""Plans the change of one service: the spec to send, what differs, and which tasks restart.

Which tasks restart is decided as in swarmkit's manager/orchestrator/task.go, `IsTaskDirty`. The
campaign `deploy` compares that with real Engines. This module has no side effects.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property
from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.laptop.deploy import on_node
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.data.volume_plan import Additions, VolumePlan
from nodeagent.laptop.deploy.observe import Observation
from nodeagent.laptop.deploy.plan.object_plan import FileId
from nodeagent.laptop.deploy.specs import IMAGE_LABEL, ServiceSpec
from nodeagent.machine.docker.image_names import registry_of
from nodeagent.machine.docker.logins import NO_LOGIN
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import JOB_LABEL, SwarmService, SwarmTask, with_force_update
from nodeagent.shared import jobs, service_fields
from nodeagent.shared.service_fields import Difference
from nodeagent.shared.volumes.writers import PARTNERS_LABEL

#: The digest of the registry login, which the Engine does not return. If it was replaced without a
#: restart, `@` and the time follow.
LOGIN_LABEL = "nodeagent.registry-login"
_MODES = {
    "Replicated": "replicated",
    "Global": "global",
    "ReplicatedJob": "replicated-job",
    "GlobalJob": "global-job",
}

#: `replace` removes a service and creates it again. `run` runs an unchanged one once more.
Action = Literal["unchanged", "create", "update", "replace", "run"]


@frozen_dataclass
class ServiceChange:
    """What a deployment does to one service of the file."""

    wanted: ServiceSpec
    action: Action
    spec: JsonObject = field(repr=False)  # to send
    present: SwarmService | None = field(default=None, repr=False)
    differences: Sequence[Difference] = ()
    restarted: Sequence[SwarmTask] = field(default=(), repr=False)
    kept: Sequence[SwarmTask] = field(
        default=(), repr=False
    )  # even by a service that is scaled down
    reason: str = ""  # for sending it, or for leaving it alone, if no difference shows that
    login: str = field(default="", repr=False)  # to send; "" keeps the present one
    keeps_old_login: bool = False
    runs_again: bool = False  # it is meant to run once, and has run before
    outage: str = ""  # why its clients will miss it, and what would avoid that

    @property
    def name(self) -> str:
        return self.wanted.name

    @cached_property
    def service(self) -> SwarmService:
        return SwarmService.with_spec(self.spec)

    @property
    def has_only_new_tasks(self) -> bool:
        """Whether its tasks can get other settings without an additional restart."""
        return self.action != "unchanged" and not (self.kept or self.service.is_job)

    @property
    def is_on_trial(self) -> bool:
        """Whether it has never been up, and its file does not say what an exit with 0 means."""
        is_new = self.present is None or self.present.is_retired
        return is_new and not (self.wanted.has_restart or self.service.is_job)


def mode_of(service: SwarmService) -> str:
    if JOB_LABEL in service.labels:
        return "job"
    modes = nested_object(service.spec, "Mode")
    return next((name for key, name in _MODES.items() if modes.get(key) is not None), "replicated")


def plan_service(
    wanted: ServiceSpec, seen: Observation, volumes: VolumePlan, names: Mapping[FileId, str]
) -> ServiceChange:
    present = seen.swarm.by_name.get(wanted.name)
    spec = copy.deepcopy(wanted.spec)
    _set_image(spec, seen.images[wanted.name])
    _name_versions(spec, names)
    _add_pins(spec, volumes.additions[wanted.name])
    if wanted.service.is_job:
        nodes = [node for node in volumes.nodes.get(wanted.name, ()) if node.is_available]
        spec = jobs.as_service(SwarmService.with_spec(spec), max(len(nodes), 1))
    change = ServiceChange(wanted, "create", spec, present)
    if present:
        change = _compare(change, present, seen, volumes)
    return _with_login(change, seen)


def with_network_names(spec: JsonObject, seen: Observation) -> JsonObject:
    """Return a spec from the Engine, with the networks' names in place of their ids."""
    names = seen.engine.network_names
    template = nested_object(spec, "TaskTemplate")
    networks = [
        {**each, "Target": names.get(each["Target"], each["Target"])}
        for each in template.get("Networks") or ()
    ]
    return {**spec, "TaskTemplate": {**template, "Networks": networks}}


# -- Completing the spec


def _section(parent: JsonObject, *keys: str) -> JsonObject:
    """Return the object at a path of keys, after creating what is missing."""
    for key in keys:
        parent[key] = parent.get(key) or {}
        parent = parent[key]
    return parent


def _set_image(spec: JsonObject, image: images.Image) -> None:
    _section(spec, "TaskTemplate", "ContainerSpec")["Image"] = image.reference
    if image.platforms:
        _section(spec, "TaskTemplate", "Placement")["Platforms"] = list(image.platforms)
    if label := images.volumes_label(image):
        _section(spec, "Labels")[images.VOLUMES_LABEL] = label


def _name_versions(spec: JsonObject, names: Mapping[FileId, str]) -> None:
    container = _section(spec, "TaskTemplate", "ContainerSpec")
    for kind in ("Config", "Secret"):
        for reference in container.get(f"{kind}s") or ():
            name = reference[f"{kind}Name"]
            reference[f"{kind}Name"] = names.get((kind.lower(), name), name)


def _add_pins(spec: JsonObject, additions: Additions) -> None:
    placement = _section(spec, "TaskTemplate", "Placement")
    if additions.pins:
        placement["Constraints"] = [*(placement.get("Constraints") or ()), *additions.pins]
    if additions.has_limit:
        placement["MaxReplicas"] = 1
    if additions.partners:
        _section(spec, "Labels")[PARTNERS_LABEL] = ",".join(additions.partners)


# -- Comparing


def _compare(
    change: ServiceChange, present: SwarmService, seen: Observation, volumes: VolumePlan
) -> ServiceChange:
    found = _differences(with_network_names(jobs.spec_of_last_run(present), seen), change.spec)
    tasks = [task for task in seen.swarm.tasks_of(present) if task.is_active]
    before, after = mode_of(present), mode_of(change.service)
    if before != after:
        found.insert(0, Difference("mode", "task", "changed", before, after))
        if present.is_swarm_job and change.service.is_job:  # the rest follows from that mode
            found = [each for each in found if each.part == "task"]
        return replace(change, action="replace", differences=found, restarted=tasks)
    spec = _keep_unchanged_parts(change.spec, present, tasks, seen)
    change = replace(
        change, action="update" if found else "unchanged", spec=spec, differences=found
    )
    if present.is_job or jobs.has_done_its_work(seen.swarm, present):
        return _plan_run(change, present, tasks)
    if change.name in volumes.stopped_names:
        return replace(change, action="update", restarted=tasks)
    if not found and (present.is_paused or present.is_rolled_back):
        change = replace(change, action="update", reason="its last update has failed")
    if reason := _reason_to_restart_all(change, present, tasks, seen):
        return _forced(change, present, tasks, reason)
    # Even without our update, a task that an earlier one has not reached yet is replaced.
    restarted = [task for task in tasks if _restarts(task, change, volumes.labelled, seen)]
    restarted_ids = {task.id for task in restarted}
    kept = [task for task in tasks if task.id not in restarted_ids]
    for task in kept if change.action == "update" else ():
        if reason := _reason_to_force(task, change, present):
            return _forced(change, present, tasks, reason)
    return replace(change, restarted=restarted, kept=kept)


def _reason_to_restart_all(
    change: ServiceChange, present: SwarmService, tasks: Sequence[SwarmTask], seen: Observation
) -> str:
    is_same_tag = present.template.image == change.service.template.image
    if is_same_tag and seen.images[change.name].is_retagged:
        return "a node has another image with that tag now"
    if _is_stuck(present, change.service, seen):
        return "none of its tasks has started"
    is_scaled_down = change.service.replicas < present.replicas  # pending tasks are removed first
    if not is_scaled_down and any(_is_abandoned(task, present) for task in tasks):
        return "the Swarm has given up on a pending task"
    return ""


def _forced(
    change: ServiceChange, present: SwarmService, tasks: Sequence[SwarmTask], reason: str
) -> ServiceChange:
    spec = with_force_update(change.spec, present.template.force_update + 1)
    return replace(change, action="update", spec=spec, restarted=tasks, reason=reason)


def _differences(present: JsonObject, wanted: JsonObject) -> list[Difference]:
    found = service_fields.differences(present, wanted)
    hidden = {LOGIN_LABEL, images.VOLUMES_LABEL}
    if any(each.name == "image" for each in found):
        hidden.add(IMAGE_LABEL)
    return [each for each in found if each.name.removeprefix("deploy.labels ") not in hidden]


def _changed_parts(
    before: JsonObject, after: JsonObject, seen: Observation
) -> set[service_fields.Part]:
    found = service_fields.differences(
        with_network_names(before, seen), with_network_names(after, seen)
    )
    return {each.part for each in found}


def _started_with(task: SwarmTask, present: SwarmService) -> JsonObject:
    """Return the parts of its service's spec that a task was created from."""
    is_unfinished = present.is_paused or present.is_updating
    is_earlier = is_unfinished and task.created_at < present.update_started_at
    spec = (is_earlier and present.previous) or present.spec
    return {"TaskTemplate": task.template.data, "EndpointSpec": spec.get("EndpointSpec")}


def _keep_unchanged_parts(
    spec: JsonObject, present: SwarmService, tasks: Sequence[SwarmTask], seen: Observation
) -> JsonObject:
    """The Swarm restarts tasks if a part is only written differently, such as with a default.

    After a failed update, the part may be that of the tasks which the update has not reached.
    """
    started = [_started_with(task, present) for task in tasks if not present.is_job]
    known = [(each, _changed_parts(each, spec, seen)) for each in (present.spec, *started)]

    def written(*parts: service_fields.Part) -> JsonObject:
        """Return the first known spec in which these parts are unchanged, or else the new one."""
        new = with_force_update(spec, present.template.force_update)
        return next((each for each, changed in known if changed.isdisjoint(parts)), new)

    placement = written("task", "placement")["TaskTemplate"].get("Placement")
    template = {**written("task")["TaskTemplate"], "Placement": placement}
    endpoint = written("endpoint").get("EndpointSpec")
    return {**spec, "TaskTemplate": template, "EndpointSpec": endpoint}


def _plan_run(
    change: ServiceChange, present: SwarmService, active: Sequence[SwarmTask]
) -> ServiceChange:
    """What runs once does so in every deployment, but a run in progress is not begun again."""
    running = [task for task in active if task.has_container]
    if not (change.service.replicas or change.service.is_global or present.replicas):
        found = [each for each in change.differences if each.name != "replicas"]
        return replace(change, action="update" if found else "unchanged", differences=found)
    if running and not change.differences:
        return replace(change, reason="its job is still running")
    return replace(
        change,
        action="update" if change.differences else "run",
        spec=with_force_update(change.spec, present.template.force_update + 1),
        restarted=running,
        reason="the run that is in progress is stopped" if running else "",
        runs_again=True,
    )


def _is_stuck(present: SwarmService, wanted: SwarmService, seen: Observation) -> bool:
    """Whether a service has no task that the Swarm would ever start without a forced update.

    Its restart policy may have given up. Or its tasks are pending: after any update that does not
    replace such a task, the scheduler never assigns it (swarmkit, `noSuitableNode`).
    """
    tasks = seen.swarm.tasks_of(present)
    if not tasks or not (wanted.is_global or (present.replicas and wanted.replicas)):
        return False
    if active := [task for task in tasks if task.is_active]:
        return all(task.state == "pending" for task in active)
    template = present.template
    gives_up = template.restart_condition != "any" or template.max_restarts > 0
    return gives_up and tasks[-1].state != "complete"


def _is_abandoned(task: SwarmTask, present: SwarmService) -> bool:
    """Whether an earlier update has left a task pending, beside others that run."""
    is_unplaced = task.state == "pending" and bool(task.error) and not task.node_id
    return is_unplaced and present.previous is not None and task.created_at < present.updated_at


def _restarts(
    task: SwarmTask, change: ServiceChange, nodes: Mapping[str, SwarmNode], seen: Observation
) -> bool:
    present, template = change.present, change.service.template
    assert present is not None
    changed = _changed_parts(_started_with(task, present), change.spec, seen)
    if "task" in changed or task.template.force_update != template.force_update:
        return True
    if _has_placement(task, change):
        return "endpoint" in changed
    return task.node_id not in nodes or not meets_constraints(template, nodes[task.node_id])


def _has_placement(task: SwarmTask, change: ServiceChange) -> bool:
    return task.template.data.get("Placement") == change.service.template.data.get("Placement")


def _reason_to_force(task: SwarmTask, change: ServiceChange, present: SwarmService) -> str:
    """Return why a task that has another placement, and may stay on its node, has to restart."""
    if _has_placement(task, change):
        return ""
    # The Swarm does not compare the ports of such a task, so it would keep the old ones.
    own, new = _started_with(task, present)["EndpointSpec"], change.spec["EndpointSpec"]
    if service_fields.differences({"EndpointSpec": own}, {"EndpointSpec": new}):
        return "its tasks need the new ports or endpoint mode"
    # It does compare the login. We cannot tell whether one from Docker's client was the same.
    login_changed_at = str(present.labels.get(LOGIN_LABEL, "")).partition("@")[2]
    has_old_login = login_changed_at.isdecimal() and task.created_at < int(login_changed_at)
    if has_old_login and any(each.part == "placement" for each in change.differences):
        return "its registry login has changed since its tasks started"
    return ""


# -- The registry login


def _with_login(change: ServiceChange, seen: Observation) -> ServiceChange:
    """Send the user's login if the service has another one, unless that alone would restart it."""
    present, registry = change.present, registry_of(change.service.template.image)
    login = _usable_login(change, seen)
    digest = _digest_of(login, seen)
    if present is None or change.action == "replace":
        return _labelled(replace(change, login=login), digest)
    if registry != registry_of(present.template.image):
        return _labelled(replace(change, login=login or NO_LOGIN), digest)
    label = str(present.labels.get(LOGIN_LABEL, ""))
    if not login or label.partition("@")[0] == digest:
        return _labelled(change, label)
    if present.is_job and change.action == "unchanged":
        return _labelled(change, label)
    if not all(_tolerates_new_login(task, change) for task in change.kept):
        return _labelled(replace(change, keeps_old_login=True), label)
    found = [*change.differences, Difference("registry login", "service", "changed")]
    change = replace(change, action="update", differences=found, login=login)
    return _labelled(change, f"{digest}@{seen.engine.now:.0f}" if change.kept else digest)


def _usable_login(change: ServiceChange, seen: Observation) -> str:
    """Return the login to store; "" if the service is better off with the one that it has."""
    image, present = seen.images[change.name], change.present
    registry = registry_of(image.reference)
    login, answer = seen.logins.get(registry, ""), image.answer
    if answer is None or answer.accepts_login:
        return login
    is_first = present is None or registry_of(present.template.image) != registry
    if answer.found is None:  # if its registry does not answer, a first login replaces nothing
        return login if is_first and not answer.is_refused else ""
    if present is None:
        return ""
    # The image is public, but a node would be refused if it sent an expired login.
    is_stored = str(present.labels.get(LOGIN_LABEL)).startswith(_digest_of(login, seen))
    return NO_LOGIN if is_stored or present.template.image != image.reference else ""


def _digest_of(login: str, seen: Observation) -> str:
    return on_node.keyed_digest(seen.engine.key, login.encode()) if login else ""


def _tolerates_new_login(task: SwarmTask, change: ServiceChange) -> bool:
    return _has_placement(task, change) and task.state in ("ready", "starting", "running")


def _labelled(change: ServiceChange, login_label: str) -> ServiceChange:
    if not login_label:
        return change
    labels = {**nested_object(change.spec, "Labels"), LOGIN_LABEL: login_label}
    return replace(change, spec={**change.spec, "Labels": labels})
