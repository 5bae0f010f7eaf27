"""Short hashes of image references: the names by which a service can refer to an image.

A service needs an image if the hash of its reference is among the image's hashes. Workers and
servers exchange hashes in place of names. A collision only keeps an image that could have been
removed.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable

from nodeagent.machine.docker.protocols import StoredImage

RefHashes = frozenset[str]

HASH_DIGITS = 12
_ID_DIGITS = 4  # a service may name an image by the beginning of its id
_DOCKER_HUB_PREFIX = re.compile(r"^((index\.)?docker\.io/)?(library/)?")  # the Engine omits it


def hash_reference(name: str) -> str:
    """Return the hash of an image reference, which is the same for all its spellings.

    If a reference has a digest, the Engine uses that and ignores the tag.
    """
    id_ = re.fullmatch(r"(?:sha256:)?([0-9a-f]+)", name)
    if id_:
        canonical = id_[1][:_ID_DIGITS]
    elif "@" in name:
        canonical = name.partition("@")[2]
    else:
        has_tag = ":" in name.rpartition("/")[2]
        canonical = _DOCKER_HUB_PREFIX.sub("", name if has_tag else f"{name}:latest")
    return hashlib.sha256(canonical.encode(errors="replace")).hexdigest()[:HASH_DIGITS]


def hash_images(images: Iterable[StoredImage]) -> RefHashes:
    """Return the hashes of all references by which the Engine would find one of these images."""
    names: list[str] = []
    for image in images:
        # containerd's store finds an image by its digest also when it has no name left.
        names += [image.id, f"@{image.id}", *image.tags, *image.digests]
    return frozenset(map(hash_reference, names))
