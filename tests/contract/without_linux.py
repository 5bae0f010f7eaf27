"""A script that runs nodeagent in a stand-in for macOS: a Python without what only Linux has.

It imports every module that the verbs for the owner's computer may use, and then runs each of its
arguments as a command line. It cannot show where macOS has a function that behaves differently.
"""

from __future__ import annotations

import errno
import importlib
import pkgutil
import re
import sys
from typing import Any

#: By module, a pattern for the names that macOS lacks. `mypy --platform darwin` finds their uses.
LINUX_ONLY = {
    "os": r"memfd_create|MFD_\w+|O_TMPFILE|O_PATH|O_DIRECT|O_NOATIME|pidfd_open|P_PIDFD|pipe2"
    r"|sched_[gs]et(affinity|param|scheduler)|(get|set|list|remove)xattr|fdatasync|eventfd\w*"
    r"|posix_fadvise|posix_fallocate|POSIX_FADV_\w+|splice|copy_file_range|getrandom|setns|unshare"
    r"|[gs]etres[ug]id|timerfd_\w+",
    "fcntl": r"F_OFD_\w+|F_[GS]ETPIPE_SZ|F_(ADD|GET)_SEALS",
    "select": r"epoll|EPOLL\w+",
    "signal": r"pidfd_send_signal|sigtimedwait|sigwaitinfo",
    "socket": r"AF_NETLINK|AF_BRIDGE|NETLINK_\w+|SO_PEERCRED|SOCK_CLOEXEC|SOCK_NONBLOCK"
    r"|TCP_KEEPIDLE|TCP_USER_TIMEOUT",
    "time": r"CLOCK_BOOTTIME",
}
LINUX_ONLY_IN_LIBC = r"setns|unshare|adjtimex|prctl|inotify_\w+"
PACKAGES = ("commands", "laptop", "machine")


def remove_linux() -> None:
    for module_name, pattern in LINUX_ONLY.items():
        module = importlib.import_module(module_name)
        for name in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, name)
    sys.addaudithook(refuse_linux)


def refuse_linux(event: str, arguments: tuple[Any, ...]) -> None:
    """Fail as macOS does for /proc, /sys and the functions of Linux's C library."""
    reads_path = event in ("open", "os.listdir", "os.scandir")
    if reads_path and re.match(r"/(proc|sys)(/|$)", str(arguments[0])):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])
    if event == "ctypes.dlsym" and re.fullmatch(LINUX_ONLY_IN_LIBC, str(arguments[1])):
        raise AttributeError(f"{arguments[1]}: symbol not found")


def main(command_lines: list[str]) -> None:
    remove_linux()
    for name in PACKAGES:
        package = importlib.import_module(f"nodeagent.{name}")
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(found.name)

    from nodeagent import cli

    for line in command_lines:
        exit_code = cli.main(line.split())
        if exit_code != 0:
            sys.exit(f"nodeagent {line}: exit code {exit_code}")


if __name__ == "__main__":
    main(sys.argv[1:])
