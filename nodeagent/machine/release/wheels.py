"""Downloads the wheels that a release's file includes: for Linux, and for each Python of PYTHONS.

pip evaluates environment markers for the computer that it runs on, whatever `--platform` and
`--python-version` say. So it runs with `--no-deps`, and
the wheels' requirements are followed here.

Only builder.py may import this module: a release's file does not include `packaging`.
"""

from __future__ import annotations

import email
import hashlib
import re
import tempfile
import zipfile
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name, parse_wheel_filename

from nodeagent import __version__
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.release import pip_and_shiv
from nodeagent.machine.release.supported_pythons_and_processors import PYTHONS

# The oldest C library with a Python 3.10 of its own is Ubuntu 22.04's 2.35.
MANYLINUX = (*(f"_2_{minor}" for minor in range(34, 4, -1)), "2014", "2010", "1")
# Packages without a wheel on PyPI. They have no compiled modules, so theirs is built here.
SOURCE_ONLY = ("sdnotify",)


@frozen_dataclass
class DownloadedWheel:
    """A wheel, and what its name and its metadata say."""

    file: Path
    name: str
    version: str
    requires: tuple[str, ...]
    is_for_all_pythons: bool


def cached_wheels(
    requires: Iterable[str], processor: str, cache: Path, scratch: Path
) -> list[Path]:
    """Return the wheels for nodeagent's requirements, those for lower Pythons first.

    They are downloaded once for each version of nodeagent, so that its builds have the same ones.
    The caller holds the cache's lock. Raises HostError if pip fails.
    """
    wanted = [
        requirement
        for requirement in requirements_on_nodes(requires, processor)
        if requirement.name not in pip_and_shiv.BUILD_TOOLS
    ]
    recipe = " ".join([__version__, *sorted(map(str, wanted))])
    digest = hashlib.sha256(recipe.encode() + Path(__file__).read_bytes()).hexdigest()
    directory = cache / f"{digest[:16]}-{processor}"
    if not directory.exists():
        complete = scratch / "wheels"
        complete.mkdir()
        for file in _download_all(wanted, processor, scratch):
            file.replace(complete / file.name)
        LocalFiles().copy_tree(complete, directory)
    return sorted(directory.glob("*.whl"))


def requirements_on_nodes(
    requires: Iterable[str], processor: str, extras: Collection[str] = ()
) -> list[Requirement]:
    """Return the requirements that apply on Linux with any of PYTHONS, without their markers."""
    environments = []
    for python in PYTHONS:
        for extra in ("", *extras):
            environments.append({**_marker_environment(python, processor), "extra": extra})
    found = []
    for text in requires:
        requirement = Requirement(text)
        if requirement.marker is None or any(map(requirement.marker.evaluate, environments)):
            requirement.marker = None
            requirement.name = canonicalize_name(requirement.name)
            found.append(requirement)
    return found


def _marker_environment(python: str, processor: str) -> dict[str, str]:
    """Return a node's value for each variable of PEP 508."""
    return {
        "implementation_name": "cpython",
        "implementation_version": f"{python}.0",
        "os_name": "posix",
        "platform_machine": processor,
        "platform_python_implementation": "CPython",
        "platform_release": "0",
        "platform_system": "Linux",
        "platform_version": "",
        "python_full_version": f"{python}.0",
        "python_version": python,
        "sys_platform": "linux",
    }


def _download_all(wanted: Sequence[Requirement], processor: str, scratch: Path) -> list[Path]:
    """Choose versions for the lowest Python, and add their compiled wheels for the others."""
    chosen = _resolve(wanted, processor, scratch)
    files = [wheel.file for wheel in chosen]
    compiled = [f"{each.name}=={each.version}" for each in chosen if not each.is_for_all_pythons]
    for python in PYTHONS[1:]:
        files += _download(compiled, python, processor, scratch)
    return files


def _resolve(wanted: Sequence[Requirement], processor: str, scratch: Path) -> list[DownloadedWheel]:
    """Download wheels for the lowest Python until all requirements, and theirs, are met."""
    requirements = set(wanted)
    chosen: dict[str, DownloadedWheel] = {}
    while True:
        unmet = {each.name for each in requirements if not _is_met(each, chosen.get(each.name))}
        texts = {f"{each.name}{each.specifier}" for each in requirements if each.name in unmet}
        from_source = {text for text in texts if Requirement(text).name in SOURCE_ONLY}
        files = _download(sorted(texts - from_source), PYTHONS[0], processor, scratch)
        files += _build_from_source(sorted(from_source), scratch)
        for wheel in map(_read_wheel, files):
            chosen[wheel.name] = wheel
        required = set()
        for each in requirements:
            required.update(
                requirements_on_nodes(chosen[each.name].requires, processor, each.extras)
            )
        if required <= requirements:
            return list(chosen.values())
        requirements |= required


def _is_met(requirement: Requirement, wheel: DownloadedWheel | None) -> bool:
    return wheel is not None and requirement.specifier.contains(wheel.version, prereleases=True)


def _read_wheel(file: Path) -> DownloadedWheel:
    name, version, _, tags = parse_wheel_filename(file.name)
    requires = []
    with zipfile.ZipFile(file) as archive:
        for member in archive.namelist():
            if re.fullmatch(r"[^/]+\.dist-info/METADATA", member):
                metadata = email.message_from_bytes(archive.read(member))
                requires += metadata.get_all("Requires-Dist", [])
    is_for_all_pythons = any(
        tag.abi == "abi3" or (tag.interpreter, tag.abi) == ("py3", "none") for tag in tags
    )
    return DownloadedWheel(file, name, str(version), tuple(requires), is_for_all_pythons)


def _download(
    requirements: Sequence[str], python: str, processor: str, scratch: Path
) -> list[Path]:
    command = [
        "download",
        "--only-binary=:all:",
        "--implementation=cp",
        f"--python-version={python}",
        f"--abi=cp{python.replace('.', '')}",  # or a free-threaded Python would take its own
        *(f"--platform=manylinux{each}_{processor}" for each in MANYLINUX),
    ]
    return _run_pip([*command, "--dest"], requirements, scratch)


def _build_from_source(requirements: Sequence[str], scratch: Path) -> list[Path]:
    # Without --use-pep517, the pip of Debian 12 needs the package `wheel`.
    return _run_pip(["wheel", "--use-pep517", "--wheel-dir"], requirements, scratch)


def _run_pip(command: Sequence[str], requirements: Sequence[str], scratch: Path) -> list[Path]:
    """Return the wheels that a command makes, whose last option takes their directory."""
    if not requirements:
        return []
    directory = tempfile.mkdtemp(dir=scratch)
    options = ["--no-deps", "--quiet", "--no-input", "--disable-pip-version-check"]
    pip_and_shiv.run_tool(
        "pip",
        [*command, directory, *options, *requirements],
        scratch,
        target="the packages that the machines need",
        hint=f"check that pip reaches PyPI or your own index, {pip_and_shiv.WITHOUT_A_BUILD}",
    )
    return sorted(Path(directory).glob("*.whl"))
