"""Answers that hold until there are signs of a change.

To ask systemd costs a program each time, which is half of what an agent at rest uses. But systemd
leaves traces in /run that cost next to nothing to look at.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Hashable, Iterable
from pathlib import Path
from typing import Generic, TypeVar

Answer = TypeVar("Answer")

MAX_S = 300.0  # after which an answer is asked for anew in any case
QUIET_S = 0.02  # for which nothing may have changed: a second change can have the same time

# All of these change when a unit starts or ends, and on `systemctl daemon-reload`.
UNITS = (Path("/run/systemd/units"), Path("/run/systemd"), Path("/run/systemd/generator"))

_ABSENT = (0.0, 0)


class Remembered(Generic[Answer]):
    """One answer for each question."""

    def __init__(self) -> None:
        self._answers: dict[Hashable, tuple[float, Hashable, Answer]] = {}
        self._lock = threading.Lock()

    def get(
        self,
        question: Hashable,
        signs: Iterable[Path],
        ask: Callable[[], Answer],
        is_settled: Callable[[Answer], bool] = lambda _: True,
    ) -> Answer:
        """Return the last answer if all `signs` are as they were, or else ask.

        An answer that is not settled is not kept, nor is one while there is no first sign.
        """
        seen = tuple(map(_trace, signs))  # before asking: what changes meanwhile is seen next time
        is_quiet = seen[0] != _ABSENT and time.time() - max(seen)[0] > QUIET_S
        now_s = time.monotonic()
        with self._lock:
            asked_s, known_traces, answer = self._answers.get(question, (-MAX_S, None, None))
        if answer is not None and seen == known_traces and now_s - asked_s < MAX_S:
            return answer
        answer = ask()
        with self._lock:
            self._answers.pop(question, None)
            if is_quiet and is_settled(answer):
                self._answers[question] = (now_s, seen, answer)
        return answer

    def forget(self) -> None:
        """Have every question asked anew."""
        with self._lock:
            self._answers.clear()


def _trace(path: Path) -> tuple[float, int]:
    """Return when something in a directory has changed last, and its number."""
    try:
        status = os.stat(path)
    except OSError:
        return _ABSENT
    return status.st_mtime, status.st_ino
