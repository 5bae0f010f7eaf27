"""Drops root privileges."""

from __future__ import annotations

import os
import signal

from nodeagent.core.errors import HostError

NOBODY = 65534  # the kernel's overflow id, which a container's user namespace maps, too


def become_nobody(limit_s: int) -> None:
    """If this process runs as root, switch it to the user nobody; raises HostError.

    Import all modules first, because that user may not be allowed to read the program. The user's
    other processes cannot read this process's memory, because the change resets PR_SET_DUMPABLE
    (prctl(2)).

    The kernel ends the process after `limit_s`. The agent could not, because it lacks CAP_KILL.
    """
    signal.alarm(limit_s)
    if os.geteuid() != 0:
        return
    try:
        os.setgroups([])
        os.setgid(NOBODY)
        os.setuid(NOBODY)
    except OSError as error:
        raise HostError("run as", "the user nobody", error) from error
