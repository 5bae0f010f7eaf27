"""The images of a simulated Engine, on a disk of 100 GB. They share no layers."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

from nodeagent.machine.docker.protocols import ImageStore, StoredImage

GB = 10**9


@dataclass
class FakeEngineImages:
    """Fulfils `EngineImages`."""

    images: list[StoredImage] = field(default_factory=list)
    other_bytes: int = 10 * GB  # what else is on the disk

    def store(self, _containerd_root: Path, _judged: Collection[str]) -> ImageStore:
        used_bytes = self.other_bytes + sum(image.size_bytes for image in self.images)
        return ImageStore(
            directory=Path("/var/lib/docker"),
            size_bytes=100 * GB,
            free_bytes=100 * GB - used_bytes,
            images=tuple(self.images),
        )

    def remove(self, image: StoredImage) -> None:
        self.images = [other for other in self.images if other != image or other.is_in_use]
