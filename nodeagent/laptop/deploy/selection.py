"""Chooses the files of a `deploy` that specifies none."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from nodeagent.core.errors import UsageError
from nodeagent.laptop.deploy.read.discovery import FoundFiles, find_files


def choose_files(environment: dict[str, str], env_files: Sequence[Path]) -> FoundFiles:
    found = find_files(environment, env_files)
    if not found.files:
        raise UsageError("there is no compose.yaml here or above: specify the Compose file")
    if found.override:
        raise UsageError(f"{found.override} exists: specify the Compose files")
    return found
