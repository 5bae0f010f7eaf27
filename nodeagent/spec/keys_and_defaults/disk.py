"""The spec's section `disk`: how much space is kept free."""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key

PERCENTAGE = value_types.string_matching(r"[1-9][0-9]?%|never", "a share such as 20%; or never")


@frozen_dataclass(kw_only=True)
class Disk:
    """The disk on which the Engine keeps its images."""

    keep_free: str = spec_key(
        PERCENTAGE,
        "when less than this is free, images that services no longer use are removed; "
        "never: they stay",
        "20%",
    )

    @property
    def free_share(self) -> float:
        """Return `keep_free` as a fraction; 0 for never."""
        return 0.0 if self.keep_free == "never" else int(self.keep_free[:-1]) / 100
