"""Kill a program before each of its changes, without repeating what comes before.

A program that makes 40 changes would have to run 40 times from its beginning, to be killed at each
of them once. Here the test runs once. At each change the test's process is copied with fork(2): in
the copy the program is killed, is started again and has to reach its goal. Then the test itself
goes on to the next change.
"""

from __future__ import annotations

import itertools
import os
import traceback
from collections.abc import Callable

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import apply_change
from nodeagent.machine.protocols import Host

#: Makes a change on a machine, or raises `Killed` instead.
Apply = Callable[[Change, Host], None]

#: Copies the test's process at a point that has this name: see `in_branches`.
Branch = Callable[[str], bool]


class Killed(BaseException):
    """The program has got SIGKILL. As no program can catch that, this is no Exception."""


def killer(after: int) -> Apply:
    """Return a function that makes so many changes, and is killed before the next one."""
    changes_left = itertools.count(after, -1)

    def apply(change: Change, host: Host) -> None:
        if next(changes_left) <= 0:
            raise Killed
        apply_change(change, host)

    return apply


def in_branches(scenario: Callable[[Branch], None]) -> int:
    """Run a test, and run it to its end again from each point where it calls `branch`.

    `branch(name)` returns twice: True in a copy of this process, in which the test can take another
    path, and False in this process, once the copy has come to its end. In a copy it returns False
    from then on, without another copy.

    Return how many copies there were. If the test fails in one of them, raise an AssertionError
    with the branch's name and the traceback.
    """
    branch_count = 0
    result_pipe: int | None = None  # in a copy: where it writes how the test ended

    def branch(name: str) -> bool:
        nonlocal branch_count, result_pipe
        if result_pipe is not None:
            return False
        reader, writer = os.pipe()
        copy = os.fork()
        if copy == 0:
            os.close(reader)
            result_pipe = writer
            return True
        os.close(writer)
        with os.fdopen(reader, encoding="utf-8", errors="replace") as file:
            result = file.read()
        os.waitpid(copy, 0)
        branch_count += 1
        if result != "ok":
            problem = result or "it ended without a word"
            raise AssertionError(f"branch {branch_count}, {name}: {problem}")
        return False

    result = "ok"
    try:
        scenario(branch)
    except BaseException:
        if result_pipe is None:
            raise
        result = traceback.format_exc()
    if result_pipe is not None:
        os.write(result_pipe, result[-30_000:].encode())
        os._exit(0)
    return branch_count


def killed_at_each_change(scenario: Callable[[Apply], None], *, every: int = 1) -> int:
    """Run a test once without a kill, and once for each change, before which a program is killed.

    The test gives the program's changes to `apply`. After `Killed` it starts the program again and
    checks the outcome. With `every=3`, the program is killed only before each third change.

    Return how many changes there were in the run without a kill.
    """
    change_count = 0

    def run_in_branches(branch: Branch) -> None:
        def apply(change: Change, host: Host) -> None:
            nonlocal change_count
            if change_count % every == 0 and branch(f"killed before: {change}"):
                raise Killed
            apply_change(change, host)
            change_count += 1

        scenario(apply)

    in_branches(run_in_branches)
    return change_count
