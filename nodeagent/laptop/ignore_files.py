"""Keeps files with keys, passwords or data out of git, and out of Docker's build contexts.

A command calls `keep_out` before it writes such a file, so that a kill leaves nothing exposed.

A file's project is the working directory, or else its repository. It gets ignore files even before
it has a repository or a Dockerfile. Outside a project, none are created.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from glob import escape, iglob
from pathlib import Path

from nodeagent.core.advice import Say, advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError
from nodeagent.laptop.ignore_patterns import (
    DOCKERIGNORE,
    GITIGNORE,
    Private,
    Wildcard,
    added_patterns,
    append,
    docker_pattern,
    git_pattern,
)
from nodeagent.machine import git
from nodeagent.machine.linux.files import TEMPORARY_FILES
from nodeagent.machine.protocols import Files

_DOCKERFILE = re.compile(r"(?i).*(docker|container)file.*")
_STACK_FILE = re.compile(r"(.*[._-])?(compose|stack)([._-].*)?\.ya?ml")
_ENV_FILE = re.compile(r"\.env([._-].+)?|.+\.env")
_OTHER_IGNORE_FILE = re.compile(r".+\.dockerignore|.*\.containerignore")
_TEMPORARY_DIRECTORIES = ("/tmp", "/var/tmp")

_reported_as_tracked: set[Path] = set()  # a command may ignore the same files several times


def keep_out(files: Files, subject: str, paths: Sequence[Private], say: Say) -> None:
    """Ignore paths that are about to be written, and the secrets of the project around them.

    `subject` names the paths for the user. Raises HostError, and then nothing may be written.
    """
    changed = keep_out_of_git(files, paths) + keep_out_of_images(files, paths)
    projects = [each for path in paths for each in _projects(files, _real(path))]
    _finish(files, subject, paths, changed, projects, say)


def keep_directory_out(
    files: Files, subject: str, directory: Path, globs: Sequence[str], say: Say
) -> None:
    """As `keep_out`, for a directory of ours. Git ignores only the globs, and Docker all of it."""
    directory = Path(os.path.realpath(directory))
    paths = [Wildcard(directory, glob) for glob in globs]
    changed = keep_out_of_git(files, paths, directory)
    if not _names(files, directory, _DOCKERFILE):  # otherwise it is also the application's
        changed += keep_out_of_images(files, [directory], directory.parent)
    cwd = Path.cwd()
    if directory == cwd or _has_application(files, directory):
        changed += keep_out_of_images(files, paths)
        projects = _projects(files, paths[0])
    else:  # it is not a project, even if it is a repository of its own
        projects = _projects(files, directory)
    if (directory.parent == cwd and not _is_read_only(cwd)) or _has_application(files, cwd):
        projects.append(cwd)
    _finish(files, subject, paths, changed, projects, say)


def keep_stack_out(files: Files, secret_files: Sequence[Path], base: Path, say: Say) -> None:
    """Ignore the files with the secrets of the stack in `base`; call this before any build.

    Raises HostError.
    """
    changed = keep_out_of_git(files, secret_files, base)
    changed += keep_out_of_images(files, secret_files, base)
    report("the files with the stack's secrets", changed, say)
    _warn_if_tracked(files, secret_files, say)


def keep_out_of_builds(
    files: Files,
    paths: Sequence[Private],
    base: Path,
    contexts: Iterable[tuple[Path, Path | None]],
    say: Say,
) -> None:
    """Ignore these paths, and what earlier commands have ignored, in the contexts of a build.

    Each context comes with its Dockerfile, whose own ignore file replaces the context's. `base` is
    the stack's directory. Raises HostError, and then nothing may be built.
    """
    changed = []
    for written, dockerfile in dict.fromkeys(contexts):
        context = Path(os.path.realpath(written))
        earlier = _ignored_earlier(files, [context, base, Path.cwd()])
        private = dict.fromkeys(map(_real, [*paths, *earlier]))
        inside = [path for path in private if path.parent.is_relative_to(context)]
        patterns = [docker_pattern(path, context) for path in inside]
        ignore_files = [context / DOCKERIGNORE]
        if dockerfile:  # Docker also finds `dockerfile`
            names = [f"{name}{DOCKERIGNORE}" for name in (dockerfile.name, dockerfile.name.lower())]
            ignore_files += filter(files.exists, map(dockerfile.with_name, names))
        for file in ignore_files if files.exists(context) else ():
            changed += append(files, file, patterns)
    report("the files with keys or secrets", changed, say)


def private_in(files: Files, directory: Path, globs: Sequence[str]) -> list[Private]:
    """Return what no image may contain of a directory of ours: all, unless it is also a project."""
    keys = [Wildcard(directory, glob) for glob in globs]
    return [*keys] if _has_application(files, directory) else [directory, *keys]


def with_temporary(path: Path) -> list[Private]:
    """Return a file, and the temporary file that remains if a command is killed as it writes."""
    return [path, Wildcard(_real(path).parent, TEMPORARY_FILES)]


def keep_out_of_git(files: Files, paths: Sequence[Private], base: Path | None = None) -> list[Path]:
    """Return the changed files. `base` counts as the project of the paths below it."""
    patterns: dict[Path, list[str]] = {}
    for path in map(_real, paths):
        if directory := _gitignore_directory(files, path, base):
            patterns.setdefault(directory / GITIGNORE, []).append(git_pattern(path, directory))
    return [file for file in patterns if append(files, file, patterns[file])]


def keep_out_of_images(
    files: Files, paths: Sequence[Private], base: Path | None = None
) -> list[Path]:
    """Return the changed files. `base` counts as a build context of the paths below it."""
    contexts: dict[Path, list[Private]] = {}
    for path in map(_real, paths):
        for context in _contexts(files, path, base):
            contexts.setdefault(context, []).append(path)
    return [
        file
        for context, inside in contexts.items()
        for file in _dockerignore_files(files, context)
        if append(files, file, [docker_pattern(path, context) for path in inside])
    ]


def report(subject: str, changed: Iterable[Path], say: Say) -> None:
    """Tell the user which ignore files have changed, if any."""
    if names := list(dict.fromkeys(map(os.path.relpath, changed))):
        say(one_line(f"Added {subject} to {_join(names)}."))


def _join(names: Sequence[str]) -> str:
    return " and ".join(filter(None, [", ".join(names[:-1]), *names[-1:]]))


def _finish(
    files: Files,
    subject: str,
    paths: Sequence[Private],
    changed: Sequence[Path],
    projects: Iterable[Path],
    say: Say,
) -> None:
    """Ignore the projects' own secrets too, since an image is built before the first `deploy`."""
    subjects, all_changed, secret_files = [subject] if changed else [], list(changed), []
    for project in dict.fromkeys(projects):
        found = _secret_files(files, project)
        secret_files += found
        own = list(dict.fromkeys([project / ".env", *found]))  # .env may be written later
        added = keep_out_of_git(files, own, project) + keep_out_of_images(files, own, project)
        if added:
            subjects += map(os.path.relpath, own)
            all_changed += added
    report(_join(list(dict.fromkeys(subjects))), all_changed, say)
    _warn_if_tracked(files, [*paths, *secret_files], say)


