"""Builds the self-contained file of a release from an installed package, or from a checkout.

`make dist` uses it to build a release's files, and the user's computer uses it to build the file
for its machines. A file runs on every supported Python: it contains the dependencies' wheels for
all of them, unpacked in one directory, where compiled modules have the interpreter's version in
their names.

The bytes depend on the package's files, the wheels, and the versions of shiv and zlib. They do not
depend on the time, the umask or the way in which the package was installed.
"""

from __future__ import annotations

import ast
import configparser
import contextlib
import fcntl
import hashlib
import importlib.metadata
import importlib.util
import logging
import os
import re
import shutil
import stat
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from nodeagent.core.errors import HostError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.linux.files import LocalFiles, replacing
from nodeagent.machine.release import check_before_start, release_file

log = logging.getLogger(__name__)

RUNNING_PACKAGE = Path(__file__).parents[2]
# In the cache: a directory for each set of wheels, and one for each package's built files.
WHEELS, PROGRAMS, SCRATCH = "wheels", "programs", "scratch"
# Files of the dependencies that nodeagent never imports.
UNUSED = re.compile(
    r"(^|/)(tests?|__pycache__|bin)/|\.(pyi|pyx|pxd|c|h)$|/RECORD$"
    r"|/WHEEL$|^_?cffi/(?!.*\.(py|so)$)|/sboms/"
    # requests guesses encodings with it, which no caller here needs. It takes 2.6 MB of memory.
    r"|^charset_normalizer/"
)
# What the agent imports. The docstrings of these packages would take over 1 MB of its memory.
WITHOUT_DOCSTRINGS = re.compile(r"(nodeagent(?!/data/)|consul|dns|docker|psutil|requests|urllib3)/")


LOCK = "data/wheels.lock"  # in the package
SOURCE = "source"  # in the lock, in place of a Python: the package has no wheel
# The oldest glibc of a distribution that ships Python 3.10 is 2.35, in Ubuntu 22.04.
MANYLINUX = (*(f"_2_{minor}" for minor in range(34, 4, -1)), "2014", "2010", "1")

#: Dependencies of the wheel that only a build needs. A release's file does not include them.
BUILD_TOOLS = ("pip", "shiv")
SOURCE_DATE_EPOCH = "1700000000"  # a date that every zip can hold, and the same in every build
TIMEOUT_S = 900
WITHOUT_A_BUILD = "or pass a release file with --program FILE"


# -- The package


@frozen_dataclass
class PackageContents:
    """The files and requirements of the package `nodeagent`, as in its wheel."""

    files: Mapping[str, bytes]  # by their paths in the package
    requires: tuple[str, ...]

    def digest(self, *more: str) -> str:
        """Return a SHA-256 of the files' names and contents, and of `more`."""
        lines = [f"{hashlib.sha256(data).hexdigest()} {name}" for name, data in self.files.items()]
        text = "\n".join([*sorted(lines), *more])
        return hashlib.sha256(text.encode("utf-8", "surrogateescape")).hexdigest()

    def file_name(self, processor: str) -> str:
        identity = release_file.parse_identity(self.files["__init__.py"].decode("utf-8"))
        assert identity is not None, "the package has a version"
        return f"nodeagent-{identity.version}-{processor}.pyz"


def read_package(directory: Path) -> PackageContents:
    """Read the package in this directory; raises HostError.

    In a checkout, setup.cfg lists the package's files and requirements. The metadata of an
    editable installation may be out of date.
    """
    hint = f"install nodeagent again, {WITHOUT_A_BUILD}"
    try:
        setup = configparser.ConfigParser(interpolation=None)
        setup.read(directory.parent / "setup.cfg", "utf-8")
        if setup.get("metadata", "name", fallback="") == "nodeagent":
            patterns = ["**/*.py", *setup["options.package_data"]["nodeagent"].split()]
            requires = setup["options"]["install_requires"].strip().splitlines()
        else:
            patterns = ["**/*"]
            requires = _installed_requirements(directory.parent)
        files = {}
        for pattern in patterns:
            for file in filter(_is_package_file, directory.glob(pattern)):
                files[file.relative_to(directory).as_posix()] = file.read_bytes()
    except (OSError, configparser.Error) as error:
        raise HostError("read", directory, error, hint) from error
    if not requires:
        raise HostError("read", directory, "there is no metadata with its requirements", hint)
    return PackageContents(files, tuple(requires))


