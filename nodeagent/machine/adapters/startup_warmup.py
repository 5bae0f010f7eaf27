"""Starts slow work of the agent's first round while the agent is still importing its modules.

The helper process takes 0.1 s to import the cryptography libraries, and dockerd takes half of that
to print its version.
"""

from __future__ import annotations

import contextlib
import threading

from nodeagent.errors import HostError
from nodeagent.machine.adapters.helper_process import HelperProcess

# All hosts of a process share it.
PKI_PROCESS = HelperProcess("nodeagent.machine.adapters.pki")


def start() -> None:
    """Start the helper process and `dockerd --version`, without waiting for either."""
    PKI_PROCESS.start()
    threading.Thread(target=_cache_dockerd_version, daemon=True).start()


def _cache_dockerd_version() -> None:
    from nodeagent.machine.adapters.dockerd import Dockerd

    with contextlib.suppress(HostError):  # the next caller gets the error
        Dockerd().version()
