"""The notice that a provider gives before it terminates a machine."""

from __future__ import annotations

import math

from nodeagent.core.frozen_dataclass import frozen_dataclass


@frozen_dataclass
class TerminationNotice:
    """An empty `reason` means that the provider has announced nothing."""

    reason: str = ""
    deadline: float = math.inf  # when the machine may be powered off, in s since 1970
