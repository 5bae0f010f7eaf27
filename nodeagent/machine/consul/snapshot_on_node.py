"""Sends a snapshot of Consul to the user's computer. It runs on a node: see ssh/calls.py."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from typing import NoReturn

from nodeagent.core import paths


def print_snapshot(save_command: Sequence[str]) -> NoReturn:
    """Consul cannot write to a pipe, so this uses a file, in its container if it runs in one."""
    there = ["docker", "-H", f"unix://{paths.SYSTEM_ENGINE_SOCKET}", "exec", "consul"]
    if subprocess.call(["env", *there, "true"], stderr=subprocess.DEVNULL) != 0:
        there = []
    made = subprocess.run([*there, "mktemp", "-d"], stdout=subprocess.PIPE, text=True)
    if made.returncode != 0:
        os._exit(made.returncode)
    directory = made.stdout.strip()
    try:
        file = f"{directory}/snapshot"
        exit_code = subprocess.call([*save_command, file], stdout=subprocess.DEVNULL)
        exit_code = exit_code or subprocess.call([*there, "cat", file])
    finally:
        subprocess.call([*there, "rm", "-rf", directory])
    os._exit(exit_code)
