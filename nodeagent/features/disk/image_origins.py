"""Which images the Swarm has brought, and which somebody has put here by hand.

The Engine does not record who pulled an image, and a task's container is soon gone. So each image
is judged when it is first seen, and the result is kept on the disk: it is the Swarm's if it came
from a registry, and a task or a service explains each of its tags. Any other one stays for good,
also when a service uses it later. So does one that gets another tag.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from nodeagent import paths
from nodeagent.features.disk import image_ref_hashes
from nodeagent.features.disk.image_ref_hashes import Marks
from nodeagent.machine import json_text
from nodeagent.machine.engine_images import StoredImage

FILE = paths.STATE / "image-origins.json"


@dataclass(frozen=True)
class Origins:
    """The images that have been judged, by their ids."""

    brought: Mapping[str, tuple[str, ...]] = field(default_factory=dict)  # tags; the oldest first
    by_hand: frozenset[str] = frozenset()

    @classmethod
    def parse(cls, text: str | None) -> Origins:
        """Return what `dump` has written; after anything else, all images are judged anew."""
        try:
            data = json_text.parse(text or "")
            brought = {str(id_): tuple(map(str, tags)) for id_, tags in data["brought"]}
            return cls(brought, frozenset(map(str, data["by_hand"])))
        except (ValueError, KeyError, TypeError):
            return cls()

    def dump(self) -> str:
        data = {"brought": list(self.brought.items()), "by_hand": sorted(self.by_hand)}
        return f"{json.dumps(data)}\n"

    @property
    def judged(self) -> frozenset[str]:
        return self.by_hand.union(self.brought)

    def undecided(self, images: Iterable[StoredImage]) -> list[StoredImage]:
        """Return those that are still to be judged.

        Not one that shows nothing of itself: during a pull, an image is listed before its names.
        """
        judged = self.judged
        new_images = [image for image in images if image.id not in judged]
        return [image for image in new_images if image.is_pulled or image.tags or image.digests]

    def unused(self, images: Iterable[StoredImage]) -> list[StoredImage]:
        """Return those that the Swarm has brought and nothing here holds, the oldest first."""
        free_images = {image.id: image for image in images if not image.is_held}
        return [free_images[id_] for id_ in self.brought if id_ in free_images]

    def updated(
        self, images: Sequence[StoredImage], asked: Marks = frozenset(), needed: Marks = frozenset()
    ) -> Origins:
        """Return them for the images that are there now.

        Of the marks in `asked` it is known whether services have them: those in `needed` do.
        """
        by_id = {image.id: image for image in images}
        brought = {}
        by_hand = set(self.by_hand.intersection(by_id))
        for id_, tags in self.brought.items():
            if id_ not in by_id:
                continue
            if set(by_id[id_].tags) <= set(tags):
                brought[id_] = tags
            else:
                by_hand.add(id_)
        for image in sorted(self.undecided(images), key=lambda image: image.built_at):
            if image.is_pulled and _is_explained(image, needed):
                brought[image.id] = image.tags
            elif not image.is_pulled or image_ref_hashes.of_images([image]) <= asked:
                by_hand.add(image.id)
        return Origins(brought, frozenset(by_hand))


def _is_explained(image: StoredImage, needed: Marks) -> bool:
    """Whether the Swarm would have left the image as it is: a pull by digest sets no tag."""
    named = needed.union(map(image_ref_hashes.of_name, image.task_names))
    if image.tags:
        return named.issuperset(map(image_ref_hashes.of_name, image.tags))
    return bool(named & image_ref_hashes.of_images([image]))
