"""A script for a release's own interpreter: imports all that nodeagent may ever import.

It prints the name of each module of nodeagent and of each compiled module that it has loaded. It
needs nothing of tests/, and has to run on every Python that the release is for.
"""

from __future__ import annotations

import ast
import importlib
import pkgutil
import sys
from collections.abc import Iterator
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import nodeagent


def import_statements(node: ast.AST) -> Iterator[ast.stmt]:
    """All below this node, also those in functions; but not those for the type checker."""
    if isinstance(node, ast.Import | ast.ImportFrom):
        yield node
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from import_statements(child)


def missing_attributes(module: ast.Module) -> Iterator[str]:
    """What it uses of the standard library, and this build of Python lacks."""
    nodes = list(ast.walk(module))
    imported = {
        alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names
    }
    standard = imported & sys.stdlib_module_names
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            name = node.value.id
            if name in standard and not hasattr(importlib.import_module(name), node.attr):
                yield f"{name}.{node.attr}"


def main() -> None:
    missing: list[str] = []
    for found in pkgutil.walk_packages(nodeagent.__path__, "nodeagent."):
        if found.name == "nodeagent.__main__":  # to import it is to run the program
            continue
        file = str(importlib.import_module(found.name).__file__)
        module = ast.parse(Path(file).read_bytes())
        exec(compile(ast.Module(list(import_statements(module)), []), file, "exec"), {})
        missing += [f"{found.name} uses {name}" for name in missing_attributes(module)]
        print(found.name)
    if missing:
        sys.exit(f"this Python lacks something: {'; '.join(missing)}")

    # A package may do without its compiled module and not say so, as PyYAML does.
    site = Path(nodeagent.__file__).parents[1]
    for library in site.rglob("*.so"):
        path, _, suffix = str(library.relative_to(site)).partition(".")
        if f".{suffix}" in EXTENSION_SUFFIXES:
            print(importlib.import_module(path.replace("/", ".")).__name__)


if __name__ == "__main__":
    main()
    sys.exit(0)  # the release's file takes a return for a failure: its program never returns
