"""What an agent asks for in its first round, asked while its own program is still being loaded.

To load the libraries for keys takes a process a tenth of a second, and dockerd needs half of that
to print its version.
"""

from __future__ import annotations

import contextlib
import threading

from nodeagent.errors import HostError
from nodeagent.machine.adapters.helper_process import Process

# All hosts of a process share it.
WITH_KEYS = Process("nodeagent.machine.adapters.pki")


def ask() -> None:
    """Begin, and do not wait for the answers; who asks again gets them."""
    WITH_KEYS.start()
    threading.Thread(target=_ask_version, daemon=True).start()


def _ask_version() -> None:
    from nodeagent.machine.adapters.dockerd import Dockerd

    with contextlib.suppress(HostError):  # who asks again is told
        Dockerd().version()
