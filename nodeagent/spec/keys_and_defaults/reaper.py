"""The spec's section `reaper`: after how long a machine that is gone is removed."""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import duration_s
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key

GRACE = value_types.string_matching(
    r"[1-9][0-9]{0,4}[smhd]|never", "a duration such as 24h, 15m or 90s; or never"
)
PROGRAM = value_types.string_matching(r"/\S+", "an absolute path")


@frozen_dataclass(kw_only=True)
class Reaper:
    """When a machine that is gone for good is taken out of the cluster."""

    after: str = spec_key(
        GRACE,
        "how long it must have been gone without interruption; never: it stays",
        "24h",
    )
    evidence: str | None = spec_key(
        PROGRAM,
        "a program on the servers that is run with the node's name, and exits 0 when the provider "
        "says that the machine is gone; without it, the provider is not asked",
        None,
    )

    @property
    def after_s(self) -> int | None:
        """Return `after` in seconds; None for never."""
        return None if self.after == "never" else duration_s(self.after)
