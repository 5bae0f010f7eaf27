"""Writes nodeagent/data/wheels.lock: the newest versions that setup.cfg allows, with their hashes.

pip evaluates environment markers for the computer that it runs on, whatever `--platform` and
`--python-version` say. So it runs with `--no-deps`, and the wheels' requirements are followed here.
"""

from __future__ import annotations

import email
import hashlib
import re
import tempfile
import zipfile
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name, parse_wheel_filename

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.release import builder
from nodeagent.machine.release.release_file import PROCESSORS, PYTHONS

HEADER = """\
# What the nodes' program includes: the processor, the Python, the package, and its file's SHA-256.
# `make lock` writes this.
"""
# Packages without a wheel on PyPI. They have no compiled modules, so each build makes their wheels.
SOURCE_ONLY = ("sdnotify",)


@frozen_dataclass
class DownloadedWheel:
    """A wheel, and what its name and its metadata say."""

    file: Path
    name: str
    version: str
    requires: tuple[str, ...]
    is_for_all_pythons: bool


def lock_lines(requires: Iterable[str], processor: str, scratch: Path) -> Iterator[str]:
    """Choose versions for the lowest Python, and add their compiled wheels for the others."""
    wanted = [
        requirement
        for requirement in requirements_on_nodes(requires, processor)
        if requirement.name not in builder.BUILD_TOOLS
    ]
    for wheel in sorted(_resolve(wanted, processor, scratch), key=lambda each: each.name):
        pin = f"{wheel.name}=={wheel.version}"
        files = {PYTHONS[0]: [wheel.file]}
        if wheel.name in SOURCE_ONLY:
            command = ["download", f"--no-binary={wheel.name}", "--use-pep517", "--dest"]
            files = {builder.SOURCE: builder.run_pip(command, [pin], scratch)}
        elif not wheel.is_for_all_pythons:
            files |= {
                each: builder.download([pin], each, processor, scratch) for each in PYTHONS[1:]
            }
        for python, [file] in files.items():
            yield f"{processor} {python} {pin} {hashlib.sha256(file.read_bytes()).hexdigest()}\n"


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


def _resolve(wanted: Sequence[Requirement], processor: str, scratch: Path) -> list[DownloadedWheel]:
    """Download wheels for the lowest Python until all requirements, and theirs, are met."""
    requirements = set(wanted)
    chosen: dict[str, DownloadedWheel] = {}
    while True:
        unmet = {each.name for each in requirements if not _is_met(each, chosen.get(each.name))}
        texts = {f"{each.name}{each.specifier}" for each in requirements if each.name in unmet}
        from_source = {text for text in texts if Requirement(text).name in SOURCE_ONLY}
        files = builder.download(sorted(texts - from_source), PYTHONS[0], processor, scratch)
        files += builder.build_from_source(sorted(from_source), scratch)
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


def main() -> None:
    requires = builder.read_package(builder.RUNNING_PACKAGE).requires
    with tempfile.TemporaryDirectory() as scratch:
        lines = [line for each in PROCESSORS for line in lock_lines(requires, each, Path(scratch))]
    (builder.RUNNING_PACKAGE / builder.LOCK).write_text(HEADER + "".join(lines), "utf-8")


if __name__ == "__main__":
    main()
