"""Checks for images with layers that the storage driver overlay2 cannot mount, from its files.

The layer store has a directory for each layer, whose file `cache-id` names the driver's directory
(moby daemon/internal/layer/filestore.go). The driver's directory has the layer's files in `diff`,
the name of a symbolic link to them in `link`, and the links of the lower layers in `lower`
(daemon/graphdriver/overlay2/overlay.go).
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import TypedDict

from nodeagent.core.control_characters import shell_command
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, FactSource, parse_json_object
from nodeagent.diagnose.engine.facts import (
    INFO,
    REQUIRES_ENGINE,
    engine_log,
    read_engine_info,
)
from nodeagent.shared.findings import (
    Facts,
    Finding,
    join_first,
    note,
    post_startup_check,
)

MAX_LAYERS = 2000
MAX_IMAGES = 1000

# As dockerd logs a container that it could not create (moby daemon/graphdriver/overlay2).
_FAILED_MOUNT = re.compile(r"/overlay2/.*(no such file|invalid argument)")


class MissingPath(TypedDict):
    path: str


class DamagedImage(TypedDict):
    id: str
    tags: list[str]


class ImageDamage(TypedDict):
    """Images that have damaged layers. The keys are part of the format of bundles."""

    missing: list[MissingPath]
    images: list[DamagedImage]


def _find_damage(context: Context) -> list[ImageDamage]:
    if not context.probes.is_root():
        raise PermissionError(1, "", "the Engine's images")
    info = context.cached(read_engine_info)
    if info.get("driver") != "overlay2":
        return []
    root = info["root"]
    store = f"{root}/image/overlay2"
    missing_by_layer = {}
    for layer in context.probes.glob(f"{store}/layerdb/sha256/*")[:MAX_LAYERS]:
        missing = _missing_path(context, root, layer)
        if missing:
            missing_by_layer[PurePosixPath(layer).name] = missing
    if not missing_by_layer:
        return []

    # The images are read last: the Engine removes an image before its layers.
    tags_by_id = _read_tags(context, store)
    damage_by_layer: dict[str, ImageDamage] = {}  # by the lowest damaged layer of its images
    for path in context.probes.glob(f"{store}/imagedb/content/sha256/*")[:MAX_IMAGES]:
        config = parse_json_object(context.read_text(path))
        chain = _chain_ids(nested_object(config, "rootfs").get("diff_ids") or [])
        layer = next((each for each in chain if each in missing_by_layer), "")
        if layer:
            image_id = f"sha256:{PurePosixPath(path).name}"
            new = ImageDamage(missing=[{"path": missing_by_layer[layer]}], images=[])
            damage = damage_by_layer.setdefault(layer, new)
            damage["images"].append({"id": image_id, "tags": tags_by_id.get(image_id, [])})
    return list(damage_by_layer.values())


def _missing_path(context: Context, root: str, layer: str) -> str:
    """Return what a layer lacks, or ""; `layer` is its directory in the layer store."""
    cache_id = context.read_text(f"{layer}/cache-id").strip()
    if not cache_id.isalnum():  # it is being removed
        return ""
    directory = f"{root}/overlay2/{cache_id}"
    needed = [directory, f"{directory}/diff"]
    if context.exists(f"{layer}/parent"):
        needed.append(f"{directory}/lower")
    for path in needed:
        if not context.exists(path):
            return path
    link_name = context.read_text(f"{directory}/link").strip()
    if not link_name.isalnum():
        return f"{directory}/link"
    link = f"{root}/overlay2/l/{link_name}"
    return "" if context.exists(link) else link


def _chain_ids(diff_ids: list[str]) -> Iterator[str]:
    """Yield the names of an image's layers in the layer store, the lowest first.

    https://github.com/opencontainers/image-spec/blob/main/config.md#layer-chainid
    """
    chain_id = ""
    for diff_id in diff_ids:
        if chain_id:
            chain_id = hashlib.sha256(f"sha256:{chain_id} {diff_id}".encode()).hexdigest()
        else:
            chain_id = str(diff_id).removeprefix("sha256:")
        yield chain_id


def _read_tags(context: Context, store: str) -> dict[str, list[str]]:
    """Return the names of each image, by its id. Of `NAME@sha256:…`, only the name is given."""
    text = context.probes.read(f"{store}/repositories.json", 4_194_304)
    repositories = nested_object(parse_json_object(text), "Repositories")
    tags_by_id: dict[str, list[str]] = {}
    for repository in repositories:
        for name, image_id in sorted(nested_object(repositories, repository).items()):
            tags_by_id.setdefault(image_id, []).append(name.partition("@")[0])
    return tags_by_id


DAMAGED_IMAGES = FactSource("engine.layers", _find_damage, is_slow=True)


def _check_layers(facts: Facts) -> Iterator[Finding]:
    """Report damaged images: a failure if the Engine has failed to mount one, else a warning."""
    driver = facts[INFO].get("driver", "overlay2")
    if driver != "overlay2":
        yield note(cause=f"not checked: the layers of images in the storage driver {driver}")
    for damage in facts.if_collected(DAMAGED_IMAGES, []):
        errors = [line for line in engine_log(facts)["lines"] if _FAILED_MOUNT.search(line)]
        images = sorted(damage["images"], key=lambda image: not image["tags"])
        names = [image["tags"][0] if image["tags"] else image["id"][:19] for image in images]
        subject = f"the image {names[0]} is"
        if len(names) > 1:
            subject = f"the images {join_first(names, 2)} are"
        yield Finding(
            cause=f"{subject} damaged on this node's disk: files of a layer are missing",
            evidence=(f"{damage['missing'][0]['path']} is missing", *errors[-1:]),
            look=(shell_command("docker", "ps", "-a", "--filter", f"ancestor={images[0]['id']}"),),
            severity="fail" if errors else "warn",
        )


CHECKS = (
    post_startup_check(
        "use.images", "use", "the layers of images are complete", _check_layers, REQUIRES_ENGINE
    ),
)
