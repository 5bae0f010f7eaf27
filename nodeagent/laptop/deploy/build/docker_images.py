"""Turns images in the user's Docker into a `LocalImage`.

The configuration is written from `docker image inspect`, so a deployment that changes no layer
needs no `docker save`. It has no history, which would reveal the build's arguments.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO

from nodeagent.core.errors import HostError, as_host_error
from nodeagent.core.json_text import JsonObject, nested_object
from nodeagent.laptop.deploy.build.local_image import LocalImage, LocalLayer, gzipped
from nodeagent.machine.docker import archives, command, layer_cache, saved_layers
from nodeagent.machine.image_store import manifests

#: All that a container inherits from its image. Older Engines add a container's own fields.
_INHERITED = (
    *("Cmd", "Entrypoint", "Env", "ExposedPorts", "Healthcheck", "Labels", "Shell"),
    *("StopSignal", "StopTimeout", "User", "Volumes", "WorkingDir"),
)
_COMPOSE_LABELS = "com.docker.compose."  # with these, Compose would take the tasks for its own
_GZIP_MAGIC = b"\x1f\x8b"


def local_image(
    images: Sequence[JsonObject], names: Sequence[str], cached: Mapping[str, Path]
) -> LocalImage:
    """Return the image that has these inspected platforms, which `docker save NAMES` writes.

    `cached` has the layers that need no `docker save`.
    """
    configs = [manifests.encode(_config(image)).decode() for image in images]
    layers = {layer for config in configs for layer in manifests.layers_of(config)}
    return LocalImage(configs, functools.partial(_open_layers, names, layers, cached))


def platform_of(image: JsonObject) -> str:
    return "/".join(filter(None, map(image.get, ("Os", "Architecture", "Variant"))))


def is_for(image: JsonObject, platform: str) -> bool:
    """A variant counts only if both have one."""
    parts = platform_of(image).split("/")
    return len(parts) > 1 and all(a == b for a, b in zip(parts, platform.split("/"), strict=False))


def _config(image: JsonObject) -> JsonObject:
    settings = dict(nested_object(image, "Config"))
    labels = nested_object(settings, "Labels")
    settings["Labels"] = {key: labels[key] for key in labels if not key.startswith(_COMPOSE_LABELS)}
    fields = {
        "architecture": image.get("Architecture"),
        "os": image.get("Os"),
        "variant": image.get("Variant"),
        "created": image.get("Created"),
    }
    return {
        **{key: value for key, value in fields.items() if value},
        "config": {key: settings[key] for key in _INHERITED if settings.get(key)},
        "rootfs": {
            "type": "layers",
            "diff_ids": nested_object(image, "RootFS").get("Layers") or [],
        },
    }


@contextlib.contextmanager
def _open_layers(
    names: Sequence[str], layers: set[str], cached: Mapping[str, Path], wanted: Collection[str]
) -> Iterator[Sequence[LocalLayer]]:
    with contextlib.ExitStack() as files:
        found = {}
        for digest in cached.keys() & wanted:
            if file := layer_cache.open_intact(cached[digest], files):
                found[digest] = file
        if rest := set(wanted) - set(found):
            with command.saved_images(names) as archive:
                found |= saved_layers.pick_layers(archive, rest, layers - rest, files)
        if omitted := sorted(set(wanted) - set(found)):
            raise HostError(
                "read",
                "an image from your Docker",
                f"docker save has left out the layer {omitted[0]}",
                "remove the image and its base image there, then build or pull it again",
            )
        with as_host_error("read", "a layer from your Docker", OSError, ValueError):
            opened = [_layer(digest, found[digest], files) for digest in sorted(found)]
        yield opened


def _layer(digest: str, file: IO[bytes], files: contextlib.ExitStack) -> LocalLayer:
    file.seek(0)
    scratch = saved_layers.spool_directory()
    file = files.enter_context(archives.readable_layer(file, Path(scratch) if scratch else None))
    size = os.fstat(file.fileno()).st_size
    if os.pread(file.fileno(), len(_GZIP_MAGIC), 0) != _GZIP_MAGIC:
        return LocalLayer(digest, size, lambda: gzipped(_chunks(file)))
    # RFC 1952: the last four bytes are the uncompressed size, modulo 4 GiB.
    unpacked = int.from_bytes(os.pread(file.fileno(), 4, size - 4), "little")
    return LocalLayer(digest, max(size, unpacked), lambda: _chunks(file))


def _chunks(file: IO[bytes]) -> Iterator[bytes]:
    file.seek(0)
    while chunk := file.read(saved_layers.CHUNK_BYTES):
        yield chunk
