"""Runs adapters in a helper process, which exits when it has been idle for a while.

A node needs certificates, registries and downloads while it joins, and rarely afterwards. Their
libraries and buffers would stay in the agent's memory for as long as it runs.
"""

from __future__ import annotations

import contextlib
import pickle
import subprocess
import sys
import threading
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

from nodeagent.core.errors import HostError
from nodeagent.machine.process.helper_process_main import is_readable

ALIVE_INTERVAL_S = 1.0  # between two calls of `alive` while a response is awaited
MAX_CACHED_RESULTS = 500

# It ends with `os._exit`: Python would otherwise take time to free each module, to no purpose.
_HELPER_SCRIPT = """\
import os, sys
sys.path[:] = {path!r}
from nodeagent.machine.process import helper_process_main
helper_process_main.serve({preload!r})
os._exit(0)
"""


def do_nothing() -> None:
    """The `alive` callback of a caller that needs no signs of progress."""


class OutOfProcess:
    """A proxy for the adapter class `name` in `module`, whose methods run in a helper process.

    Arguments and results are pickled. The results of `cached_methods`, which must depend only on
    the arguments, are cached. Adapters that are needed at the same time, and load the same
    libraries, can share a process. `delegates` names the methods that another proxy provides.
    """

    def __init__(
        self,
        module: str,
        name: str,
        cached_methods: Collection[str] = (),
        process: HelperProcess | None = None,
        delegates: Mapping[str, OutOfProcess] | None = None,
    ) -> None:
        self._delegates = delegates or {}
        self._adapter = (module, name)
        self._cached_methods = cached_methods
        self._results: dict[Any, Any] = {}
        self._process = process or HelperProcess()

    def __getattr__(self, method: str) -> Callable[..., Any]:
        if method.startswith("_"):
            raise AttributeError(method)
        return partial(self._delegates.get(method, self).call, method)

    def call(
        self, method: str, *args: Any, alive: Callable[[], None] = do_nothing, **kwargs: Any
    ) -> Any:
        """Return what the method returns, or raise the HostError that it raises.

        `alive` is called repeatedly until then.
        """
        key = (method, args, tuple(kwargs.items()))
        if method not in self._cached_methods:
            return self._process.send((*self._adapter, method, args, kwargs), alive)
        if key not in self._results:
            if len(self._results) >= MAX_CACHED_RESULTS:
                self._results.clear()
            request = (*self._adapter, method, args, kwargs)
            self._results[key] = self._process.send(request, alive)
        return self._results[key]


class HelperProcess:
    """The helper process. The first request starts it, and so does the next one after it exits."""

    def __init__(self, preload: str = "") -> None:
        self._preload = preload
        self._lock = threading.Lock()
        self.running: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the process ahead of a request, and let it import the module `preload`."""
        with self._lock, contextlib.suppress(OSError):  # the request will report the error
            self._start(self._preload)

    def _start(self, preload: str = "") -> None:
        if self.running is None or self.running.poll() is not None:
            self.running = _new_process(preload)

    def send(self, request: Any, alive: Callable[[], None]) -> Any:
        """Send a request to `serve`; return its result, or raise its HostError."""
        with self._lock:
            try:
                outcome, result = self._exchange(request, alive)
            except (OSError, EOFError):  # it has just exited when idle, or was killed
                self.running = None
                try:
                    outcome, result = self._exchange(request, alive)
                except (OSError, EOFError) as error:
                    self.running = None
                    _, name, *_ = request
                    raise HostError("run", name, "its process has ended") from error
        if outcome == "failed":
            raise HostError(*result)
        return result

    def _exchange(self, request: Any, alive: Callable[[], None]) -> Any:
        self._start()
        assert self.running is not None
        requests, responses = self.running.stdin, self.running.stdout
        assert requests is not None
        assert responses is not None
        pickle.dump(request, requests)
        requests.flush()
        while not is_readable(responses, ALIVE_INTERVAL_S):
            alive()
        return pickle.load(responses)


def _new_process(preload: str) -> subprocess.Popen[bytes]:
    no_site = ["-S"] if sys.flags.no_site else []
    no_bytecode = ["-B"] if sys.dont_write_bytecode else []
    process = subprocess.Popen(
        [
            sys.executable,
            "-I",
            *no_site,
            *no_bytecode,
            "-c",
            _HELPER_SCRIPT.format(path=sys.path, preload=preload),
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,  # Ctrl-C is meant for the parent
    )
    # Reap it as soon as it exits, or it would be a zombie until the next request.
    threading.Thread(target=process.wait, daemon=True).start()
    return process


# -- The process for cryptography

# All hosts of a process share it. The first round needs it, and its imports take 0.1 s, so it is
# started while the agent is still importing its own modules.
PKI_PROCESS = HelperProcess("nodeagent.machine.pki.local_pki")


def start_pki_process() -> None:
    """Start the helper process, without waiting for it."""
    PKI_PROCESS.start()
