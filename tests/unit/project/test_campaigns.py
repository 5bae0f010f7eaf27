"""An interrupted campaign continues with the tests that have not passed, and forgets no failure."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.campaigns import __main__ as campaigns
from tests.campaigns import draw, progress

#: Each test notes that it has run. In the first run, one fails and one is interrupted.
NOTE = """
import pytest

@pytest.fixture(autouse=True)
def note(request):
    with open("ran", "a") as file:
        print(request.node.name, file=file)
"""
INDEPENDENT = """
import os, pytest
def test_passes(): pass
def test_fails(): assert os.path.exists("second-run")
@pytest.mark.xfail
def test_misses(): assert False
"""
IN_ORDER = """
import os, pytest
pytestmark = pytest.mark.in_order
def test_prepares(): pass
def test_is_interrupted():
    if not os.path.exists("second-run"):
        raise KeyboardInterrupt
"""


@pytest.mark.parametrize("workers", ["0", pytest.param("1", marks=pytest.mark.full)])
def test_an_interrupted_campaign_is_continued(tmp_path: Path, workers: str) -> None:
    for name, text in {"conftest": NOTE, "test_a": INDEPENDENT, "test_b": IN_ORDER}.items():
        (tmp_path / f"{name}.py").write_text(text)
    file = tmp_path / "progress"
    command = [sys.executable, "-m", "pytest", "-p", progress.__name__, f"--progress={file}"]
    command += ["-n", workers, "--dist=loadgroup", "--no-loadscope-reorder"]
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(campaigns.PROJECT)}

    assert subprocess.run(command, cwd=tmp_path, env=environment).returncode == 2
    assert progress.not_run(file) == {"test_b.py::test_is_interrupted"}
    (tmp_path / "ran").unlink()
    (tmp_path / "second-run").touch()
    with file.open("a") as opened:
        opened.write('\n["a line that a kill has cut')
    assert subprocess.run(command, cwd=tmp_path, env=environment).returncode == 0

    ran = (tmp_path / "ran").read_text().split()
    assert ran == ["test_fails", "test_prepares", "test_is_interrupted"]
    assert progress.not_run(file) == set()
    assert progress.summary(progress.read(file)) == "3 passed, 1 known misses, 1 failed (test_a)"


@pytest.mark.parametrize("name", campaigns.NAMES)
def test_each_campaign_has_its_row_and_its_files(name: str) -> None:
    assert "new cell" in campaigns.with_row(campaigns.PAGE.read_text("utf-8"), name, "new cell")
    assert [file for file in campaigns.files_of(name) if not file.exists()] == []


@pytest.mark.parametrize("name", [*draw.CASES, *draw.VARIANTS, *draw.MEASUREMENTS])
def test_the_draw_names_what_exists(name: str) -> None:
    path, _, test = name.partition("[")[0].partition("::")
    there = Path(draw.__file__).parent / path
    assert there.exists()
    assert not test or f"def {test}" in there.read_text("utf-8")
