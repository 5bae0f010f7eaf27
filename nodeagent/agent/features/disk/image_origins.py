"""Records which images the Swarm has pulled, and which somebody has added manually.

The Engine does not record who pulled an image, and a task's container is soon gone. So each image
is classified when it is first seen, and the result is stored on disk. An image is the Swarm's if it
came from a registry, and a task or a service names each of its tags. Any other image is never
removed, even if a service uses it later. Neither is one that gets another tag.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field

from nodeagent.agent.features.disk import image_ref_hashes
from nodeagent.agent.features.disk.image_ref_hashes import RefHashes
from nodeagent.core import json_text, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.protocols import StoredImage

FILE = paths.STATE / "image-origins.json"


@frozen_dataclass
class ImageOrigins:
    """The images that have been classified, by their ids."""

    # The tags of each image; the image that was pulled first comes first.
    pulled_by_swarm: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    added_manually: frozenset[str] = frozenset()

    @classmethod
    def parse(cls, text: str | None) -> ImageOrigins:
        """Read what `dump` has written. After anything else, all images are classified anew."""
        try:
            data = json_text.parse(text or "")
            pulled_by_swarm = {str(id_): tuple(map(str, tags)) for id_, tags in data["brought"]}
            return cls(pulled_by_swarm, frozenset(map(str, data["by_hand"])))
        except (ValueError, KeyError, TypeError):
            return cls()

    def dump(self) -> str:
        data = {
            "brought": list(self.pulled_by_swarm.items()),
            "by_hand": sorted(self.added_manually),
        }
        return f"{json.dumps(data)}\n"

    @property
    def classified_ids(self) -> frozenset[str]:
        return self.added_manually.union(self.pulled_by_swarm)

    def unclassified(self, images: Iterable[StoredImage]) -> list[StoredImage]:
        """Return the images that are still to be classified.

        Those without any name are left out: during a pull, an image is listed before its names are.
        """
        classified_ids = self.classified_ids
        new_images = [image for image in images if image.id not in classified_ids]
        return [image for image in new_images if image.is_pulled or image.tags or image.digests]

    def updated(
        self,
        images: Sequence[StoredImage],
        queried: RefHashes = frozenset(),
        needed: RefHashes = frozenset(),
    ) -> ImageOrigins:
        """Return the origins of the images that the Engine has now.

        `queried` has the hashes for which it is known whether a service uses them, and `needed`
        those of them that one does.
        """
        by_id = {image.id: image for image in images}
        pulled_by_swarm = {}
        added_manually = set(self.added_manually.intersection(by_id))
        for id_, tags in self.pulled_by_swarm.items():
            if id_ not in by_id:
                continue
            if set(by_id[id_].tags) <= set(tags):
                pulled_by_swarm[id_] = tags
            else:
                added_manually.add(id_)
        for image in sorted(self.unclassified(images), key=lambda image: image.built_at):
            if image.is_pulled and _matches_swarm_pull(image, needed):
                pulled_by_swarm[image.id] = image.tags
            elif not image.is_pulled or image_ref_hashes.hash_images([image]) <= queried:
                added_manually.add(image.id)
        return ImageOrigins(pulled_by_swarm, frozenset(added_manually))


def _matches_swarm_pull(image: StoredImage, needed: RefHashes) -> bool:
    """Whether tasks and services account for all of the image's tags.

    A pull by digest sets no tag, so for an image without tags any of its names is enough.
    """
    named = needed.union(map(image_ref_hashes.hash_reference, image.task_names))
    if image.tags:
        return named.issuperset(map(image_ref_hashes.hash_reference, image.tags))
    return bool(named & image_ref_hashes.hash_images([image]))
