"""A worker cannot list services, so it asks the servers which of its images they need.

The question stands in the worker's own part of Consul's KV, and a server writes the answer into it
by compare-and-set. So an answer is younger than its question, and the worker tells the age of both
by its own clock. A list for all workers could not show that it is up to date without being written
again and again, and each writing would wake them all.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from nodeagent.converge.cluster_changes import UpdateRecord
from nodeagent.features.disk import image_ref_hashes
from nodeagent.features.disk.image_ref_hashes import Marks
from nodeagent.machine import json_text
from nodeagent.machine.engine_images import StoredImage
from nodeagent.machine.model import Entries, Entry
from nodeagent.steps.records.kv_keys import Keys

FRESH_S = 20.0  # for so long after its question an answer allows a removal, and is waited for
MAX_CHARACTERS = 256 * 1024  # of a question that is read: a worker's root may write anything
_MARK = re.compile(f"[0-9a-f]{{{image_ref_hashes.DIGITS}}}")


@dataclass(frozen=True)
class Question:
    """Which of these marks are those of services?"""

    asked_at: int  # in s since 1970, by the worker's clock
    asked: Marks
    needed: Marks | None = None  # the answer; None while there is none

    @classmethod
    def parse(cls, text: str) -> Question | None:
        """Return the question in a text of `dump`; None if it is anything else."""
        if len(text) > MAX_CHARACTERS:
            return None
        try:
            data = json_text.parse(text)
            needed = None if data["needed"] is None else _marks_in(data["needed"])
            asked_at = data["asked_at"]
            is_time = isinstance(asked_at, int) and 0 <= asked_at < 2**63
            return cls(asked_at, _marks_in(data["asked"]), needed) if is_time else None
        except (ValueError, KeyError, TypeError):
            return None

    def dump(self) -> str:
        needed = None if self.needed is None else sorted(self.needed)
        data = {"asked_at": self.asked_at, "asked": sorted(self.asked), "needed": needed}
        return json.dumps(data)

    def is_awaited(self, now: float) -> bool:
        """Whether the answer should come at any moment."""
        return self.needed is None and self.is_younger(FRESH_S, now)

    def allows_removal(self, now: float) -> bool:
        return self.needed is not None and self.is_younger(FRESH_S, now)

    def is_unneeded(self, image: StoredImage) -> bool:
        """Whether the answer is about this image, and no service had any of its names."""
        names = image_ref_hashes.of_images([image])
        return self.needed is not None and names <= self.asked - self.needed

    def is_younger(self, age_s: float, now: float) -> bool:
        """Whether it was asked less than `age_s` ago; not if the clock has been set back since."""
        return 0 <= now - self.asked_at < age_s


def _marks_in(value: object) -> Marks:
    """Raises ValueError or TypeError for anything but a list of marks."""
    if not isinstance(value, list) or not all(map(_MARK.fullmatch, value)):
        raise ValueError("no list of marks")
    return frozenset(value)


def key_of(keys: Keys, node: str) -> str:
    """Return where this node asks."""
    return f"{keys.of_node(node)}images"


def prefix_of_all(keys: Keys) -> str:
    return f"{keys.prefix}nodes/"


def unanswered(keys: Keys, entries: Entries) -> dict[str, Entry]:
    """Return the entries with a question that has no answer yet, by the nodes that ask."""
    found = {}
    for key, entry in entries.items():
        node = key.removeprefix(prefix_of_all(keys)).partition("/")[0]
        question = Question.parse(entry.value) if key == key_of(keys, node) else None
        if question is not None and question.needed is None:
            found[node] = entry
    return found


def answers(keys: Keys, entries: Mapping[str, Entry], in_use: Marks) -> Iterator[UpdateRecord]:
    """Answer what `unanswered` has found; the services have to be listed after that was read."""
    for node, entry in sorted(entries.items()):
        question = Question.parse(entry.value)
        if question is not None:
            answer = replace(question, needed=question.asked & in_use)
            reason = f"tell {node} which of its images services need"
            yield UpdateRecord(key_of(keys, node), answer.dump(), entry.index, reason)
