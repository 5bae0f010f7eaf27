"""The user's computer reaches a machine only as docs/how-it-works.md says: by the typed call."""

import ast
import importlib
import re
import subprocess
import sys

import pytest

from nodeagent.machine.protocols import RemoteShell
from nodeagent.machine.ssh import call_server, interpreter
from tests.unit.project.test_architecture import SOURCES, module_name, nodes_of

#: What else can start something on a machine, and the only files that may use it.
OTHER_WAYS = {
    r"\.(run_call|open_pipe)\(": {"machine/ssh/remote_node.py", "machine/ssh/client.py"},
    r"\.run_script\(": {"laptop/ssh/installer.py", "machine/volumes/remote_restic.py"},
    r"\.interact\(": {"laptop/sessions.py"},
    r'[(\[]"(ssh|scp|sftp)", "-': {"machine/ssh/client.py"},
}


@pytest.mark.parametrize("way", OTHER_WAYS)
def test_no_other_file_takes_another_way(way):
    users = {file for file, text in SOURCES.items() if re.search(way, text)}
    assert users - {"laptop/ssh/shell.py"} == OTHER_WAYS[way]  # it checks, and passes all on


def test_the_shell_has_no_further_way():
    methods = {name for name in vars(RemoteShell) if not re.search("^_|host_key|port", name)}
    assert methods == {"run_call", "open_pipe", "run_script", "interact"}


def called_modules():
    """Return the modules of all functions that are the first argument of a call or a stream."""
    found = set()
    for file, text in SOURCES.items():
        for node in nodes_of(text):
            name = getattr(getattr(node, "func", None), "attr", "").lstrip("_")
            if name in ("call", "stream", "pipe") and node.args:
                first, *rest = ast.unparse(node.args[0]).split(".")
                value = getattr(importlib.import_module(module_name(file)), first, None)
                value = getattr(value, rest[0], None) if rest else value
                found |= {value.__module__} if callable(value) else set()
    return sorted(found)


def test_each_called_module_loads_with_only_what_is_sent():
    modules = called_modules()
    assert len(modules) > 15
    for name in modules:
        sent = {each: sys.modules[each].__file__ for each in interpreter.modules_for(name)}
        program = f"""{SOURCES["machine/ssh/call_server.py"].partition("if __name__")[0]}
_compiled.update((name, compile(open(file).read(), name, "exec")) for name, file in {sent}.items())
sys.meta_path.insert(0, _Importer())
import {name}"""
        subprocess.run([sys.executable, "-ISc", program], check=True)


def test_first_contact_has_the_syntax_of_python_3_6():
    ast.parse(SOURCES["machine/ssh/call_server.py"], feature_version=(3, 6))
    assert "annotations" not in vars(call_server)
