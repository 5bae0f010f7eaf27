"""Standard input of a person at a terminal."""

from __future__ import annotations

import io


class Keyboard(io.TextIOWrapper):
    """A terminal on which this text is typed."""

    def __init__(self, typed: str = "") -> None:
        super().__init__(io.BytesIO(typed.encode()))

    def isatty(self) -> bool:
        return True