def _secret_files(files: Files, project: Path) -> list[Path]:
    from nodeagent.laptop.deploy.read.files import find_secret_files

    env_files = _names(files, project, _ENV_FILE)
    stack_files = _names(files, project, _STACK_FILE)
    return find_secret_files(
        [project / name for name in env_files], [project / name for name in stack_files]
    )


def _ignored_earlier(files: Files, directories: Iterable[Path]) -> Iterator[Private]:
    """Yield the keys, user-data and backups that we have added to a `.dockerignore` around here."""
    real = [Path(os.path.realpath(each)) for each in directories]
    around = [each for it in real for each in _directories_above(files, it / DOCKERIGNORE, it)]
    for directory in dict.fromkeys([*real, *around]):
        for pattern in added_patterns(files.read(directory / DOCKERIGNORE) or ""):
            parent, _, name = pattern.lstrip("/").rpartition("/")
            found: list[Private] = [*_matching(directory, pattern.lstrip("/"))]
            if "*" in name:
                found = [Wildcard(each, name) for each in _matching(directory, parent)]
            yield from (path for path in found if _is_ours(files, path))


def _matching(directory: Path, pattern: str) -> list[Path]:
    """Return the existing paths for a line in which `?` stands for a special character."""
    return list(map(Path, iglob(os.path.join(escape(str(directory)), pattern))))


def _is_ours(files: Files, path: Private) -> bool:
    """Tell our lines from the user's, such as `dist`, which another Dockerfile may need.

    We have added ours to a `.gitignore` too, or else it is a cluster directory with its own.
    """
    for directory in _upwards(path.parent):
        text = (
            files.read(directory / GITIGNORE) if os.access(directory / GITIGNORE, os.R_OK) else ""
        )
        if git_pattern(path, directory) in added_patterns(text or ""):
            return True
    return isinstance(path, Path) and os.path.isfile(path / "secrets.json")


