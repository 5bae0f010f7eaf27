"""Parses JSON, YAML and the text of `terraform output` into dicts with string keys, and lists.

All three refuse a key that is given twice, since the second would hide a machine. They raise
UsageError, and `document.LimitError` for a text that is past a limit.
"""

from __future__ import annotations

import itertools
import re
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import yaml

from nodeagent.core import file_limits
from nodeagent.core.errors import SpecError, UsageError
from nodeagent.laptop.machine_lists.rows_and_cells import refusal
from nodeagent.spec import document
from nodeagent.spec.value_types import format_value


def _to_dict(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    mapping = {}
    for key, value in pairs:
        if key in mapping:
            raise refusal(None, f"{format_value(key)} is given twice: delete one, or rename it")
        mapping[key] = value
    return mapping


def parse_json(text: str) -> Any:
    """Return the value in JSON, or in Terraform's similar notation; raises UsageError."""
    try:
        return document.load_json(text, file_limits.MACHINE_LIST, _to_dict)
    except document.LimitError:
        raise
    except ValueError:
        return parse_terraform(text)


# -- YAML


def parse_yaml(text: str) -> Any:
    """Return the value in a YAML text, with every scalar as a string or None; raises UsageError."""
    try:
        tree = document.compose(text, limit=file_limits.ANY_YAML)
    except SpecError as error:
        problem = error.problems[0]
        fix = problem.hint or "correct it"
        raise refusal(problem.line, f"this {problem.message}; {fix}") from None
    return None if tree is None else _convert(tree)


def _convert(node: yaml.Node) -> Any:
    """Write out aliases and merge keys, and ignore tags such as `!vault`."""
    if isinstance(node, yaml.ScalarNode):
        return None if node.value in ("", "~", "null") else node.value
    if isinstance(node, yaml.SequenceNode):
        return [_convert(item) for item in node.value]
    return _convert_mapping(node)


def _convert_mapping(node: yaml.Node) -> dict[str, Any]:
    merged: dict[str, Any] = {}
    own: dict[str, Any] = {}
    for key_node, value_node in node.value:
        line = key_node.start_mark.line + 1
        if not isinstance(key_node, yaml.ScalarNode):
            raise refusal(line, "nodeagent cannot fill in a template: write the value itself")
        key = _convert(key_node) or ""
        value = _convert(value_node)
        if key in own:
            raise refusal(line, f"{format_value(key)} is given twice: delete one, or rename it")
        if key != "<<":
            own[key] = value
            continue
        for source in reversed(value if isinstance(value, list) else [value]):
            if not isinstance(source, dict):
                raise refusal(line, "`<<` merges only mappings: name one with *ALIAS")
            merged |= source
    return merged | own


# -- Terraform's notation

_TOKEN = re.compile(
    r"""(?P<space>\s+|\#[^\n]*|//[^\n]*|/\*.*?\*/)
    |(?P<hidden><sensitive>|\(sensitive\ value\)|null\b)
    |(?P<heredoc><<-?(?P<end>\w+)\n.*?^[ ]*(?P=end)\b)
    |(?P<string>"[^"\\\n]*(?:\\.[^"\\\n]*)*")
    |(?P<function>to[a-z]+\()
    |(?P<sign>[][{}),=:])
    |(?P<word>[\w.@+-][\w.@/+:-]*)
    |(?P<other>.)""",
    re.VERBOSE | re.DOTALL | re.MULTILINE,
)


class _Token(NamedTuple):
    kind: str  # the name of a group in _TOKEN
    text: str
    line: int


def parse_terraform(text: str) -> Any:
    """Return what `terraform output` has printed as `terraform output -json` would have it.

    That is a value, or for lines of `NAME = VALUE` a dict of {"value": VALUE} by name. Several
    values in a row, as jq prints them, are a list. Raises UsageError.
    """
    parser = _TerraformParser(text)
    if parser.tokens[1].text == "=":
        return {name: {"value": value} for name, value in parser.read_mapping("", 0).items()}
    values = parser.read_list("", 0)
    return values[0] if len(values) == 1 else values


class _TerraformParser:
    def __init__(self, text: str) -> None:
        self._counter = document.ValueCounter()
        self._unread = self._scan(text)
        self.tokens = deque(itertools.islice(self._unread, 2))  # the next two

    def _scan(self, text: str) -> Iterator[_Token]:
        """Yield the tokens, and then the end of the text again and again."""
        line = 1
        for match in _TOKEN.finditer(text):
            token = _Token(match.lastgroup or "other", match[0], line)
            if token.kind == "other":
                raise self._unexpected(token)
            if token.kind != "space":
                yield token
            elif not token.text.isspace():  # a comment
                self._counter.add()
            line += token.text.count("\n")
        yield from itertools.repeat(_Token("end", "", line))

    def _take(self) -> _Token:
        self.tokens.append(next(self._unread))
        return self.tokens.popleft()

    def read_list(self, closing: str, level: int) -> list[Any]:
        values = []
        while not self._skip(closing):
            values.append(self._read_value(level))
            self._skip(",")
        return values

    def read_mapping(self, closing: str, level: int) -> dict[str, Any]:
        pairs = []
        while not self._skip(closing):
            self._counter.add()
            key = self._read_text()
            if not (self._skip("=") or self._skip(":")):
                raise self._unexpected(self.tokens[0])
            pairs.append((key, self._read_value(level)))
            self._skip(",")
        return _to_dict(pairs)

    def _read_value(self, level: int) -> Any:
        token = self.tokens[0]
        self._counter.add(level=level)
        if self._skip("["):
            return self.read_list("]", level + 1)
        if self._skip("{"):
            return self.read_mapping("}", level + 1)
        if token.kind == "function":  # a conversion, such as tomap({…})
            self._take()
            return next(iter(self.read_list(")", level + 1)), None)
        if token.kind == "hidden":
            self._take()
            return None
        return self._read_text()

    def _read_text(self) -> str:
        token = self._take()
        if token.kind == "heredoc":
            return token.text.partition("\n")[2].rpartition("\n")[0] + "\n"
        if token.kind not in ("string", "word"):
            raise self._unexpected(token)
        return token.text.strip('"')

    def _skip(self, text: str) -> bool:
        """Drop the next token if it is this one; "" is the end of the text."""
        is_next = self.tokens[0].text == text
        if is_next:
            self._take()
        return is_next

    @staticmethod
    def _unexpected(token: _Token) -> UsageError:
        found = format_value(token.text) if token.text else "the end of the file"
        return refusal(
            token.line,
            f"{found} is not expected here in JSON or Terraform's output: save the list again, "
            "whole and with nothing else",
        )
