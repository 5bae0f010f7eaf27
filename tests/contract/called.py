"""The functions that test_ssh.py calls over SSH."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.ssh.calls import questions


@frozen_dataclass
class Words:
    texts: tuple[str, ...]
    data: bytes


def session_and_variable() -> list[int]:
    before = int(os.getenv("SET", "0"))
    os.environ["SET"] = "1"
    return [os.getppid(), before]


def repeat(words: Words, *, times: int) -> list[Words]:
    assert isinstance(words.data, bytes)
    return [words] * times


def divide(by: int) -> int:
    return 1 / by


def count(file: str, *, ends_session: bool = False) -> int:
    with open(file, "a") as marks:
        marks.write("x")
    if ends_session:
        os.kill(os.getppid(), signal.SIGKILL)
    return len(Path(file).read_text())


def answer_questions() -> Iterator[int]:
    return (os.getpid() for _ in questions())


def numbers(limit: int) -> Iterator[int]:
    yield from range(limit)
    raise OSError("no more")
