"""Writes and reads manifests, as https://github.com/opencontainers/image-spec defines them.

Layers are stored uncompressed, so a layer's digest is its `diff_id`. The same image then has the
same digest from any builder, and its configuration alone tells which layers a server lacks.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from nodeagent.machine.image_store.references import DIGEST

INDEX = "application/vnd.oci.image.index.v1+json"
MANIFEST = "application/vnd.oci.image.manifest.v1+json"
CONFIG = "application/vnd.oci.image.config.v1+json"
LAYER = "application/vnd.oci.image.layer.v1.tar"
MAX_MANIFEST_BYTES = 4 << 20  # the limit that the distribution specification suggests


class Descriptor(NamedTuple):
    media_type: str
    digest: str
    size: int

    def as_json(self) -> dict[str, Any]:
        return {"mediaType": self.media_type, "digest": self.digest, "size": self.size}


def digest_of(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def encode(document: object) -> bytes:
    """The bytes decide the digest, so another format would restart every service."""
    return json.dumps(document, sort_keys=True, separators=(",", ":")).encode()


def layers_of(config: str) -> list[str]:
    """Return the digests of the layers in an image's configuration."""
    return list(json.loads(config)["rootfs"]["diff_ids"])


def assemble(configs: Sequence[str], size_of: Callable[[str], int]) -> list[bytes]:
    """Return an image's blobs other than its layers; the last one's digest is the image's.

    It has one configuration for each platform.
    """
    blobs, platforms = [], []
    for config in configs:
        layers = [Descriptor(LAYER, each, size_of(each)).as_json() for each in layers_of(config)]
        content = _document(MANIFEST, config=_describe(CONFIG, config.encode()), layers=layers)
        blobs += [config.encode(), content]
        fields = json.loads(config)
        platform = {key: fields[key] for key in ("architecture", "os", "variant") if key in fields}
        platforms.append({**_describe(MANIFEST, content), "platform": platform})
    return blobs if len(configs) == 1 else [*blobs, _document(INDEX, manifests=platforms)]


def parse(content: bytes) -> tuple[str, list[Descriptor]]:
    """Return the media type of a manifest or an index, and its parts; raises ValueError."""
    try:
        document = json.loads(content)
        is_index = document["mediaType"] == INDEX
        entries = document["manifests"] if is_index else [document["config"], *document["layers"]]
        parts = [Descriptor(it["mediaType"], it["digest"], int(it["size"])) for it in entries]
        if not all(DIGEST.fullmatch(part.digest) for part in parts):
            raise ValueError("a digest is invalid")
    except (KeyError, TypeError, OverflowError, RecursionError) as error:
        raise ValueError("it is not a manifest") from error
    return INDEX if is_index else MANIFEST, parts


def _document(media_type: str, **fields: object) -> bytes:
    return encode({"schemaVersion": 2, "mediaType": media_type, **fields})


def _describe(media_type: str, content: bytes) -> dict[str, Any]:
    return Descriptor(media_type, digest_of(content), len(content)).as_json()
