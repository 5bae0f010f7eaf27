"""The images of the user's Engine, and the disk that they lie on.

The rules that hold for all protocols are in `protocols.py`.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol


@dataclass(frozen=True, kw_only=True)
class StoredImage:
    """One image, alike in the Engine's own store and in containerd's."""

    id: str  # sha256:…
    tags: tuple[str, ...] = ()  # REPOSITORY:TAG
    digests: tuple[str, ...] = ()  # REPOSITORY@sha256:…, in containerd's store also with a tag
    size_bytes: int = 0  # with the layers that it shares with others
    built_at: int = 0  # in s since 1970
    is_pulled: bool = False  # the Engine shows that it came from a registry, and was not built here
    is_held: bool = False  # by a container, running or not, or by an image that was built on it
    task_names: tuple[str, ...] = ()  # what the containers of the Swarm's tasks call it

    @property
    def name(self) -> str:
        """What people know it by; of a digest, the 12 digits that Docker shows."""
        name = (*self.tags, *self.digests, self.id)[0]
        before, algorithm, digits = name.partition("sha256:")
        return f"{before}{algorithm}{digits[:12]}"


@dataclass(frozen=True, kw_only=True)
class ImageStore:
    """Where the images are, and how much room is left there."""

    directory: Path
    size_bytes: int
    free_bytes: int  # without root's reserve, as df(1) and `diagnose` count
    images: tuple[StoredImage, ...]


class EngineImages(Protocol):
    """The images of the user's Engine, which has to be running."""

    def store(self, containerd_root: Path, judged: Collection[str], /) -> ImageStore:
        """Describe them; the Engine is asked only after images or containers have come or gone.

        `containerd_root` is where the machine's containerd keeps its data, if the Engine uses that.
        Of images whose ids are in `judged`, `is_pulled` may be left False: it costs a call each.
        """

    def remove(self, image: StoredImage) -> None:
        """Remove an image, never by force, unless it has other tags by now.

        One that the Engine refuses to remove counts as held for a while, so that others can go.
        """
