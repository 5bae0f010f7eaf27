"""The page's workflow is one that GitHub would accept. test_page.py runs its steps."""

from __future__ import annotations

import os
from pathlib import Path

from tests.lab.rig import conda
from tests.lab.rig.host import run
from tests.lab.rig.pages import printed


def test_actionlint_and_shellcheck_accept_the_workflow(tmp_path: Path) -> None:
    file = tmp_path / "deploy.yml"
    file.write_text(printed("recipes.md", "# .github/workflows/"))
    actionlint = conda.actionlint()
    path = f"{actionlint.parent}:{os.environ['PATH']}"
    checked = run(actionlint, "-verbose", file, env={"PATH": path}, check=False)
    assert checked.returncode == 0, checked.stdout
    assert 'Rule "shellcheck" was disabled' not in checked.stderr
