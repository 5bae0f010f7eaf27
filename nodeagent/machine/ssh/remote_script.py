"""Turns a function into a script for another machine; see remote_programs.py for the rules."""

from __future__ import annotations

import importlib
import inspect
import json
import re
from collections.abc import Callable, Iterator

_OWN_IMPORT = re.compile(r"^from nodeagent\S* import (\([^)]*\)|.*)\n", re.MULTILINE)
_IMPORTED = re.compile(r"^from (nodeagent\S*) import (\([^)]*\)|.*)", re.MULTILINE)
# Imports the modules in SOURCES. Each counts as a package, so that it can be a parent.
_IMPORTER = """
import importlib.machinery, json, sys
class Importer:
    def find_spec(name, path, target=None):
        if name.partition(".")[0] == "nodeagent":
            return importlib.machinery.ModuleSpec(name, Importer, is_package=True)
    def create_module(spec):
        return None
    def exec_module(module):
        exec(SOURCES.get(module.__name__, ""), vars(module))
sys.meta_path.insert(0, Importer)
"""


def script_with_imports(program: Callable[..., object], *arguments: object) -> str:
    """Like `script_for`, for a function that imports other modules of nodeagent.

    The script contains those modules. They may need only the standard library, and the machine has
    to have a Python that nodeagent supports.
    """
    sources: dict[str, str] = {}
    pending = [program.__module__]
    while pending:
        name = pending.pop()
        if name not in sources:
            sources[name] = inspect.getsource(importlib.import_module(name))
            pending += _imported_modules(sources[name])
    call = f"{program.__name__}(*json.loads({json.dumps(arguments)!r}))"
    return (
        f"SOURCES = {sources!a}\n{_IMPORTER}\n"
        f"from {program.__module__} import {program.__name__}\nprint(json.dumps({call}))\n"
    )


def _imported_modules(source: str) -> Iterator[str]:
    """Yield the modules of nodeagent that a module imports at its top level."""
    for parent, names in _IMPORTED.findall(source):
        if hasattr(importlib.import_module(parent), "__path__"):  # a package
            yield from (f"{parent}.{name}" for name in re.findall(r"\w+", names))
        else:
            yield parent


script_for = script_with_imports