def _warn_if_tracked(files: Files, paths: Sequence[Private], say: Say) -> None:
    globs: dict[Path, list[str]] = {}
    for path in map(_real, paths):
        if repository := _repository(files, path.parent):
            glob = git_pattern(path, repository).lstrip("/")
            globs.setdefault(repository, []).extend([glob, f"{glob}/**"])
    for repository in globs:
        tracked = git.tracked_although_ignored(repository, globs[repository])
        if _reported_as_tracked.issuperset(tracked):
            continue
        _reported_as_tracked.update(tracked)
        directory = Path.cwd() if _repository(files, Path.cwd()) == repository else repository
        options = [] if directory == Path.cwd() else ["-C", os.path.relpath(repository)]
        names = [os.path.relpath(file, directory) for file in tracked]
        if re.search(r"[*?[\\:]", "".join(names)):
            options.append("--literal-pathspecs")
        warning = one_line(
            f"Warning: git already tracks {_join(names)}, so .gitignore has no "
            "effect, and any secret that was committed stays in the history. To stop tracking:"
        )
        untrack = shell_command("git", *options, "rm", "--cached", "--force", "--", *names)
        say(advise(warning, untrack))


# -- Which ignore files apply to a path


def _real(path: Private) -> Private:
    """Neither git nor Docker follows a link, so only the place of the content matters."""
    if isinstance(path, Wildcard):
        return path._replace(parent=Path(os.path.realpath(path.parent)))
    return Path(os.path.realpath(path))


def _upwards(directory: Path) -> list[Path]:
    return [directory, *directory.parents]


def _repository(files: Files, directory: Path) -> Path | None:
    return next((each for each in _upwards(directory) if files.exists(each / ".git")), None)


def _is_general(directory: Path) -> bool:
    """Whether a directory is used for everything, so that working in it implies no project."""
    general = [os.path.expanduser("~"), os.environ.get("TMPDIR", "/"), *_TEMPORARY_DIRECTORIES]
    return any(Path(os.path.realpath(each)).is_relative_to(directory) for each in general)


def _names(files: Files, directory: Path, pattern: re.Pattern[str]) -> list[str]:
    with contextlib.suppress(HostError):  # a directory above the user's may be closed to them
        return list(filter(pattern.fullmatch, files.names(directory)))
    return []


def _has_application(files: Files, directory: Path) -> bool:
    return any(_names(files, directory, pattern) for pattern in (_DOCKERFILE, _STACK_FILE))


def _is_read_only(directory: Path) -> bool:
    return os.path.isdir(directory) and not os.access(directory, os.W_OK)


def _directories_above(files: Files, path: Private, base: Path | None) -> list[Path]:
    """Return those up to the repository's root, or further up to the working directory or `base`.

    Without a repository, they end below the home directory. Other users' are left out.
    """
    above = _upwards(path.parent)
    ends = {Path.cwd(), _real(base) if base else None, _repository(files, path.parent)}
    if _repository(files, path.parent) is None:
        ends |= {each for each in above if not _is_general(each)}
    count = max((index + 1 for index, each in enumerate(above) if each in ends), default=0)
    return [each for each in above[:count] if not _is_read_only(each)]


def _projects(files: Files, path: Private, base: Path | None = None) -> list[Path]:
    """Return the directories above a path that may be committed or built, the nearest first."""
    repository = _repository(files, path.parent)
    above = _directories_above(files, path, base)
    certain: set[Private | None] = {_real(base) if base else None}
    if not _is_general(Path.cwd()) and _repository(files, Path.cwd()) == repository:
        certain.add(Path.cwd())
    # A repository in the home directory is usually for dotfiles, and is not built.
    if repository and (certain.isdisjoint(above) or not _is_general(repository)):
        certain.add(repository)
    return [each for each in above if each in certain or _has_application(files, each)]


def _gitignore_directory(files: Files, path: Private, base: Path | None) -> Path | None:
    """Choose the nearest `.gitignore`, because its lines take precedence over those above it."""
    projects = _projects(files, path, base)
    for directory in _directories_above(files, path, base):
        if directory in projects:
            return directory
        if files.exists(directory / GITIGNORE) and not _is_general(directory):
            return directory
    return None


def _contexts(files: Files, path: Private, base: Path | None) -> Iterator[Path]:
    projects = _projects(files, path, base)
    for directory in _directories_above(files, path, base):
        if directory in projects or files.exists(directory / DOCKERIGNORE):
            yield directory


def _dockerignore_files(files: Files, context: Path) -> Collection[Path]:
    """Return a context's own file, and those that replace it, as `docker/a.dockerignore` does.

    Such a file is beside its Dockerfile, which can be anywhere. Podman has `.containerignore`.
    """
    names = _names(files, context, _OTHER_IGNORE_FILE)
    found = [context / name for name in (DOCKERIGNORE, *names)]
    if _repository(files, context):
        below = git.find_files(context, [f"**/?*{DOCKERIGNORE}"])
        found += [file for file in below if files.exists(file)]
    return dict.fromkeys(found)
