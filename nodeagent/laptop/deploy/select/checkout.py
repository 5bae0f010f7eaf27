"""The project's directory on this computer, and what a release records about it."""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.read.discovery import nearest_default_file
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.laptop.deploy.releases.origin import Inputs, Origin
from nodeagent.machine import git


@frozen_dataclass
class Checkout:
    """Only this computer decides where a project ends, never an answer of the cluster."""

    root: Path  # a real path

    @classmethod
    def here(cls) -> Checkout:
        """Return git's working tree, or else Compose's project, or else the working directory."""
        directory, default = Path.cwd(), nearest_default_file()
        if repository := _repository_of(directory):
            return cls(repository)
        if default and not _has_other_projects(_real(default.parent)):
            return cls(_real(default.parent))
        return cls(directory)

    @classmethod
    def of(cls, project: Project) -> Checkout:
        first = project.paths[0]
        if repository := _repository_of(_real(first.parent)):
            return cls(repository)
        with contextlib.suppress(FileNotFoundError):  # the working directory was deleted
            if (here := cls.here()).contains(first):
                return here
        return cls(_real(first.parent))

    @property
    def id(self) -> str:
        """Tells this user's checkout from others, without showing where it is."""
        place = os.fsencode(f"{os.path.expanduser('~')}\0{self.root}")
        return hashlib.sha256(place).hexdigest()[:12]

    def contains(self, path: Path) -> bool:
        """Whether a file is the project's. It may be a link, but no link may lead to it."""
        directory = _real(path.parent)
        if _has_other_projects(self.root):
            return directory == self.root
        return directory.is_relative_to(self.root)

    def path_of(self, recorded: str) -> Path:
        """Return a recorded path as the user would type it in the working directory."""
        if os.path.isabs(recorded):
            return Path(recorded)
        return Path(os.path.relpath(self.root / recorded))

    def origin_of(self, project: Project) -> Origin:
        """Return what the project's next release records, apart from who deploys it."""
        inputs = Inputs(
            files=tuple(map(self._recorded, project.paths)),
            profiles=tuple(sorted(set(project.profiles) - {""})),
            env_files=tuple(map(self._recorded, project.env_files)),
            own_name=project.own_name,
            checkouts=(self.id,),
        )
        if not os.path.exists(self.root / ".git"):
            return Origin(inputs)
        return Origin(inputs, *git.read_head(self.root))

    def _recorded(self, path: Path) -> str:
        whole = _real(path.parent) / path.name
        return str(whole.relative_to(self.root) if self.contains(path) else whole)


def _repository_of(directory: Path) -> Path | None:
    """A repository of dotfiles in the home directory is not a project."""
    for each in (directory, *directory.parents):
        if os.path.exists(each / ".git") and not _has_other_projects(each):
            return each
    return None


def _has_other_projects(directory: Path) -> bool:
    """Whether it is the home directory, or above it."""
    return _real(Path(os.path.expanduser("~"))).is_relative_to(directory)


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))
