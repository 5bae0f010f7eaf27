"""What a node says of itself by its spec, in Consul at `nodes/NODE/traits`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field

from nodeagent.machine import json_text
from nodeagent.spec import value_types


@dataclass(frozen=True)
class Traits:
    """The labels that a node would like to have, and whether it is one of a group."""

    labels: Mapping[str, str] = field(default_factory=dict)
    is_disposable: bool = False

    def dump(self) -> str:
        return json.dumps(asdict(self), sort_keys=True)

    @classmethod
    def parse(cls, text: str) -> Traits | None:
        """Read what `dump` returned; None for anything else, which a worker's root can write."""
        try:
            data = json_text.parse(text)
            traits = cls(data["labels"], data["is_disposable"] is True)
        except (ValueError, TypeError, KeyError):
            return None
        return traits if value_types.labels_fault(traits.labels) is None else None
