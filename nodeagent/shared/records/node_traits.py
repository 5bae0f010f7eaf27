"""What a node publishes from its spec for the servers, in Consul at `nodes/NODE/traits`."""

from __future__ import annotations

import json
from collections.abc import Mapping

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import keys


@frozen_dataclass
class Traits:
    """The labels that a node requests, and whether it is one of a group of disposable workers."""

    labels: Mapping[str, str]
    is_disposable: bool

    def dump(self) -> str:
        """Return the record with sorted keys, because the text is compared with the stored one."""
        return json.dumps(json_records.to_json(self), sort_keys=True)

    @classmethod
    def parse(cls, text: str) -> Traits | None:
        """Read what `dump` returned; None for anything else, which root on a worker can write."""
        traits = json_records.parse(cls, text)
        if traits is None or keys.labels_error_hint(traits.labels) is not None:
            return None
        return traits


DEFAULT_TRAITS = Traits(labels={}, is_disposable=False)
