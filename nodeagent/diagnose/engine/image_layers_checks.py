"""Checks that the layers of the Engine's images are complete on disk."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

from nodeagent.diagnose.engine.helpers import REQUIRES_ENGINE, Commands, engine_log
from nodeagent.diagnose.engine.image_layers_facts import DAMAGED_IMAGES, DamagedImage, ImageDamage
from nodeagent.shared.findings import Facts, Finding, join_first, post_startup_check

# As dockerd logs a container that it could not create (moby daemon/graphdriver/overlay2).
_FAILED_MOUNT = re.compile(r"/overlay2/.*(no such file|invalid argument)")


def _check_layers(facts: Facts) -> Iterator[Finding]:
    """Report damaged images: a failure if something uses them or has tried to, else a warning."""
    for damage in facts.if_collected(DAMAGED_IMAGES, []):
        services = damage["services"]
        users = [f"service {name}" for name in services]
        for container in damage["containers"]:
            if not container["service"]:
                users.append(f"container {container['name']}")
        has_failed = any(map(_FAILED_MOUNT.search, engine_log(facts)["lines"]))
        names = [_image_name(image) for image in damage["images"] if _has_name(image)]
        names = names or [_image_name(damage["images"][0])]
        subject = f"the image {names[0]} is"
        if len(names) > 1:
            subject = f"the images {join_first(names, 2)} are"
        evidence = [f"{each['path']} is missing" for each in damage["missing"][:3]]
        if users:
            evidence.append(f"used by {join_first(users, 5)}")
        fix, obstacle = _repair(damage)
        yield Finding(
            cause=f"{subject} damaged on this node's disk: files of a layer are missing",
            evidence=(*evidence, obstacle) if obstacle else tuple(evidence),
            fix=fix,
            severity="fail" if users or has_failed else "warn",
            service=services[0] if len(services) == 1 else "",
            explains=("use.tasks", "use.containers") if users else (),
        )


def _has_name(image: DamagedImage) -> bool:
    return bool(image["tags"] or image["digests"])


def _image_name(image: DamagedImage) -> str:
    names = image["tags"] or image["digests"] or [image["id"].removeprefix("sha256:")[:12]]
    return names[0].partition("@")[0]


def _repair(damage: ImageDamage) -> tuple[Commands, str]:
    """Return the commands that repair the images; or none, and why the owner has to decide."""
    if all(each["link_target"] for each in damage["missing"]):
        links = [("ln", "-sfn", each["link_target"], each["path"]) for each in damage["missing"]]
        return tuple(map(shlex.join, links)), ""
    for image in damage["images"]:
        if not image["digests"]:
            return (), (
                f"{_image_name(image)} is from no registry: remove all images with this layer, "
                "and build or load them again"
            )
    for container in damage["containers"]:
        if container["is_running"] or not container["service"]:
            return (), (
                f"container {container['name']} keeps the layer in use: save what you need of it, "
                "remove it, and run diagnose again for the commands that pull the image"
            )
    # A pull of an image that is present changes nothing, and proves that it can be had again.
    pulls = [("docker", "pull", "-q", image["digests"][0]) for image in damage["images"]]
    commands: list[Commands] = [*pulls]
    if damage["containers"]:  # tasks that have ended
        commands.append(("docker", "rm", "-f", *(each["id"][:12] for each in damage["containers"])))
    ids = [image["id"].removeprefix("sha256:")[:12] for image in damage["images"]]
    commands += [("docker", "rmi", "-f", *ids), *pulls]
    for image in damage["images"]:
        commands += [("docker", "tag", image["digests"][0], tag) for tag in image["tags"]]
    return (" && ".join(map(shlex.join, commands)),), ""


CHECKS = (
    post_startup_check(
        "use.images", "use", "the layers of images are complete", _check_layers, REQUIRES_ENGINE
    ),
)
