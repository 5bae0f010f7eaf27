"""Facts of broken nodes, one table for each group of checks: what each check must say of them."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any


@dataclass(frozen=True, eq=False)
class Case:
    """A healthy node's facts with some `changes`, by source: a value, or a function of the healthy
    one; GONE removes the source. `check` is the first finding and `cause_text` is in its cause.
    """

    name: str
    check: str
    cause_text: str
    changes: dict[str, Any] = field(default_factory=dict)
    role: str = "server"  # whose healthy facts these are changes of: server | worker | classic


GONE = object()
_FACTS = Path(__file__).parents[3] / "golden" / "facts.server.json"
NOW: float = json.loads(_FACTS.read_text("utf-8"))["sources"]["clock"]["now"]
