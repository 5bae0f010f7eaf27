"""A release's file has no docstrings of classes and functions, and is otherwise the same code."""

import ast
import runpy

from nodeagent.machine.release.builder import without_docstrings

SOURCE = '''"""Copyright."""
class Thing:
    r"""Größe.

    More \\d.
    """  # a comment
    text = """stays"""
    def size(self): "One line."; return 7
if True:
    def only_a_docstring():
        """First
        and second."""
last = Thing().size()
'''.encode()


def test_only_those_docstrings_go_and_each_line_keeps_its_number(tmp_path):
    emptied = without_docstrings(SOURCE)
    (tmp_path / "module.py").write_bytes(emptied)
    names = runpy.run_path(str(tmp_path / "module.py"))
    thing = names["Thing"]
    assert (thing.__doc__, thing.size.__doc__, names["only_a_docstring"].__doc__) == ("", "", "")
    assert (names["__doc__"], thing.text, names["last"]) == ("Copyright.", "stays", 7)
    assert ast.parse(emptied).body[-1].lineno == ast.parse(SOURCE).body[-1].lineno
    assert without_docstrings(emptied) == emptied
