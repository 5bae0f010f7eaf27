"""The arguments of `deploy` that say what is read."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from nodeagent.core.frozen_dataclass import frozen_dataclass


@frozen_dataclass
class Selection:
    """They were typed, or else chosen by a `Selector`."""

    files: tuple[Path, ...] = ()
    env_files: tuple[Path, ...] = ()
    profiles: tuple[str, ...] = ()  # ("",) selects none, whatever COMPOSE_PROFILES says
    name: str | None = None

    def words(self) -> list[str]:
        """Return them as a command line, on which no value can be taken for an option."""
        words = [f"./{path}" if str(path).startswith("-") else str(path) for path in self.files]
        options = [("--name", self.name)] if self.name is not None else []
        options += [("--profile", profile) for profile in self.profiles]
        options += [("--env-file", str(path)) for path in self.env_files]
        for option, value in options:
            words += [f"{option}={value}"] if value.startswith("-") else [option, value]
        return words

    def shortened(self) -> Selection:
        """Return the same selection without an env file that is read anyway."""
        if self.files and self.env_files == (self.files[0].parent / ".env",):
            return replace(self, env_files=())
        return self
