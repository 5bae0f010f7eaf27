"""A file system that is held in dictionaries, and what comes from elsewhere and ends up in it."""
# ruff: noqa: ARG002 - protocols have parameters that a simulation does not need

from __future__ import annotations

import contextlib
import hashlib
import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from nodeagent.core.errors import HostError
from nodeagent.machine.model import FileStatus, ResolvedPath


def _is_within(path: Path, directory: Path) -> bool:
    """Whether the path is the directory itself or something below it."""
    return f"{path}/".startswith(f"{directory}/".replace("//", "/"))


class FakeFiles:
    """The disk of one machine, and its `/run`, which `forget_run` empties.

    A directory exists while something is in it, or once it was made by itself. Links are followed
    where they are the last part of a path; links to directories are not simulated.
    """

    def __init__(self, texts: Mapping[Path, str] | None = None) -> None:
        self.texts: dict[Path, str] = dict(texts or {})
        self.modes: dict[Path, int] = {}  # 0o644 for files that are not listed
        self.links: dict[Path, Path] = {}
        self.directories: set[Path] = set()  # those made by themselves
        self.held: set[Path] = set()  # lock files that some process holds
        self.free_space_bytes = 1 << 30
        self._indexed_paths: tuple[Path, ...] = ()
        self._index = ""  # of these, each after a null character

    def _follow_links(self, path: Path) -> Path:
        while self.links and path in self.links:
            path = path.parent / self.links[path]
        return path

    def _all_paths(self) -> Iterator[Path]:
        return itertools.chain(self.directories, self.texts, self.links)

    def _is_directory(self, path: Path) -> bool:
        paths = (*self.directories, *self.texts, *self.links)
        if paths != self._indexed_paths:  # tests change the dictionaries themselves
            self._indexed_paths = paths
            self._index = "\0".join(["", *map(str, paths)])
        if f"\0{path}" not in self._index or path in self.texts:
            return False
        return path in self.directories or f"\0{path}/" in self._index

    def _refuse_directory(self, operation: str, path: Path) -> None:
        """Raise HostError if the path is a directory."""
        if self._is_directory(path):
            raise HostError(operation, path, "Is a directory")

    def read(self, path: Path) -> str | None:
        path = self._follow_links(path)
        text = self.texts.get(path)
        if text is None:
            self._refuse_directory("read", path)
        return text

    def write(self, path: Path, text: str, mode: int | None) -> None:
        path = self._follow_links(path)
        self._refuse_directory("write", path)
        self.texts[path] = text
        if mode is None:
            mode = self.modes.get(path, 0o644)
        self.modes[path] = mode

    def remove(self, path: Path) -> None:
        self._refuse_directory("remove", path)
        if path in self.links:
            del self.links[path]
            return
        self.texts.pop(path, None)
        self.modes.pop(path, None)

    def exists(self, path: Path) -> bool:
        path = self._follow_links(path)
        return path in self.texts or self._is_directory(path)

    def is_private(self, path: Path) -> bool:
        path = self._follow_links(path)
        return path in self.texts and not self.modes.get(path, 0o644) & 0o077

    def ignores_modes(self, path: Path) -> bool:
        return False

    def make_private_directory(self, path: Path) -> None:
        if self._follow_links(path) in self.texts:
            raise HostError("make the directory", path, "File exists")
        self.directories.add(path)

    def link(self, path: Path, target: Path) -> None:
        self._refuse_directory("link", path)
        self.remove(path)
        self.links[path] = target

    def copy_tree(self, source: Path, target: Path, *, for_all: bool = False) -> None:
        if not self._is_directory(source):
            raise HostError("copy", source, "No such file or directory")
        if self.exists(target):
            raise HostError("copy", source, "Directory not empty")
        self.directories.add(target)
        for path in [path for path in self.texts if source in path.parents]:
            mode = self.modes.get(path, 0o644)
            if for_all:
                mode |= 0o444
            self.write(target / path.relative_to(source), self.texts[path], mode)

    def move(self, path: Path, target: Path) -> None:
        if not self.exists(path) and path not in self.links:
            return
        if self.exists(target):
            raise HostError("move", path, f"{target} is there already")
        for old in [file for file in self.texts if _is_within(file, path)]:
            new = target / old.relative_to(path)
            self.texts[new] = self.texts.pop(old)
            if old in self.modes:
                self.modes[new] = self.modes.pop(old)
        for old in [link for link in self.links if _is_within(link, path)]:
            self.links[target / old.relative_to(path)] = self.links.pop(old)
        for old in [directory for directory in self.directories if _is_within(directory, path)]:
            self.directories.remove(old)
            self.directories.add(target / old.relative_to(path))

    def remove_tree(self, path: Path) -> None:
        for records in (self.texts, self.modes, self.links):
            for old in [known for known in records if _is_within(known, path)]:
                del records[old]
        self.directories = {kept for kept in self.directories if not _is_within(kept, path)}

    def names(self, directory: Path) -> tuple[str, ...]:
        prefix = f"{directory}/".replace("//", "/")
        inside = [path for path in map(str, self._all_paths()) if path.startswith(prefix)]
        return tuple(sorted({path.removeprefix(prefix).partition("/")[0] for path in inside}))

    def free_bytes(self, path: Path) -> int:
        return self.free_space_bytes

    def status(self, path: Path) -> FileStatus | None:
        return None

    def resolve(self, path: Path) -> ResolvedPath | None:
        return ResolvedPath(str(self._follow_links(path)), self.exists(path))

    def watch_mounts(self, on_change: Callable[[], None], stop: object) -> None:
        pass

    def remove_if_empty(self, path: Path) -> None:
        if not self.names(path):
            self.directories.discard(path)

    def compile(self, directory: Path) -> None:
        pass

    @contextlib.contextmanager
    def try_lock(self, path: Path) -> Iterator[bool]:
        if path in self.held:
            yield False
            return
        self.held.add(path)
        try:
            yield True
        finally:
            self.held.discard(path)

    def is_locked(self, path: Path) -> bool:
        return path in self.held

    def watch_lock(self, path: Path, wake: Callable[[], None]) -> None:
        pass

    def chroot(self, root: Path) -> None:
        if not self._is_directory(root):
            raise HostError("chroot into", root, "No such file or directory")
        inside = [path for path in self.texts if root in path.parents]
        self.texts = {Path("/", path.relative_to(root)): self.texts[path] for path in inside}

    def unpack_program(self, archive: Path, path: Path) -> None:
        if archive not in self.texts:
            raise HostError("unpack", archive, "No such file or directory")
        self.write(path, self.texts[archive], 0o755)

    def forget_run(self) -> None:
        """Remove the files below `/run`, as a power cut does."""
        self.texts = {path: text for path, text in self.texts.items() if path.parts[1] != "run"}


