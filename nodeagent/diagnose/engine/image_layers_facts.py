"""Finds images with layers that the storage driver overlay2 cannot mount, by reading its files.

The layer store has a directory for each layer, which names the driver's directory in `cache-id`
(moby daemon/internal/layer/filestore.go). That has the layer's files in `diff`, the name of a
symbolic link to them in `link`, and the links of the layers below in `lower`
(daemon/graphdriver/overlay2/overlay.go).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, FactSource, parse_json_object
from nodeagent.diagnose.engine.facts import read_engine_info

MAX_LAYERS = 2000
MAX_IMAGES = 1000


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
    if not context.probes.is_root() or not context.is_active(paths.ENGINE_UNIT):
        return []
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
SOURCES = (DAMAGED_IMAGES,)
