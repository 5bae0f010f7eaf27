"""Patterns for the errors of system calls, as C libraries and language runtimes word them.

The texts are those of errno(3) in glibc and musl, and what Go, libuv, Python and the JVM write in
their place. Search for them without regard to case: Go writes in lower case what C does not.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

# ENOSPC, which the kernel also returns for its limits on mounts, namespaces and inotify watches.
NO_SPACE = r"no space left on device|ENOSPC"
NO_NAMESPACES = r"(unshare|clone|namespace|fork/exec).{0,120}no space left on device"
# EDQUOT is "disk quota exceeded" also where runc may not create a container's session key.
NO_KEYS = r"key.{0,80}quota exceeded"
DISK_FULL = rf"{NO_SPACE}|(?<!key: )disk quota exceeded"
READ_ONLY = r"read-only file system"
DISK_FAILED = r"input/output error|structure needs cleaning"
NO_PERMISSION = r"permission denied|not permitted"
NO_OPEN_FILES = r"too many open files|no file descriptors available|\bEMFILE\b"
NO_PROCESSES = (
    r"(fork|thread|clone|spawn).{0,80}temporarily unavailable"
    r"|(fork|thread|clone|spawn).{0,80}EAGAIN|can.?(no)?t fork|pthread_create"
    r"|create new OS thread|create (new )?native thread|start new thread"
)
NO_MEMORY = r"cannot allocate memory|out of memory"
ADDRESS_NOT_AVAILABLE = r"cannot assign requested address|address not available|EADDRNOTAVAIL"
# EAI_NONAME and EAI_AGAIN of getaddrinfo(3), and what Go, curl and ssh write for them.
NO_SUCH_HOST = (
    r"name or service not known|temporary failure in name resolution|no such host"
    r"|lookup \S+ on \S+: |could not resolve"
)

_GROUP = re.compile(r"\([^()]*\)")
_NOT_LITERAL = re.compile(r"\\.|\[.*?\]|.[?*]|.\{.*?\}|[.+^$]")


def keywords(patterns: Iterable[str]) -> set[str]:
    """Return lower-case keywords, such that every match of the patterns contains one of them.

    Searching a long log for them is much faster than for the patterns. Each keyword is the longest
    literal text of one alternative: `can.?t fork|EAGAIN` gives `t fork` and `eagain`.
    """
    words = set()
    for pattern in patterns:
        without_groups = pattern
        while _GROUP.search(without_groups):
            without_groups = _GROUP.sub(".", without_groups)
        for alternative in without_groups.split("|"):
            words.add(max(_NOT_LITERAL.split(alternative), key=len).lower())
    return words
