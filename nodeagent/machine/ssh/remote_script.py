"""Turns a function into a script for another machine; see remote_programs.py for the rules."""

from __future__ import annotations

import inspect
import json
import re
import sys
from collections.abc import Callable

from nodeagent.core import paths
from nodeagent.machine.ssh import remote_programs

_OWN_IMPORT = re.compile(r"^from nodeagent\S* import (\([^)]*\)|.*)\n", re.MULTILINE)


def script_for(program: Callable[..., object], *arguments: object) -> str:
    """Return a script that prints the function's result as JSON, and needs nothing but Python.

    The arguments are part of the script, so that they appear in no command line and in no file.
    """
    modules = dict.fromkeys((remote_programs, sys.modules[program.__module__]))
    source = _OWN_IMPORT.sub("", "\n".join(map(inspect.getsource, modules)))
    names = sorted(set(re.findall(r"\bpaths\.([A-Z_]+)", source)))
    paths_class = "class paths:\n"
    for name in names:
        paths_class += f"    {name} = {str(getattr(paths, name))!r}\n"
    call = f"{program.__name__}(*json.loads({json.dumps(arguments)!r}))"
    return f"{paths_class}{source}\nprint(json.dumps({call}))\n"
