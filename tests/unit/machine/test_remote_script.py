"""The scripts that the owner's computer runs on its machines."""

import ast

from nodeagent.machine.ssh import remote_programs
from nodeagent.machine.ssh.remote_script import script_for


def test_a_script_starts_under_python_3_6_and_without_nodeagent() -> None:
    """The machine then says that its Python is too old, instead of failing with a traceback."""
    module = ast.parse(script_for(remote_programs.machine_facts), feature_version=(3, 6))
    for node in ast.walk(module):
        assert getattr(node, "module", None) in (None, "typing", "urllib.parse")
        if isinstance(node, (ast.FunctionDef, ast.arg)):
            annotation = node.returns if isinstance(node, ast.FunctionDef) else node.annotation
            assert isinstance(annotation, (ast.Name, ast.Constant)), "quote it"
