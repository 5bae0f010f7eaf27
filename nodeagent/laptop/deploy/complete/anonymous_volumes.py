"""Gives each anonymous volume of a stack a name, so that its data is kept as it is by Compose.

Compose attaches an anonymous volume to the service's next container, whereas a Swarm gives each
task an empty one. This module has no side effects.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace

from nodeagent.core.json_text import nested_object
from nodeagent.laptop.deploy.complete.images import Image
from nodeagent.laptop.deploy.refusal import Refusal
from nodeagent.laptop.deploy.specs import ServiceSpec, StackSpecs
from nodeagent.machine.docker.data_on_node import ImageContents
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import STACK_LABEL, Mount, SwarmService
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import (
    DISPOSABLE_LABEL,
    anonymous_mounts,
    classify,
    has_data,
    real_mounts,
    tasks_per_node,
    volume_name,
)


def with_named_volumes(
    stack: StackSpecs, images: Mapping[str, Image], swarm: SwarmListing, *, is_rollback: bool
) -> tuple[StackSpecs, list[Refusal]]:
    """Return the stack without anonymous volumes that are data, and what the user has to decide.

    A stored release cannot be edited, so a rollback decides as the running service has it.
    """
    services, notes, refusals = [], list(stack.notes), []
    for wanted in stack.services:
        present = swarm.by_name.get(wanted.name)
        contents = images[wanted.name].contents or _as_running(present)
        named = []
        for mount in anonymous_mounts(wanted.service, contents.volumes):
            running = _mount_at(present, mount.path, contents)
            refusal = _refusal(wanted, mount, contents)
            if is_rollback and present and running and not _is_anonymous_data(present, running):
                named.append(running)
            elif refusal:
                refusals += [] if is_rollback else [refusal]
            else:
                named.append(_named(wanted.service, mount))
                if running is None or running.source != named[-1].source:
                    subject = f"The anonymous volume of {wanted.name} at {mount.path}"
                    notes.append(f"{subject} is kept as the volume {named[-1].source}.")
        services.append(_with_mounts(wanted, named))
    return replace(stack, services=services, notes=notes), refusals


def how_to_keep(target: str, name: str = "") -> str:
    """Return the edit of a file that mounts a named volume; `name` is that of an existing one."""
    key = re.sub(r"[^a-z0-9]+", "-", target.lower()).strip("-") or "data"
    definition = json.dumps({"name": name} if name else {}).replace('"name"', "name")
    item = json.dumps(f"{key}:{target}".replace("$", "$$"))
    return f"write `- {item}` in its volumes, and `{key}: {definition}` in the top-level volumes"


def _as_running(present: SwarmService | None) -> ImageContents:
    """If no node can be asked about a running image, it keeps the volumes that it has."""
    if present is None:
        return ImageContents()
    mounts = present.template.mounts
    return ImageContents(
        tuple(m.path for m in mounts if m.source == volume_name(present.name, m.path))
    )


def _mount_at(present: SwarmService | None, path: str, contents: ImageContents) -> Mount | None:
    mounts = real_mounts(present, contents.volumes) if present else []
    return next((mount for mount in mounts if mount.path == path), None)


def _is_anonymous_data(service: SwarmService, mount: Mount) -> bool:
    return mount.is_anonymous and classify(service, mount) == "data"


def _named(service: SwarmService, mount: Mount) -> Mount:
    labels = {**mount.volume_labels, STACK_LABEL: service.stack}
    options = {**nested_object(mount.data, "VolumeOptions"), "Labels": labels}
    name = volume_name(service.name, mount.path)
    return Mount({**mount.data, "Source": name, "VolumeOptions": options})


def _with_mounts(wanted: ServiceSpec, mounts: Sequence[Mount]) -> ServiceSpec:
    if not mounts:
        return wanted
    template = wanted.service.template
    by_path: dict[str, JsonObject] = {each.path: each.data for each in (*template.mounts, *mounts)}
    container = {**template.container, "Mounts": list(by_path.values())}
    spec = {**wanted.spec, "TaskTemplate": {**template.data, "ContainerSpec": container}}
    return replace(wanted, spec=spec)


# -- What the user has to decide


def _refusal(wanted: ServiceSpec, mount: Mount, contents: ImageContents) -> Refusal | None:
    service, path = wanted.service, mount.path
    may_overlap = tasks_per_node(service) != 1
    if path in contents.filled and not nested_object(mount.data, "VolumeOptions").get("NoCopy"):
        reason = "would hide the files that its image has there from the next release"
        keep = how_to_keep(path)
    elif may_overlap and service.replicas > 1:
        reason = "would be shared by its replicas, which each have their own under Compose"
        keep = "write `replicas: 1`, or `max_replicas_per_node: 1` for a volume on each node"
    elif may_overlap and service.update_order == "start-first":
        reason = "would have two writers during an update"
        keep = "write `order: stop-first` in its update_config"
    else:
        return None
    message = f"its anonymous volume at {path} has to be kept or discarded; if kept, it {reason}"
    advice = [f"To keep its data, {keep}.", f"To discard it, {_how_to_discard(service, path)}."]
    return Refusal(wanted.problem(message), advice)


def _how_to_discard(service: SwarmService, path: str) -> str:
    """The service's label would exempt its other volumes too."""
    label = f"{DISPOSABLE_LABEL}=true"
    if not has_data(service):
        return f"write `labels: [{label}]` under its deploy"
    target = json.dumps(path.replace("$", "$$"))
    item = f"{{type: volume, target: {target}, volume: {{labels: [{label}]}}}}"
    return f"write `- {item}` in its volumes"
