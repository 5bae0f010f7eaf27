"""The rules of github.com/distribution/reference for the names of images on Docker Hub."""

from __future__ import annotations

DOCKER_HUB = "docker.io"
DOCKER_HUB_API = "registry-1.docker.io"  # the host that serves it
_HUB_HOSTS = (DOCKER_HUB, "index.docker.io")


def registry_of(image: str) -> str:
    """Return the host of an image's registry; DOCKER_HUB if its name has none."""
    first, slash, _ = image.partition("/")
    is_host = "." in first or ":" in first or first == "localhost" or first != first.lower()
    return first if slash and is_host and first not in _HUB_HOSTS else DOCKER_HUB


def familiar_name(image: str) -> str:
    """Return an image's name as the Engine lists it, without Docker Hub's default prefixes."""
    first, slash, rest = image.partition("/")
    name = rest if slash and first in _HUB_HOSTS else image
    return name.removeprefix("library/") if name.count("/") == 1 else name


def repository_of(image: str) -> str:
    """Return an image's familiar name without its tag and its digest."""
    directory, slash, name = familiar_name(image.partition("@")[0]).rpartition("/")
    return directory + slash + name.partition(":")[0]
