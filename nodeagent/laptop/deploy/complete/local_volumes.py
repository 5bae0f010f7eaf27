"""Checks the volumes that replace writable directories of the project.

A volume keeps its first files for ever. It is therefore not chosen for the user if the directory or
the image has files, which may be code. This module has no side effects.
"""

from __future__ import annotations

from collections.abc import Mapping

from nodeagent.laptop.deploy.complete.images import Image
from nodeagent.laptop.deploy.refusal import Refusal
from nodeagent.laptop.deploy.specs import LocalVolume, ServiceSpec, StackSpecs
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.records.volume_records import location_label
from nodeagent.shared.swarm_listing import SwarmListing


def check_local_volumes(
    stack: StackSpecs, images: Mapping[str, Image], swarm: SwarmListing
) -> tuple[list[str], list[Refusal]]:
    """Return the notes, and what the user has to decide."""
    volumes = [(wanted, volume) for wanted in stack.services for volume in wanted.local_volumes]
    if not volumes:
        return [], []
    mounted = {mount.source for each in swarm.services for mount in each.template.mounts}
    labels = {label for node in swarm.nodes for label in node.labels}
    notes, refusals = [], []
    for wanted, volume in volumes:
        exists = volume.name in mounted or location_label(volume.name) in labels
        image, present = images[wanted.name], swarm.by_name.get(wanted.name)
        if exists and not volume.has_files:
            continue
        if volume.has_files and not exists:
            refusals.append(_refusal(wanted, volume, "has files"))
        elif image.contents and volume.target in image.contents.filled:
            refusals.append(_refusal(wanted, volume, f"the image has files in {volume.target}"))
        elif not (image.contents or image.obstacle or mounts_all(present, wanted)):
            refusals.append(_refusal(wanted, volume, "no node could examine the image"))
        elif exists:
            notes.append(
                f"The files in {volume.source} are not deployed: it is the volume {volume.name}."
            )
        else:
            notes.append(f"The directory {volume.source} becomes the volume {volume.name}.")
    return list(dict.fromkeys(notes)), refusals


def mounts_all(present: SwarmService | None, wanted: ServiceSpec) -> bool:
    """Whether a service already has the volumes that replace its directories."""
    mounts = {(each.source, each.path) for each in present.template.mounts} if present else set()
    return all((each.name, each.target) in mounts for each in wanted.local_volumes)


def _refusal(wanted: ServiceSpec, volume: LocalVolume, reason: str) -> Refusal:
    message = (
        f"{volume.source} is writable and {reason}, so it may be data or a part of the release"
    )
    advice = [f"{choice[0].upper()}{choice[1:]}." for choice in volume.choices]
    return Refusal(volume.place.problem(f"service {wanted.key}", message), advice)
