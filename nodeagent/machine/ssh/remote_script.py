"""Turns a function of remote_programs.py into a script for `python3 -` on another machine."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable

from nodeagent.core import paths
from nodeagent.machine.ssh import remote_programs


def script_for(program: Callable[[], object]) -> str:
    """Return a script that prints the function's result as JSON, and needs nothing but Python."""
    source = inspect.getsource(remote_programs)
    names = sorted(set(re.findall(r"\bpaths\.([A-Z_]+)", source)))
    paths_class = "class paths:\n"
    for name in names:
        paths_class += f"    {name} = {str(getattr(paths, name))!r}\n"
    source = source.replace("from nodeagent.core import paths\n", paths_class)
    return f"{source}\nprint(json.dumps({program.__name__}()))\n"
