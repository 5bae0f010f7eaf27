"""Reads what an installation has left on a machine. It runs there: see machine/ssh/calls.py."""

from __future__ import annotations

import os
from typing import NoReturn

from nodeagent.core import paths
from nodeagent.machine.process import subprocesses
from nodeagent.machine.ssh.remote_programs import become, read_text


def has_upload(path: str, sha256: str) -> bool:
    if not os.path.isfile(path):
        return False
    return subprocesses.run("sha256sum", path, timeout_s=60).startswith(sha256)


def apt_error() -> str:
    """Return the first error of apt's last attempt; "" if there is none."""
    lines = read_text(paths.PACKAGES_PENDING).splitlines()
    return next((line for line in lines if line.startswith("E: ")), "")


def read_secrets() -> str:
    return read_text(paths.SECRETS)


def print_uploaded_backup(sha256: str, suffix: str) -> NoReturn:
    """A server keeps it under its SHA-256 during the restore, and among its backups afterwards."""
    found = [*paths.RESTORE_FILES.glob(sha256), *paths.BACKUPS.glob(f"*{suffix}"), os.devnull]
    become(["cat", str(found[0])])
