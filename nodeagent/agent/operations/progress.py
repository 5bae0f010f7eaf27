"""Prints the steps' progress while `apply`, `leave` or `adopt --options` runs them."""

from __future__ import annotations

from typing import TextIO

from nodeagent.shared.reports.node_status import STATE_SYMBOLS, Status


class ProgressPrinter:
    """A listener that prints a line whenever a step's state or message changes."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._printed: dict[str, tuple[str, str]] = {}  # by step: its state and message

    def __call__(self, body: Status, elapsed_s: float) -> None:
        for name, step in body["steps"].items():
            state = step["state"]
            message = step["sentence"]
            is_printed = self._printed.get(name) == (state, message)
            if is_printed or state == "held":
                continue
            self._printed[name] = (state, message)
            line = f"{elapsed_s:6.1f} s  {STATE_SYMBOLS[state]:2}  {name:9} {message}"
            print(line, file=self._out, flush=True)
