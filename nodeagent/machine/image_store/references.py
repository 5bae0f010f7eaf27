"""How a service's spec refers to an image or a directory in the cluster's store."""

from __future__ import annotations

import re

from nodeagent.core import paths, port_numbers
from nodeagent.core.json_text import JsonObject, nested_object

#: Each node's own read-only endpoint. The Engine accepts plain HTTP from a loopback address.
REGISTRY = f"127.0.0.1:{port_numbers.FILES_PORT}"
DIGEST = re.compile(r"sha256:[0-9a-f]{64}")

_IMAGE = re.compile(rf"{re.escape(REGISTRY)}/[^@]+@({DIGEST.pattern})")
_DIRECTORY = re.compile(rf"{re.escape(str(paths.RELEASE_DIRECTORIES))}/([0-9a-f]{{64}})(/.*)?")


def repository_name(text: str) -> str:
    """Return a valid name. It is only for people: the endpoint finds everything by its digest."""
    return "_".join(re.findall(r"[a-z0-9]+(?:-+[a-z0-9]+)*", text.lower()[-128:])) or "image"


def image_reference(name: str, digest: str) -> str:
    return f"{REGISTRY}/{repository_name(name)}@{digest}"


def image_digest(image: str) -> str:
    """Return the digest of an image in the store; "" for any other image."""
    found = _IMAGE.fullmatch(image)
    return found[1] if found else ""


def directory_path(digest: str) -> str:
    return str(paths.RELEASE_DIRECTORIES / digest.removeprefix("sha256:"))


def directory_digest(source: str) -> str:
    """Return the digest of the directory that a bind mount's source is in; "" for other paths."""
    found = _DIRECTORY.fullmatch(source)
    return f"sha256:{found[1]}" if found else ""


def directory_digests(spec: JsonObject) -> set[str]:
    """Return the digests of the directories that a service's spec mounts."""
    mounts = nested_object(spec, "TaskTemplate", "ContainerSpec").get("Mounts") or ()
    return {directory_digest(mount.get("Source") or "") for mount in mounts} - {""}


def stored_digests(spec: JsonObject) -> set[str]:
    """Return the digests of all that a service's spec needs from the store."""
    image = nested_object(spec, "TaskTemplate", "ContainerSpec").get("Image") or ""
    return {image_digest(image), *directory_digests(spec)} - {""}
