"""`pipx install` compiles nothing on a Mac, and what its libraries make is of use on the nodes.

uv resolves the requirements, because pip evaluates markers for the computer that it runs on.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from nodeagent.machine.release import builder, release_file
from tests.lab.clusters.cluster import PROJECT
from tests.lab.rig import conda
from tests.lab.rig.host import run
from tools import lock_wheels

REQUIREMENTS = builder.read_package(PROJECT / "nodeagent").requires


def resolve(processor: str, python: str) -> list[str]:
    """Return `NAME==VERSION` for all that a Mac installs; fails if one of them has no wheel."""
    resolved = run(
        *(conda.uv(), "pip", "compile", "-", "--quiet", "--no-header", "--no-annotate"),
        *(f"--python={sys.executable}", f"--python-version={python}"),
        f"--python-platform={processor}-apple-darwin",
        "--only-binary=:all:",
        *(f"--no-binary={name}" for name in lock_wheels.SOURCE_ONLY),
        input="\n".join(REQUIREMENTS),
        timeout_s=300,
    )
    return resolved.stdout.split()


@pytest.mark.parametrize("python", release_file.PYTHONS)
@pytest.mark.parametrize("processor", ["x86_64", "aarch64"])
def test_all_requirements_have_wheels(processor: str, python: str) -> None:
    names = {pin.partition("==")[0] for pin in resolve(processor, python)}
    assert {"cryptography", "pynacl", "psutil", "pyyaml", "cffi"} <= names


@pytest.mark.parametrize("processor", release_file.PROCESSORS)
def test_nodes_get_the_newer_cryptography(processor: str) -> None:
    on_nodes = lock_wheels.requirements_on_nodes(REQUIREMENTS, processor)
    assert [str(each) for each in on_nodes if each.name == "cryptography"] == ["cryptography>=50"]


def test_keys_and_certificates_work_with_the_cryptography_of_intel_macs(tmp_path: Path) -> None:
    pins = resolve("x86_64", release_file.PYTHONS[-1])
    [pin] = [pin for pin in pins if pin.startswith("cryptography==")]
    install = ("pip", "install", "--quiet", "--no-deps", f"--target={tmp_path}", pin)
    run(sys.executable, "-m", *install, timeout_s=300)
    env = {**os.environ, "PYTHONPATH": str(tmp_path)}
    version = run(sys.executable, "-c", "import cryptography as c; print(c.__version__)", env=env)
    assert pin == f"cryptography=={version.stdout.strip()}"
    tests = ("pytest", "-q", "-n0", "tests/unit/machine/pki")
    run(sys.executable, "-m", *tests, env=env, cwd=PROJECT, timeout_s=600)