def _installed_requirements(site: Path) -> list[str]:
    for distribution in importlib.metadata.distributions(name="nodeagent", path=[str(site)]):
        return distribution.requires or []
    return []


def _is_package_file(file: Path) -> bool:
    return file.is_file() and file.parent.name != "__pycache__" and not file.name.startswith(".")


# -- Building the file


def user_cache() -> Path:
    """Return nodeagent's directory in the user's cache, by the XDG Base Directory Specification."""
    base = Path(os.environ.get("XDG_CACHE_HOME", ""))
    if not base.is_absolute():
        base = Path(os.path.expanduser("~/.cache"))
    if not base.is_absolute():
        raise UsageError(f"this user has no home directory: set XDG_CACHE_HOME, {WITHOUT_A_BUILD}")
    return base / "nodeagent"


def cached_file(
    package: PackageContents, processor: str, cache: Path, before_build: Callable[[], None]
) -> Path:
    """Return the package's cached file, and build it if it is missing; raises like `build`."""
    _check_processor(processor)
    file = cache / PROGRAMS / package.digest()[:16] / package.file_name(processor)
    if not release_file.is_release(file):
        before_build()
        with _locked_scratch(cache) as scratch:
            if not release_file.is_release(file):  # another run may have built it meanwhile
                _build(package, processor, file, cache, scratch)
    return file


def build(package: PackageContents, processor: str, file: Path, cache: Path) -> None:
    """Write the self-contained file for an architecture, atomically. Wheels stay in `cache`.

    Raises UsageError for an unsupported architecture, and HostError if a tool is missing or
    fails, or if the cache cannot be used.
    """
    _check_processor(processor)
    with _locked_scratch(cache) as scratch:
        _build(package, processor, file, cache, scratch)


def _check_processor(processor: str) -> None:
    if processor not in release_file.PROCESSORS:
        supported = " and ".join(release_file.PROCESSORS)
        raise UsageError(
            f"nodeagent builds its program for {supported}, not for {processor}: "
            "pass a file for that architecture with --program FILE, or use user-data with "
            "agent.package"
        )


