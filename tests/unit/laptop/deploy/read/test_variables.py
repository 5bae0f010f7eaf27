"""The forms of https://docs.docker.com/reference/compose-file/interpolation/ and of `.env`."""

from __future__ import annotations

import pytest

from nodeagent.core.errors import Problem
from nodeagent.laptop.deploy.read.variables import VariableError, expand, read_env_file

VARIABLES = {"A": "a$B", "EMPTY": ""}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("$A-${A}", "a$B-a$B"),
        ("$$A $(date) $1 $", "$A $(date) $1 $"),
        ("${EMPTY:-x}|${EMPTY-x}|${NO-x}", "x||x"),
        ("${EMPTY:+x}|${EMPTY+x}|${NO+$NO}", "|x|"),
        ("${NO:-${NO:-$A}}!", "a$B!"),
        ("${A:-$NO}${EMPTY?}", "a$B"),
        ("${NO:-{{.Task.Slot}}}", "{{.Task.Slot}}"),
    ],
)
def test_a_text_is_expanded_once(text, expected):
    assert expand(text, VARIABLES) == expected


@pytest.mark.parametrize("text", ["$NO", "${EMPTY:?}", "${A", "${}", "${A:-" * 2000 + "}" * 2000])
def test_a_text_that_cannot_be_expanded_is_refused(text):
    with pytest.raises(VariableError):
        expand(text, {"EMPTY": ""})


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("export X = a b # note", "a b"),
        ("X=a#b", "a#b"),
        ("X='$OWN \\n'", "$OWN \\n"),
        ('X="$OWN\\n\\$OWN"', "shell\n$OWN"),
        ("Y=1\nOWN=file\nX=${Y}${OWN}", "1shell"),
        ("X='a\\\\b'", "a\\\\b"),
        ("X: a=b", "a=b"),
        ("X=1\nX:Y=2", "1"),
    ],
)
def test_a_value_in_an_env_file(line, expected, tmp_path):
    (tmp_path / ".env").write_text(line)
    assert read_env_file(tmp_path / ".env", {"OWN": "shell"}, [])["X"] == expected


def test_a_faulty_line_is_named_without_its_value(tmp_path):
    (tmp_path / ".env").write_text("A=1\n\nPW=hunter$two\nB='hunter's'\nC='hunter\n")
    problems: list[Problem] = []
    read_env_file(tmp_path / ".env", {}, problems)
    assert [each.line for each in problems] == [3, 4, 5]
    messages = str([each[2:] for each in problems])
    assert "hunter" not in messages
    assert "two" not in messages
