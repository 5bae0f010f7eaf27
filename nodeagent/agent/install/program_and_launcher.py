"""Copies the program to /opt/nodeagent, writes its launcher, and removes older releases.

The program is installed in the form in which it is running (`running_program`): a release's file is
unpacked below /opt/nodeagent, and a virtual environment or a checkout stays where it is. Either
way, /opt/nodeagent/nodeagent is a small script that starts it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import nodeagent
from nodeagent.agent.converge.changes import (
    Change,
    Link,
    RemoveTree,
    WriteFile,
)
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host

LIBRARY = paths.PROGRAM / "lib"  # releases, each unpacked in a directory of its own


@frozen_dataclass
class ProgramLocation:
    """Where the running nodeagent is, and where the installed one is to run from."""

    python: str  # the interpreter's path
    source: Path  # the directory that has the package `nodeagent`
    target: Path  # likewise once it is installed; equal to `source` if it is not copied
    is_self_contained: bool  # `source` has all that the program imports, as in a release
    file: Path | None = None  # the release's file, if it runs from one

    @property
    def launcher(self) -> str:
        """Return the script that starts the installed program."""
        # -I: what is imported depends neither on the environment nor on the current directory.
        # -S: nor on this machine's site-packages, if the program brings all it needs.
        flags = "-IS" if self.is_self_contained else "-I"
        return (
            f"#!{self.python} {flags}\n"
            "import sys\n\n"
            f"sys.path.insert(0, {str(self.target)!r})\n"
            "from nodeagent.cli import main\n\n"
            "sys.exit(main())\n"
        )

    @property
    def required_directories(self) -> list[Path]:
        """Return the directories without which the installed program would not start.

        Those that nobody would remove, such as /usr, are left out.
        """
        used = [Path(self.python).parent.parent]  # the virtual environment, if there is one
        if not self.is_self_contained:
            used.append(self.source)
        needed: list[Path] = []
        for directory in used:
            permanent = (Path("/usr"), paths.PROGRAM, *needed)
            is_permanent = any(directory.is_relative_to(other) for other in permanent)
            if directory != Path("/") and not is_permanent:
                needed.append(directory)
        return needed


def running_program() -> ProgramLocation:
    """Return the program that is running now.

    It is a release's file (which shiv unpacks at its first start), a release that was installed, or
    else a virtual environment or a checkout.
    """
    package = Path(nodeagent.__file__).resolve().parent
    source = package.parent
    is_from_file = "_bootstrap" in sys.modules  # shiv's own module, in every run of its file
    is_installed = source.is_relative_to(LIBRARY)
    if not is_from_file and not is_installed:
        return ProgramLocation(sys.executable, source, target=source, is_self_contained=False)
    python = sys.executable
    if sys.prefix != sys.base_prefix:  # a release does not need the virtual environment around it
        python = os.path.realpath(python)
    target = source
    if not is_installed:
        unpacked = source.parent.name  # by shiv, into NAME_BUILD/site-packages
        build = unpacked.rpartition("_")[2]
        release = f"{nodeagent.__version__}-{build[:8]}"
        target = LIBRARY / release / "site-packages"
    file = None
    if is_from_file:
        file = Path(sys.argv[0]).resolve()
    return ProgramLocation(python, source, target, is_self_contained=True, file=file)


def program_files(host: Host, program: ProgramLocation) -> Iterator[Change]:
    """Yield the changes that install the program, its launcher, and the link in the PATH.

    The previous release is kept along with the new one, because its processes may still be running.
    Older releases are removed.
    """
    if not host.files.exists(program.target):
        yield CopyProgram(program.source, program.target)
    if program.file is not None:
        yield from _keep_release(program.file, host)
    old_launcher = host.files.read(paths.LAUNCHER)
    if old_launcher != program.launcher:
        # Before the launcher is replaced, because it says which release is the present one.
        text_with_kept_releases = f"{old_launcher} {program.target}/"
        for name in host.files.names(LIBRARY):
            if name.startswith("."):  # one of shiv's locks
                continue
            release = LIBRARY / name
            if f"{release}/" not in text_with_kept_releases:
                yield RemoveTree(release)
        yield WriteFile(paths.LAUNCHER, program.launcher, 0o755)
    # Reading a correct link gives the launcher's text: the old one, or the new one if it has been
    # written since.
    launchers = (old_launcher or program.launcher, program.launcher)
    if host.files.read(paths.COMMAND) not in launchers:
        yield Link(paths.COMMAND, paths.LAUNCHER)


def _keep_release(file: Path, host: Host) -> list[Change]:
    """Keep the release's file, for new machines that ask the cluster's servers for it."""
    changes: list[Change] = []
    digest = host.web.digest(str(file))
    kept_file = paths.release(digest)
    if not host.files.exists(kept_file):
        changes.append(KeepRelease(file, digest))
    digest_line = f"{digest}\n"
    if host.files.read(paths.RELEASE_DIGEST) != digest_line:
        changes.append(WriteFile(paths.RELEASE_DIGEST, digest_line, 0o644))
    return changes


@frozen_dataclass
class CopyProgram:
    """Copy a release to where the installed program runs from, readable by everybody."""

    source: Path
    target: Path

    def __str__(self) -> str:
        return f"copy the program to {self.target}"

    def apply(self, host: Host) -> None:
        host.files.copy_tree(self.source, self.target, for_all=True)


@frozen_dataclass
class KeepRelease:
    """Keep a copy of a release's file where the servers give it to new machines."""

    file: Path
    sha256: str

    def __str__(self) -> str:
        return f"keep {self.file.name}, for new machines that ask for it"

    def apply(self, host: Host) -> None:
        location = str(self.file)
        kept_file = paths.release(self.sha256)
        host.web.fetch(location, kept_file, self.sha256, lambda: None)