@contextlib.contextmanager
def _locked_scratch(cache: Path) -> Iterator[Path]:
    """Wait for other builds, and yield an empty directory. Raises OSError as HostError."""
    try:
        cache.mkdir(mode=0o700, parents=True, exist_ok=True)
        with (cache / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            shutil.rmtree(cache / SCRATCH, ignore_errors=True)  # of a run that was killed
            (cache / SCRATCH).mkdir(exist_ok=True)
            # A new name each time, because the pip of a run that was killed may still write.
            with tempfile.TemporaryDirectory(dir=cache / SCRATCH) as scratch:
                yield Path(scratch)
    except OSError as error:
        hint = f"set XDG_CACHE_HOME to another directory, {WITHOUT_A_BUILD}"
        raise HostError("build the program in", cache, error.strerror or error, hint) from error


def _build(
    package: PackageContents, processor: str, file: Path, cache: Path, scratch: Path
) -> None:
    _check_installed()
    site = scratch / "site-packages"
    wheel_cache = cache / WHEELS
    try:
        lock = package.files[LOCK].decode("utf-8")
        for wheel in _cached_wheels(lock, processor, wheel_cache, scratch):
            _unpack(wheel, site)
    except release_file.ZIP_ERRORS as error:  # which include those for invalid metadata
        hint = f"remove {wheel_cache} and try again, {WITHOUT_A_BUILD}"
        raise HostError("read", "a dependency's wheel", error, hint) from error
    _write_package(package, site)
    for module in site.rglob("*.py"):
        if WITHOUT_DOCSTRINGS.match(module.relative_to(site).as_posix()):
            module.write_bytes(without_docstrings(module.read_bytes()))
    pack(site, file, processor)


def _unpack(wheel: Path, site: Path) -> None:
    """Add a wheel's files; if two files have the same name, the first is kept."""
    with zipfile.ZipFile(wheel) as archive:
        for name in archive.namelist():
            if not UNUSED.search(name) and not name.endswith("/") and not (site / name).exists():
                archive.extract(name, site)


def _write_package(package: PackageContents, site: Path) -> None:
    """Add the package, with a `__build__` from its files and the dependencies' versions."""
    dependencies = sorted(path.name for path in site.glob("*.dist-info"))
    build_line = f'__build__ = "{package.digest(*dependencies)[:8]}"'
    for name, data in package.files.items():
        if name == "__init__.py":
            data = data.replace(b'__build__ = ""', build_line.encode())
        file = site / "nodeagent" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(data)


def without_docstrings(source: bytes) -> bytes:
    """Empty the docstrings of a module's classes and functions. Every line keeps its number.

    The module's own docstring stays, because it may be a copyright notice. `python -OO` is no
    alternative: distributions have no such bytecode for the standard library.
    """
    lines = source.splitlines(keepends=True)
    statements = list(ast.parse(source).body)
    for node in statements:
        statements += getattr(node, "body", ())
        if isinstance(node, (ast.ClassDef, ast.FunctionDef)) and ast.get_docstring(node):
            text = node.body[0]
            first, last = text.lineno - 1, (text.end_lineno or text.lineno) - 1
            before, after = lines[first][: text.col_offset], lines[last][text.end_col_offset :]
            emptied = before + b'"""' + b"\\\n" * (last - first) + b'"""' + after
            lines[first : last + 1] = emptied.splitlines(keepends=True)
    return b"".join(lines)


def pack(site: Path, file: Path, processor: str) -> None:
    """Pack `site` into one file, which prints the reason on a machine where it cannot run.

    shiv's archive is written beside `site`, and then compressed with our own `__main__.py`.
    """
    uncompressed = site.with_name("shiv.zip")
    options = [f"--site-packages={site}", f"--output-file={uncompressed}"]
    options += ["--entry-point=nodeagent.cli:main", "--uncompressed", "--reproducible"]
    hint = f"try again, {WITHOUT_A_BUILD}"
    _run_tool("shiv", options, site.parent, target=file.name, hint=hint)
    main = f"{Path(check_before_start.__file__).read_text('utf-8')}\n\nmain({processor!r})\n"
    with replacing(file) as (temporary, _), temporary.open("wb") as output:
        output.write(b"#!/usr/bin/env python3\n")
        with zipfile.ZipFile(uncompressed) as old, zipfile.ZipFile(output, "w") as new:
            for name in sorted(old.namelist()):
                entry = zipfile.ZipInfo(name, old.getinfo(name).date_time)
                entry.external_attr = (stat.S_IFREG | 0o644) << 16
                data = main if name == "__main__.py" else old.read(name)
                new.writestr(entry, data, zipfile.ZIP_DEFLATED)
        output.flush()
        temporary.chmod(0o755)


# -- Downloading wheels
#
# A release's file includes wheels for Linux, for each supported Python. Root runs them on every
# node, so only the wheels in the package's lock file are used, and pip refuses a file with a
# different hash. tools/lock_wheels.py writes the lock file.


def _cached_wheels(lock: str, processor: str, cache: Path, scratch: Path) -> list[Path]:
    """Return the wheels that the lock file's text lists, with those for older Pythons first.

    They are downloaded once. The caller holds the cache's lock. Raises HostError if pip fails.
    """
    by_python: dict[str, list[str]] = {}
    for line in lock.splitlines():
        if line.startswith(f"{processor} "):
            _, python, pin, sha256 = line.split()
            by_python.setdefault(python, []).append(f"{pin} --hash=sha256:{sha256}")
    directory = cache / f"{hashlib.sha256(lock.encode()).hexdigest()[:16]}-{processor}"
    if not directory.exists():
        files = build_from_source(by_python.pop(SOURCE, []), scratch)
        for python, requirements in by_python.items():
            files += download(requirements, python, processor, scratch)
        complete = scratch / "wheels"
        complete.mkdir()
        for file in files:
            file.replace(complete / file.name)
        LocalFiles().copy_tree(complete, directory)
    return sorted(directory.glob("*.whl"))


def download(requirements: Sequence[str], python: str, processor: str, scratch: Path) -> list[Path]:
    command = [
        "download",
        "--only-binary=:all:",
        "--implementation=cp",
        f"--python-version={python}",
        f"--abi=cp{python.replace('.', '')}",  # or a free-threaded Python would take its own
        *(f"--platform=manylinux{each}_{processor}" for each in MANYLINUX),
    ]
    return run_pip([*command, "--dest"], requirements, scratch)


def build_from_source(requirements: Sequence[str], scratch: Path) -> list[Path]:
    # Without --use-pep517, the pip of Debian 12 needs the package `wheel`.
    return run_pip(["wheel", "--use-pep517", "--wheel-dir"], requirements, scratch)


def run_pip(command: Sequence[str], requirements: Sequence[str], scratch: Path) -> list[Path]:
    """Run pip and return the files it creates; `command` ends with the output directory option."""
    if not requirements:
        return []
    directory = tempfile.mkdtemp(dir=scratch)
    # pip accepts hashes only in a requirements file, and then requires one for every package.
    file = Path(f"{directory}.txt")
    file.write_text("\n".join(requirements), "utf-8")
    options = ["--no-deps", "--quiet", "--no-input", "--disable-pip-version-check"]
    _run_tool(
        "pip",
        [*command, directory, *options, f"--requirement={file}"],
        scratch,
        target="the packages that the machines need",
        hint=f"check that pip reaches PyPI or your own index, {WITHOUT_A_BUILD}",
    )
    return sorted(Path(directory).iterdir())


# -- Running pip and shiv


def _check_installed() -> None:
    """Raise HostError if this installation lacks one of BUILD_TOOLS."""
    missing = [name for name in BUILD_TOOLS if importlib.util.find_spec(name) is None]
    if missing:
        cause = f"{sys.executable} has no {', '.join(missing)}"
        hint = f"install nodeagent again with its dependencies, {WITHOUT_A_BUILD}"
        raise HostError("build", "the program for the machines", cause, hint)


def _run_tool(
    tool: str, arguments: Sequence[str], scratch: Path, *, target: str, hint: str
) -> None:
    """Run a tool with this Python and the user's configuration; raises HostError if it fails.

    It runs in `scratch`, because `python -m` would import from the user's current directory.
    """
    operation = f"run {tool} for"
    try:
        result = subprocess.run(
            [sys.executable, "-m", tool, *arguments],
            cwd=scratch,
            env={**os.environ, "SOURCE_DATE_EPOCH": SOURCE_DATE_EPOCH},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise HostError(operation, target, f"no end within {TIMEOUT_S} s", hint) from error
    except OSError as error:
        raise HostError(operation, target, error, hint) from error
    if result.returncode:
        log.debug("%s printed:\n%s", tool, result.stdout)
        cause = _last_error(result.stdout) or f"exit status {result.returncode}"
        raise HostError(operation, target, cause, hint)


def _last_error(output: str) -> str:
    """Return the last line that pip has marked as an error, or else the last line."""
    lines = output.strip().splitlines()
    errors = [line.removeprefix("ERROR: ") for line in lines if line.startswith("ERROR: ")]
    return (errors or lines or [""])[-1]
