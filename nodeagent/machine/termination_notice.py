"""The notice that a provider gives before it terminates a machine."""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True)
class TerminationNotice:
    """An empty `reason` means that the provider has announced nothing."""

    reason: str = ""
    deadline: float = math.inf  # when the machine may be powered off, in s since 1970
