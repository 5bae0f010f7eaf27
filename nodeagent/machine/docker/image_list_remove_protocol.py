"""The protocol for the images of the user's Engine, and the disk that they are stored on.

The rules for all protocols are in `protocols.py`.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Protocol

from nodeagent.core.frozen_dataclass import frozen_dataclass


@frozen_dataclass(kw_only=True)
class StoredImage:
    """One image, in the Engine's own image store or in containerd's."""

    id: str  # sha256:…
    tags: tuple[str, ...] = ()  # REPOSITORY:TAG
    digests: tuple[str, ...] = ()  # REPOSITORY@sha256:…, in containerd's store also with a tag
    size_bytes: int = 0  # including the layers that it shares with others
    built_at: int = 0  # in s since 1970
    is_pulled: bool = False  # according to the Engine, it came from a registry, not a local build
    is_in_use: bool = False  # by a container, running or not, or as another image's parent
    task_names: tuple[str, ...] = ()  # the references by which Swarm tasks' containers use it

    @property
    def name(self) -> str:
        """Its name for messages; a digest is shortened to the 12 digits that Docker shows."""
        name = (*self.tags, *self.digests, self.id)[0]
        before, algorithm, digits = name.partition("sha256:")
        return f"{before}{algorithm}{digits[:12]}"


@frozen_dataclass(kw_only=True)
class ImageStore:
    """The images, their directory, and the free disk space there."""

    directory: Path
    size_bytes: int
    free_bytes: int  # without root's reserved blocks, as df(1) and `diagnose` count it
    images: tuple[StoredImage, ...]


class EngineImages(Protocol):
    """The images of the user's Engine, which has to be running."""

    def store(self, containerd_root: Path, known_ids: Collection[str], /) -> ImageStore:
        """Describe the images; queries the Engine only after images or containers came or went.

        `containerd_root` is the data directory of the machine's containerd, if the Engine uses
        that. `is_pulled` costs one request per image, so it may be left False for those whose ids
        are in `known_ids`.
        """

    def remove(self, image: StoredImage) -> None:
        """Remove an image, never by force, unless its tags have changed since it was listed.

        An image that the Engine refuses to remove counts as in use for a while, so that others are
        removed instead.
        """
