"""Finds images with layers that the storage driver overlay2 cannot mount, by reading its files.

The layer store has a directory for each layer, which names the driver's directory in `cache-id`
(moby daemon/internal/layer/filestore.go). That has the layer's files in `diff`, the name of a
symbolic link to them in `link`, and the links of the layers below in `lower`
(daemon/graphdriver/overlay2/overlay.go).
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, FactSource, parse_json_object
from nodeagent.diagnose.engine.facts import query_engine, read_engine_info
from nodeagent.machine.docker import stored_containers
from nodeagent.machine.docker.published_ports_from_disk import CONFIG_FILE

MAX_LAYERS = 2000
MAX_IMAGES = 1000


class MissingPath(TypedDict):
    path: str
    link_target: str  # if only a layer's symbolic link is missing: what it has to lead to


class DamagedImage(TypedDict):
    id: str
    tags: list[str]
    digests: list[str]  # `NAME@sha256:…`; none if it was never in a registry


class ImageUser(TypedDict):
    """A container of a damaged image."""

    id: str
    name: str
    service: str
    is_running: bool


class ImageDamage(TypedDict):
    """Images that share a damaged layer. The Engine keeps it until all of them are removed."""

    missing: list[MissingPath]
    images: list[DamagedImage]
    containers: list[ImageUser]
    services: list[str]


def _find_damage(context: Context) -> list[ImageDamage]:
    if not context.probes.is_root() or not context.is_active(paths.ENGINE_UNIT):
        return []
    info = context.cached(read_engine_info)
    if info.get("driver") != "overlay2":
        return []
    root = info["root"]
    missing_by_layer = {}
    for layer in context.probes.glob(f"{root}/image/overlay2/layerdb/sha256/*")[:MAX_LAYERS]:
        missing = _missing_path(context, root, layer)
        if missing is not None:
            missing_by_layer[PurePosixPath(layer).name] = missing
    if not missing_by_layer:
        return []

    # The images are read last: the Engine removes an image before its layers.
    groups: dict[str, dict[str, list[str]]] = {}  # damaged layers by image, by the lowest of them
    for path in context.probes.glob(f"{root}/image/overlay2/imagedb/content/sha256/*")[:MAX_IMAGES]:
        config = parse_json_object(context.read_text(path))
        chain = _chain_ids(nested_object(config, "rootfs").get("diff_ids") or [])
        damaged = [layer for layer in chain if layer in missing_by_layer]
        if damaged:
            groups.setdefault(damaged[0], {})[f"sha256:{PurePosixPath(path).name}"] = damaged
    found = []
    for layers_by_image in groups.values():
        layers = sorted(set().union(*layers_by_image.values()))
        missing_paths = [missing_by_layer[layer] for layer in layers]
        found.append(_describe_damage(context, root, list(layers_by_image), missing_paths))
    return found


def _missing_path(context: Context, root: str, layer: str) -> MissingPath | None:
    """Return what a layer lacks; `layer` is its directory in the layer store."""
    cache_id = context.read_text(f"{layer}/cache-id").strip()
    if not cache_id.isalnum():  # it is being removed
        return None
    directory = f"{root}/overlay2/{cache_id}"
    link_name = context.read_text(f"{directory}/link").strip()
    link = f"{root}/overlay2/l/{link_name}"
    if not context.exists(f"{directory}/lower") and context.exists(f"{layer}/parent"):
        path = f"{directory}/lower" if context.exists(directory) else directory
        return {"path": path, "link_target": ""}
    if link_name.isalnum() and context.exists(link):  # this follows it to `diff`
        return None
    for path in (directory, f"{directory}/diff"):
        if not context.exists(path):
            return {"path": path, "link_target": ""}
    if not link_name.isalnum():
        return {"path": f"{directory}/link", "link_target": ""}
    return {"path": link, "link_target": f"../{cache_id}/diff"}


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


def _describe_damage(
    context: Context, root: str, image_ids: list[str], missing: list[MissingPath]
) -> ImageDamage:
    text = context.probes.read(f"{root}/image/overlay2/repositories.json", 4_194_304)
    repositories = nested_object(parse_json_object(text), "Repositories")
    id_by_name: dict[str, str] = {}
    for repository in repositories:
        id_by_name |= nested_object(repositories, repository)
    images: list[DamagedImage] = []
    for id_ in image_ids:
        names = sorted(name for name in id_by_name if id_by_name[name] == id_)
        tags = [name for name in names if "@" not in name]
        images.append({"id": id_, "tags": tags, "digests": [name for name in names if "@" in name]})

    containers = [
        ImageUser(
            id=container["id"],
            name=container["name"],
            service=container["service"],
            is_running=container["state"] in ("running", "paused", "restarting"),
        )
        for container in stored_containers.read_all(context.probes, root)
        if _image_id(context, root, container["id"]) in image_ids
    ]
    services = {container["service"] for container in containers} - {""}
    services.update(_services_of_images(context, images))
    return {
        "missing": missing,
        "images": images,
        "containers": containers,
        "services": sorted(services),
    }


def _image_id(context: Context, root: str, container_id: str) -> str:
    file = parse_json_object(context.read_text(f"{root}/containers/{container_id}/{CONFIG_FILE}"))
    return str(file.get("Image"))


def _services_of_images(context: Context, images: list[DamagedImage]) -> Iterator[str]:
    """Yield the services whose spec names one of the images; only a manager knows any."""
    references: set[str] = set()
    for image in images:
        references.update(image["tags"], (name.partition("@")[2] for name in image["digests"]))
    with contextlib.suppress(HostError):
        for service in query_engine(context, "/services"):
            container = nested_object(service, "Spec", "TaskTemplate", "ContainerSpec")
            tag, _, digest = container.get("Image", "").partition("@")
            if (digest or tag) in references:
                yield service["Spec"]["Name"]


DAMAGED_IMAGES = FactSource("engine.layers", _find_damage, is_slow=True)
SOURCES = (DAMAGED_IMAGES,)
