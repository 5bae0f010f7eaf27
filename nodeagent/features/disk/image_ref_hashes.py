"""Marks: short hashes of the ways in which a service can name an image.

A service needs an image if its mark is among the image's. Workers and servers exchange marks in
place of names. Two names with the same mark only keep an image that could have gone.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable

from nodeagent.features.drain.workloads import Workload
from nodeagent.machine.consul_api import section
from nodeagent.machine.engine_images import StoredImage

Marks = frozenset[str]

DIGITS = 12
_ID_DIGITS = 4  # a service may name an image by the beginning of its id
_HUB = re.compile(r"^((index\.)?docker\.io/)?(library/)?")  # the Engine shows names without it


def of_name(name: str) -> str:
    """Return the mark of an image's name; all spellings of a name have the same.

    Where it has a digest, the Engine goes by that and ignores the tag.
    """
    id_ = re.fullmatch(r"(?:sha256:)?([0-9a-f]+)", name)
    if id_:
        meaning = id_[1][:_ID_DIGITS]
    elif "@" in name:
        meaning = name.partition("@")[2]
    else:
        has_tag = ":" in name.rpartition("/")[2]
        meaning = _HUB.sub("", name if has_tag else f"{name}:latest")
    return hashlib.sha256(meaning.encode(errors="replace")).hexdigest()[:DIGITS]


def of_images(images: Iterable[StoredImage]) -> Marks:
    """Return the marks of all names by which the Engine would find one of these images."""
    names: list[str] = []
    for image in images:
        # containerd's store finds an image by its digest also when it has no name left.
        names += [image.id, f"@{image.id}", *image.tags, *image.digests]
    return frozenset(map(of_name, names))


def of_services(workloads: Iterable[Workload]) -> Marks:
    """Return the marks of the images that services use, or would after a rollback."""
    names = []
    for workload in workloads:
        for spec in (workload.service.spec, workload.previous_spec or {}):
            names.append(section(spec, "TaskTemplate", "ContainerSpec").get("Image", ""))
    return frozenset(map(of_name, filter(None, names)))
