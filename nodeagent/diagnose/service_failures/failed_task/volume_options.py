"""Explains a volume that a node has with other options than the service's spec.

The Engine ignores the options of a mount whose volume exists (moby daemon/volume/service/store.go).
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import NamedTuple

from nodeagent.agent.features.service_failures.records import LocalVolume, options_text
from nodeagent.diagnose.service_failures.failed_task.settings_and_remedies import TaskContext
from nodeagent.diagnose.service_failures.failure_types import Explanation
from nodeagent.machine.model import JsonObject


class OutdatedVolume(NamedTuple):
    """A node's volume, and the options that the service's spec has for it now."""

    local: LocalVolume
    wanted: JsonObject

    def describe(self, node: str) -> str:
        return (
            f"{node} keeps the volume {self.local.name} as it was first made, with "
            f"{self.local.options or 'no options'}, and ignores the service's "
            f"{options_text(self.wanted)}"
        )


def outdated_volumes(task: TaskContext) -> Iterator[OutdatedVolume]:
    """Yield the volumes that differ. A mount without options takes any volume of its name."""
    by_name = {volume.name: volume for volume in task.report.volumes}
    for mount in task.service.template.mounts:
        local = by_name.get(mount.source)
        text = options_text(mount.driver_options)
        if local and text and "{{" not in text and text != local.options:
            yield OutdatedVolume(local, mount.driver_options)


def explain_outdated_volume(task: TaskContext) -> Explanation | None:
    """Return that the volume which the task's error names is outdated; None if it is not."""
    named = [each for each in outdated_volumes(task) if f"/{each.local.name}/_data" in task.error]
    if not named:
        return None
    volume = named[0]
    remedy = None
    advice = "removing the volume may lose data: give the service's volume a new name instead"
    if volume.local.has_device and volume.wanted.get("device"):
        name = shlex.quote(volume.local.name)
        ended = f"-f volume={name} -f {task.container_filter} -f status=created -f status=exited"
        # On any other node, a volume of this name may have data of its own.
        inspect = f"docker volume inspect -f '{{{{json .Options}}}}' {name}"
        has_device = f"{inspect} | grep -q '\"device\":'"
        is_here = f"[ \"$(docker info -f '{{{{.Name}}}}')\" = {shlex.quote(task.node)} ]"
        # The Swarm may create the next container between the two commands.
        remedy = task.repair_node(
            f"{is_here} && {has_device} && "
            f"for attempt in 1 2 3 4 5; do docker ps -aq {ended} | xargs -r docker rm; "
            f"docker volume rm -f {name} && break; done"
        )
        advice = "the volume only refers to its device or share, so removing it loses no data"
    return task.explanation(
        "volume-outdated", volume.describe(task.node), task.quoted_error, advice, remedy=remedy
    )
