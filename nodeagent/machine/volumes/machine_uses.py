"""Finds what this machine itself keeps in its directories: homes, packages and open files."""

from __future__ import annotations

import contextlib
import os
import pwd
import re
import stat
from collections.abc import Iterator
from pathlib import Path

from nodeagent.core.errors import HostError
from nodeagent.machine.linux.proc import container_ids
from nodeagent.machine.process.subprocesses import run

# Every Debian and Ubuntu has the accounts below this id, whether or not anything runs as them. The
# home of www-data is /var/www, where many services keep their files.
_FIRST_ALLOCATED_UID = 100
_PACKAGE_TIMEOUT_S = 30.0


def homes() -> Iterator[tuple[str, str]]:
    """Yield the name and the home of each account."""
    for account in pwd.getpwall():
        is_placeholder = 0 < account.pw_uid < _FIRST_ALLOCATED_UID
        if account.pw_dir.startswith("/") and not (
            is_placeholder and account.pw_shell.endswith("nologin")
        ):
            yield account.pw_name, account.pw_dir


def package_of(path: str) -> str:
    """Return an installed package that has this file or directory; "" if dpkg knows of none."""
    pattern = re.sub(r"[*?[\\]", r"\\\g<0>", path)
    with contextlib.suppress(HostError):  # its exit code is 1 if no package has it
        lines = run("dpkg-query", "--search", "--", pattern, timeout_s=_PACKAGE_TIMEOUT_S)
        return re.split(r"[,:]", lines.splitlines()[-1])[0]
    return ""


def written_files() -> Iterator[tuple[str, str]]:
    """Yield each file that a process outside the containers has open for writing, after it."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended
            if process.name == str(os.getpid()) or container_ids(_text(process / "cgroup")):
                continue
            name = f"process {process.name} ({_text(process / 'comm').strip()})"
            for descriptor in (process / "fd").iterdir():
                with contextlib.suppress(FileNotFoundError):
                    file = os.readlink(descriptor)
                    if file.startswith("/") and descriptor.lstat().st_mode & stat.S_IWUSR:
                        yield name, file


def _text(file: Path) -> str:
    return file.read_text("utf-8", "replace")
