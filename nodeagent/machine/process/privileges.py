"""Gives up root's privileges."""

from __future__ import annotations

import os
import signal

from nodeagent.core.errors import HostError

NOBODY = 65534  # the kernel's overflow id, which a container's user namespace maps, too


def become_nobody(limit_s: int) -> None:
    """If this process is root's, run the rest of it as the user nobody; raises HostError.

    Import first: that user may not be allowed to read the program. Its other processes cannot read
    this one's memory, because the change resets PR_SET_DUMPABLE (prctl(2)).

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
