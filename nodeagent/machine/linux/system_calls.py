"""System calls that some builds of Python lack, although the kernel has them.

Python omits what the headers lacked when it was compiled. Portable builds, such as conda-forge's,
are compiled with old headers. Only they pay for the import of ctypes.
"""

from __future__ import annotations

import os

_SYS_PIDFD_OPEN = 434  # on x86-64 and arm64; glibc has a function for it only since 2.36
_MFD_CLOEXEC = 1  # memfd_create(2)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits; raises OSError."""
    if function := getattr(os, "pidfd_open", None):
        return int(function(pid))
    return _call_libc("syscall", _SYS_PIDFD_OPEN, pid, 0)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file that exists only in memory; raises OSError."""
    if function := getattr(os, "memfd_create", None):
        return int(function(name))
    return _call_libc("memfd_create", name.encode(), _MFD_CLOEXEC)


def syncfs(descriptor: int) -> None:
    """Write all of a file system's changes to its disk; raises OSError. No Python has this one."""
    _call_libc("syncfs", descriptor)


def _call_libc(name: str, *arguments: int | bytes) -> int:
    import ctypes

    result = int(getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
