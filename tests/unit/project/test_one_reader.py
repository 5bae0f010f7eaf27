"""Only spec/document.py loads YAML, since only there it is kept within limits."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

import nodeagent

PROGRAM = Path(nodeagent.__file__).parent
#: The names in PyYAML with which a text becomes tokens, events, nodes or values.
LOADING = re.compile(r"load|compose|pars|scan|construct", re.IGNORECASE)


def loads_yaml(source: str) -> bool:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute):
            package, _, name = ast.unparse(node).partition(".")
            if package == "yaml" and LOADING.search(name):
                return True
        elif isinstance(node, ast.ImportFrom) and (node.module or "").split(".")[0] == "yaml":
            return True  # under another name, a use could not be recognised
        elif isinstance(node, ast.alias) and node.name.split(".")[0] == "yaml" and node.asname:
            return True
    return False


def test_no_other_module_loads_yaml() -> None:
    loading = [
        file.relative_to(PROGRAM).as_posix()
        for file in PROGRAM.rglob("*.py")
        if "yaml" in (source := file.read_text("utf-8")) and loads_yaml(source)
    ]
    assert loading == ["spec/document.py"], "use document.load or document.compose"


@pytest.mark.parametrize(
    "source",
    [
        "yaml.safe_load(text)",
        "yaml.compose(text, document.Loader)",
        "yaml.CSafeLoader(text).get_single_data()",
        "from yaml import safe_load",
        "import yaml as other",
    ],
)
def test_each_way_to_load_it_is_found(source: str) -> None:
    assert loads_yaml(source)
