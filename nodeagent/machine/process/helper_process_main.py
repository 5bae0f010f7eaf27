"""The main loop of a helper process (helper_process.py), which serves requests until it is idle.

Imports are most of that process's work, so it imports only the adapters that are asked for.
"""

from __future__ import annotations

import gc
import importlib
import pickle
import select
import sys
import time
from typing import IO, Any

from nodeagent.core.errors import HostError

IDLE_S = 5.0  # after which the process exits
# On a slow or busy machine it waits longer, or it would be started again for each step.
IDLE_PER_IMPORT_TIME = 20  # a factor on the time that its imports have taken
MAX_IDLE_S = 120.0


def serve(preload: str) -> None:
    """Serve the requests on standard input, until there has been none for a while."""
    import_s = _timed_import(preload) if preload else 0.0
    adapters: dict[tuple[str, str], Any] = {}
    requests, responses = sys.stdin.buffer, sys.stdout.buffer
    while is_readable(requests, min(max(IDLE_S, IDLE_PER_IMPORT_TIME * import_s), MAX_IDLE_S)):
        try:
            module, name, method, args, kwargs = pickle.load(requests)
        except EOFError:  # the parent has exited
            return
        if (module, name) not in adapters:
            import_s += _timed_import(module)
            adapters[module, name] = getattr(sys.modules[module], name)()
        try:
            response = ("done", getattr(adapters[module, name], method)(*args, **kwargs))
        except HostError as error:
            fields = (error.operation, error.target, error.cause, error.hint, error.retry_after_s)
            response = ("failed", fields)
        pickle.dump(response, responses)
        responses.flush()


def _timed_import(module: str) -> float:
    """Import a module, and return how many seconds that took."""
    started_at = time.monotonic()
    gc.disable()  # imported objects stay, so scanning them for garbage finds nothing
    importlib.import_module(module)
    gc.freeze()
    gc.enable()
    return time.monotonic() - started_at


def is_readable(pipe: IO[bytes], within_s: float) -> bool:
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    return bool(poll.poll(within_s * 1000))