class FakeWeb:
    """Downloads: `contents` has the text behind each URL, and every other URL is a 404."""

    def __init__(self, files: FakeFiles, contents: Mapping[str, str]) -> None:
        self.files = files
        self.contents = contents

    def fetch(self, location: str, path: Path, sha256: str, alive: Callable[[], None]) -> None:
        if location not in self.contents:
            raise HostError("fetch", location, "404 Not Found")
        text = self.contents[location]
        digest = _digest(text)
        if digest != sha256:
            raise HostError("fetch", location, f"its sha256 is {digest}, not {sha256}")
        alive()
        self.files.write(path, text, 0o600)

    def digest(self, location: str) -> str:
        text = self.contents.get(location, self.files.read(Path(location)))
        if text is None:
            raise HostError("fetch", location, "404 Not Found")
        return _digest(text)


class FakeImages:
    """Images as files. Each has another id whenever it is built again under the same name."""

    def __init__(self, files: FakeFiles, registry: set[str]) -> None:
        self.files = files
        self.registry = registry  # names of images that can be pulled
        self.builds: Counter[str] = Counter()  # by the image's name

    def _archive_of(self, image: str) -> str:
        return f"{image} as a file, build {self.builds[image]}"

    def id(self, image: str) -> str:
        if image not in self.registry:
            raise HostError("ask for", image, "404 Not Found")
        return _digest(self._archive_of(image))

    def pull(self, image: str, archive: Path, alive: Callable[[], None]) -> None:
        if image not in self.registry:
            raise HostError("pull", image, "404 Not Found")
        alive()
        self.files.write(archive, self._archive_of(image), 0o600)

    def unpack_program(self, archive: Path, image: str, path: Path) -> str:
        text = self.files.read(archive)
        if text is None:
            raise HostError("unpack", archive, "No such file or directory")
        name, separator, _ = text.partition(" as a file")
        if separator and name != image:
            raise HostError("unpack", archive, f"it holds {name}, not {image}")
        self.files.write(path, text, 0o755)
        return _digest(text)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
