"""The Compose files in the manual are accepted without a note."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.translate.fixes import override_file
from nodeagent.laptop.deploy.translate.stack import examine, translate
from tests.lab.rig.pages import DOCS
from tests.unit.laptop.deploy.translate.projects import project, write

#: Many examples are only an addition to a file, and the reader has the other files and variables.
_LEFT_OUT = re.compile(
    r"has no image|the secret \w+ is not defined|it depends on db, which is not a service.*"
    r"|\S+ cannot be read: No such file.*|\./Caddyfile does not exist.*"
)
EXAMPLES = [
    pytest.param(code, id=page.name)
    for page in (DOCS.parent / "README.md", *sorted(DOCS.glob("*.md")))
    for code in re.findall(r"```yaml\n(.*?)```", page.read_text("utf-8"), re.DOTALL)
    if re.search("^services:", code, re.MULTILINE)
]


@pytest.mark.parametrize("code", EXAMPLES)
def test_an_example_gets_no_refusal_and_no_note(code):
    texts, variables = [code], {"TAG": "1", "DB_PASSWORD": "word"}
    if code.startswith("# compose.yaml"):  # these show --print-fixes
        texts.append(override_file(project(code, **variables)))
    specs, findings = examine(project(*texts, **variables))
    assert [each for each in findings.problems if not _LEFT_OUT.fullmatch(each.message)] == []
    assert specs.notes == []


def test_the_production_example_gets_no_refusal_and_no_note():
    shutil.copytree(DOCS.parent / "examples/production", ".", dirs_exist_ok=True)
    write("db_password", "word")
    write("admin_password", "word")
    assert translate(read_project([Path("stack.yaml")], {})).notes == []
