"""Builds the self-contained file of a release from an installed package, or from a checkout.

`make dist` builds a release's files with it, and a laptop the one for its machines. A file runs on
every supported Python: it has the dependencies' wheels for all of them unpacked in one directory,
where compiled modules have the interpreter's version in their names.

The bytes depend on the package's files, the wheels, and the versions of shiv and zlib. They do not
depend on the time, the umask or the way in which the package was installed.
"""

from __future__ import annotations

import configparser
import contextlib
import fcntl
import hashlib
import importlib.metadata
import os
import re
import shutil
import stat
import tempfile
import zipfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from nodeagent.core.errors import HostError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.linux.files import replacing
from nodeagent.machine.release import check_before_start, inspect_file, pip_and_shiv, wheels
from nodeagent.machine.release.pip_and_shiv import WITHOUT_A_BUILD
from nodeagent.machine.release.supported_pythons_and_processors import PROCESSORS

RUNNING_PACKAGE = Path(__file__).parents[2]
# In the cache: a directory for each set of wheels, and one for each package's built files.
WHEELS, PROGRAMS, SCRATCH = "wheels", "programs", "scratch"
# What no command of nodeagent ever imports of its dependencies.
UNUSED = re.compile(
    r"(^|/)(tests?|__pycache__|bin)/|\.(pyi|pyx|pxd|c|h)$|/RECORD$"
    r"|/WHEEL$|^_?cffi/(?!.*\.(py|so)$)|/sboms/"
    # requests guesses encodings with it, which no caller here needs. It takes 2.6 MB of memory.
    r"|^charset_normalizer/"
)


@frozen_dataclass
class PackageContents:
    """The package `nodeagent`, as its wheel has it."""

    files: Mapping[str, bytes]  # by their paths in the package
    requires: tuple[str, ...]

    def digest(self, *more: str) -> str:
        """Return a SHA-256 of the files' names and contents, and of `more`."""
        lines = [f"{hashlib.sha256(data).hexdigest()} {name}" for name, data in self.files.items()]
        text = "\n".join([*sorted(lines), *more])
        return hashlib.sha256(text.encode("utf-8", "surrogateescape")).hexdigest()

    def file_name(self, processor: str) -> str:
        identity = inspect_file.parse_identity(self.files["__init__.py"].decode("utf-8"))
        assert identity is not None, "the package has a version"
        return f"nodeagent-{identity.version}-{processor}.pyz"


def read_package(directory: Path) -> PackageContents:
    """Read the package in this directory; raises HostError.

    In a checkout, setup.cfg says which files belong to it and what it requires. The metadata of an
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
    """Return the package's file in the cache, built first if it is missing; raises as `build`."""
    _check_processor(processor)
    file = cache / PROGRAMS / package.digest()[:16] / package.file_name(processor)
    if not inspect_file.is_release(file):
        before_build()
        with _locked_scratch(cache) as scratch:
            if not inspect_file.is_release(file):  # another run may have built it meanwhile
                _build(package, processor, file, cache, scratch)
    return file


def build(package: PackageContents, processor: str, file: Path, cache: Path) -> None:
    """Write the self-contained file for this processor, atomically. The wheels stay in `cache`.

    Raises UsageError for a processor that is not supported, and HostError if a tool is missing or
    fails, or if the cache cannot be used.
    """
    _check_processor(processor)
    with _locked_scratch(cache) as scratch:
        _build(package, processor, file, cache, scratch)


def _check_processor(processor: str) -> None:
    if processor not in PROCESSORS:
        raise UsageError(
            f"nodeagent builds its program for {' and '.join(PROCESSORS)}, not for {processor}: "
            "name a file for that processor with --program FILE, or use user-data with "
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
    pip_and_shiv.check_installed()
    site = scratch / "site-packages"
    wheel_cache = cache / WHEELS
    try:
        lock = package.files[wheels.LOCK].decode("utf-8")
        for wheel in wheels.cached_wheels(lock, processor, wheel_cache, scratch):
            _unpack(wheel, site)
    except inspect_file.ZIP_ERRORS as error:  # which include those for invalid metadata
        hint = f"remove {wheel_cache} and try again, {WITHOUT_A_BUILD}"
        raise HostError("read", "a dependency's wheel", error, hint) from error
    _write_package(package, site)
    pack(site, file, processor)


def _unpack(wheel: Path, site: Path) -> None:
    """Add a wheel's files; of two with the same name the first stays."""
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


def pack(site: Path, file: Path, processor: str) -> None:
    """Pack `site` into one file, which explains itself on a machine where it cannot run.

    shiv's archive is written beside `site`, and then compressed with our own `__main__.py`.
    """
    uncompressed = site.with_name("shiv.zip")
    options = [f"--site-packages={site}", f"--output-file={uncompressed}"]
    options += ["--entry-point=nodeagent.cli:main", "--uncompressed", "--reproducible"]
    hint = f"try again, {WITHOUT_A_BUILD}"
    pip_and_shiv.run_tool("shiv", options, site.parent, target=file.name, hint=hint)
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
