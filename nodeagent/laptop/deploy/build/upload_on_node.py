"""A server's side of an upload to the cluster's store of images."""

from __future__ import annotations

import gzip
import sys
import zlib
from collections.abc import Iterator, Sequence
from typing import IO

from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.data_on_node import ensure_image
from nodeagent.machine.image_store import manifests
from nodeagent.machine.image_store.directories import unpack_directories
from nodeagent.machine.image_store.peers import copy_image
from nodeagent.machine.image_store.store import CHUNK_BYTES, ClusterImages, as_file

LENGTH_BYTES = 4  # before each chunk of a layer; a length of 0 ends the layer


@frozen_dataclass
class Inventory:
    missing: list[str]  # layers
    digests: list[str]  # of the images, in their order; "" for one that lacks a layer
    room: int  # in bytes


def can_pull() -> bool:
    """Whether this node's release serves the cluster's images to its Engine."""
    # The socket's own unit is still there after a downgrade.
    agent_unit = paths.UNITS / paths.AGENT_UNIT
    return agent_unit.exists() and paths.IMAGES_SOCKET_UNIT in agent_unit.read_text("utf-8")


def reserve(lease: str, images: Sequence[Sequence[str]]) -> Inventory:
    """Keep the layers of the images with these configurations, and store each that has all."""
    store = ClusterImages()
    layers = [[it for config in each for it in manifests.layers_of(config)] for each in images]
    store.lease(lease, {layer for each in layers for layer in each})
    missing = {layer for each in layers for layer in each if not store.has(layer)}
    digests = [
        _store_image(store, lease, configs) if missing.isdisjoint(own) else ""
        for configs, own in zip(images, layers, strict=True)
    ]
    return Inventory(sorted(missing), digests, store.room())


def receive(layers: Sequence[str]) -> None:
    """Store the layers that arrive on standard input, in this order. `reserve` has leased them.

    It prints a dot for each chunk, by which the sender tells a slow connection from a dead one.
    """
    store = ClusterImages()
    for digest in layers:
        store.add(digest, _read_layer(sys.stdin.buffer))


def copy_images(lease: str, images: Sequence[str], servers: Sequence[str]) -> None:
    for image in images:
        copy_image(ClusterImages(), lease, image, servers)


def keep_images(lease: str, images: Sequence[str]) -> list[str]:
    """Keep images that were sent earlier, and return those that this server has completely."""
    store = ClusterImages()
    store.lease(lease, images)
    return list(filter(store.is_complete, images))


def prepare(images: Sequence[str], directories: Sequence[str], servers: Sequence[str]) -> None:
    """Fetch these on any node."""
    for image in images:
        ensure_image(image)
    unpack_directories(directories, servers)


def end_lease(lease: str) -> None:
    ClusterImages().end_lease(lease)


def _store_image(store: ClusterImages, lease: str, configs: Sequence[str]) -> str:
    blobs = {manifests.digest_of(blob): blob for blob in manifests.assemble(configs, store.size)}
    store.lease(lease, blobs)
    for digest, blob in blobs.items():
        if not store.has(digest):
            store.add(digest, [blob])
    return list(blobs)[-1]


def _read_layer(source: IO[bytes]) -> Iterator[bytes]:
    try:
        with gzip.GzipFile(fileobj=as_file(_chunks(source))) as layer:
            while chunk := layer.read(CHUNK_BYTES):
                print(end=".", flush=True)
                yield chunk
    except (EOFError, zlib.error) as error:
        raise OSError(f"the upload is incomplete: {error}") from error


def _chunks(source: IO[bytes]) -> Iterator[bytes]:
    """Yield the input until its next layer begins."""
    while length := int.from_bytes(source.read(LENGTH_BYTES), "big"):
        yield source.read(length)
