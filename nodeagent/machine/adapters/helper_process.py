"""Adapters that work in a process of their own, which ends when it has had nothing to do.

The libraries for certificates, registries and downloads take 20 MB. A node needs them while it
joins, and then for moments: the agent, which stays, never loads them.
"""

from __future__ import annotations

import contextlib
import importlib
import pickle
import select
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import IO, Any

from nodeagent.errors import HostError

IDLE_S = 5.0  # after which the process ends
# On a slow or busy machine it stays longer, or it would be started again for each step.
IDLE_PER_START = 20  # times as long as its imports have taken
LONGEST_IDLE_S = 120.0
ALIVE_S = 1.0  # between two calls of `alive` while an answer is awaited
MAX_REMEMBERED = 500

_SERVE = """\
import sys
sys.path[:] = {path!r}
from nodeagent.machine.adapters import helper_process
helper_process.serve({first!r})
"""


def ignore() -> None:
    """For an `alive` that nobody waits for."""


class OutOfProcess:
    """Has every method that the adapter `name` in `module` has, and calls it in that process.

    Arguments and results are pickled. The answers of the methods in `remembers` are kept, for they
    follow from the arguments alone. Adapters that are needed at the same time, and load the same
    libraries, can share a process.
    """

    def __init__(
        self,
        module: str,
        name: str,
        remembers: Collection[str] = (),
        process: Process | None = None,
    ) -> None:
        self._adapter = (module, name)
        self._remembers = remembers
        self._remembered: dict[Any, Any] = {}
        self._process = process or Process()

    def __getattr__(self, method: str) -> Callable[..., Any]:
        if method.startswith("_"):
            raise AttributeError(method)
        return partial(self.call, method)

    def call(
        self, method: str, *values: Any, alive: Callable[[], None] = ignore, **named: Any
    ) -> Any:
        """Return what the method returns, or raise the HostError that it raises.

        `alive` is called again and again until then.
        """
        key = (method, values, tuple(named.items()))
        if method not in self._remembers:
            return self._process.ask((*self._adapter, method, values, named), alive)
        if key not in self._remembered:
            if len(self._remembered) >= MAX_REMEMBERED:
                self._remembered.clear()
            question = (*self._adapter, method, values, named)
            self._remembered[key] = self._process.ask(question, alive)
        return self._remembered[key]


class Process:
    """The other process; it is started with the first question, and again after its end.

    It imports the module `first` before it hears any: most of an answer's time goes into that.
    """

    def __init__(self, first: str = "") -> None:
        self._first = first
        self._lock = threading.Lock()
        self.running: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it for a question that will come soon."""
        with self._lock, contextlib.suppress(OSError):  # the question itself says what is wrong
            self._start()

    def _start(self) -> None:
        if self.running is None or self.running.poll() is not None:
            self.running = _new_process(self._first)

    def ask(self, question: Any, alive: Callable[[], None]) -> Any:
        """Return the answer to a question, as `serve` reads it; or raise its HostError."""
        with self._lock:
            try:
                kind, answer = self._ask_process(question, alive)
            except (OSError, EOFError):  # it has just ended by itself, or was killed
                self.running = None
                try:
                    kind, answer = self._ask_process(question, alive)
                except (OSError, EOFError) as error:
                    self.running = None
                    _, name, *_ = question
                    raise HostError("run", name, "its process has ended") from error
        if kind == "failed":
            raise HostError(*answer)
        return answer

    def _ask_process(self, question: Any, alive: Callable[[], None]) -> Any:
        self._start()
        assert self.running is not None
        questions, answers = self.running.stdin, self.running.stdout
        assert questions is not None
        assert answers is not None
        pickle.dump(question, questions)
        questions.flush()
        while not _is_readable(answers, ALIVE_S):
            alive()
        return pickle.load(answers)


def _new_process(first: str) -> subprocess.Popen[bytes]:
    no_site = ["-S"] if sys.flags.no_site else []
    process = subprocess.Popen(
        [sys.executable, "-I", *no_site, "-c", _SERVE.format(path=sys.path, first=first)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,  # Ctrl-C is for who asks
    )
    # So that it is no zombie until the next question.
    threading.Thread(target=process.wait, daemon=True).start()
    return process


def serve(first: str) -> None:
    """Answer the questions on standard input, until there has been none for a while."""
    began = time.monotonic()
    if first:
        importlib.import_module(first)
    idle_s = min(max(IDLE_S, IDLE_PER_START * (time.monotonic() - began)), LONGEST_IDLE_S)
    adapters: dict[tuple[str, str], Any] = {}
    questions, answers = sys.stdin.buffer, sys.stdout.buffer
    while _is_readable(questions, idle_s):
        try:
            module, name, method, values, named = pickle.load(questions)
        except EOFError:  # the agent has ended
            return
        if (module, name) not in adapters:
            adapters[module, name] = getattr(importlib.import_module(module), name)()
        try:
            answer = ("done", getattr(adapters[module, name], method)(*values, **named))
        except HostError as error:
            answer = ("failed", (error.operation, error.target, error.cause, error.hint))
        pickle.dump(answer, answers)
        answers.flush()


def _is_readable(pipe: IO[bytes], within_s: float) -> bool:
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    return bool(poll.poll(within_s * 1000))
