"""`make docs` gives no warning."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab.rig.pages import DOCS

pytestmark = pytest.mark.full


def run(*words: str | Path) -> None:
    done = subprocess.run([sys.executable, "-m", *words], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_site_is_built_without_a_warning(tmp_path: Path) -> None:
    run("pip", "install", "--quiet", "--requirement", DOCS / "requirements.txt")
    run("sphinx", "--quiet", "--fail-on-warning", "--keep-going", "--nitpicky", DOCS, tmp_path)
    assert (tmp_path / "index.html").exists()
