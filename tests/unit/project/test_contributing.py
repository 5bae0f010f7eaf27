"""CONTRIBUTING.md by itself is enough to add a check and a step: its own examples are applied."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.full

PROJECT = Path(__file__).parents[3]
PAGE = (PROJECT / "CONTRIBUTING.md").read_text("utf-8")
# `FILE`, new: a block of code; above or below a line that begins with `THIS`: a block or a line.
EDIT = re.compile(
    r"^`(?P<file>[^`]+)`, (?P<position>new|above|below)(?: `(?P<mark>[^`]+)`)?:"
    r"(?: `(?P<line>[^`]+)`$|\n\n```\w+\n(?P<code>.*?)^```$)",
    re.MULTILINE | re.DOTALL,
)


def section(title: str) -> str:
    return PAGE.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def follow(title: str, tree: Path) -> None:
    """Do what a section says."""
    for edit in EDIT.finditer(section(title)):
        file, code = tree / edit["file"], edit["code"] or f"{edit['line']}\n"
        if edit["position"] == "new":
            assert not file.exists()
            file.write_text(code)
            continue
        lines = file.read_text().splitlines(keepends=True)
        at = [line.strip().startswith(edit["mark"]) for line in lines].index(True)
        lines.insert(at + (edit["position"] == "below"), code)
        file.write_text("".join(lines))


def run(tree: Path, *words: str, **environment: str) -> None:
    command = [sys.executable, "-m", *words]
    done = subprocess.run(
        command, cwd=tree, env={**os.environ, **environment}, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the project in which somebody has followed the page, and linted it."""
    anywhere = shutil.ignore_patterns(".git", ".venv", ".*st_cache", "dist", "__pycache__")

    def left_out(directory: str, names: list[str]) -> set[str]:
        return anywhere(directory, names) | ({"build"} if Path(directory) == PROJECT else set())

    tree = tmp_path_factory.mktemp("copy") / "tree"
    shutil.copytree(PROJECT, tree, symlinks=True, ignore=left_out)
    follow("Add a check", tree)
    follow("Add a step", tree)
    run(tree, "ruff", "check", "--fix")
    run(tree, "ruff", "format")
    run(tree, "mypy", "nodeagent")
    return tree


def test_a_check_is_added_by_the_page_alone(tree: Path) -> None:
    about = "host.mem.size or every_check or ids_are_unique or list_of_checks"
    run(tree, "pytest", "-q", "tests/unit/diagnose/test_diagnose.py", "-k", about)


def test_a_step_is_added_by_the_page_alone(tree: Path) -> None:
    run(tree, "pytest", "-q", "tests/unit/commands/test_cli.py", NODEAGENT_GOLDEN="write")
    files = (
        "tests/unit/agent/steps/test_banner.py",
        "tests/unit/project/test_architecture.py",
    )
    run(tree, "pytest", "-q", *files)
