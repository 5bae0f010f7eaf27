"""Loads a Compose file as a tree of values that know their lines, with its variables expanded."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from nodeagent.core.errors import Problem, SpecError
from nodeagent.core.file_limits import STACK_FILE
from nodeagent.laptop.deploy.read.project import Place
from nodeagent.laptop.deploy.read.variables import VariableUse, expand_or_explain, read_text
from nodeagent.spec import document

RESET, OVERRIDE = "!reset", "!override"

# Unquoted values, as https://github.com/yaml/go-yaml reads them.
_CONSTANTS = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}
_INTEGER = re.compile(r"[-+]?(0x[0-9a-f]{1,16}|0o?[0-7]{1,22}|0b[01]{1,64}|0|[1-9][0-9]{0,18})")
DECIMAL = re.compile(r"[-+]?(\.[0-9]{1,99}|[0-9]{1,99}(\.[0-9]{0,99})?)([eE][-+]?[0-9]{1,2})?")
_SURROGATE = re.compile("[\ud800-\udfff]")


@dataclass
class Scope:
    """What the values of a file refer to. An included file has its own scope."""

    directory: Path  # where relative paths start
    variables: Mapping[str, str] = field(repr=False)
    env_file: Path  # where a missing variable should be set
    counter: document.ValueCounter  # of all files together
    use: VariableUse  # of all files together
    fallbacks: Mapping[str, str] = field(default_factory=dict)  # for unset variables


class Node(NamedTuple):
    """A value of a file: a dict or a list of nodes, a text, a number, a boolean or None."""

    value: Any
    place: Place
    scope: Scope
    key: str = ""  # the nearest key above it, for messages
    written: str = ""  # a single value's text, before its variables are expanded
    tag: str = ""  # RESET or OVERRIDE
    problems: tuple[Problem, ...] = ()  # they count only if no later file replaces the value
    notes: tuple[Problem, ...] = ()  # about a value that has its effect, but may surprise
    is_known: bool = False  # it is a list at a known key, so its items have canonical forms
    optional_keys: frozenset[str] = frozenset()  # Compose omits them if they are empty, 0 or false

    @property
    def is_left_out(self) -> bool:
        return self.tag == RESET or bool(self.problems)

    @property
    def text(self) -> str:
        """A single value as a text, so that `1.10` keeps its zero."""
        return self.value if isinstance(self.value, str) else self.written

    def child(self, key: str) -> Node | None:
        found: Node | None = self.value.get(key) if isinstance(self.value, dict) else None
        return None if found is None or found.is_left_out else found

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value at a key of a mapping."""
        found = self.child(key)
        return default if found is None else found.value

    def with_value(self, value: Any) -> Node:
        return self._replace(value=value)

    def with_tree(self, value: Any) -> Node:
        """Return plain data as nodes at this place. A mapping's keys with None are skipped."""
        part = self._replace(tag="", notes=())
        if isinstance(value, dict):
            keys = [key for key in value if value[key] is not None]
            return self.with_value({key: part.with_tree(value[key]) for key in keys})
        if isinstance(value, list):
            return self.with_value([part.with_tree(item) for item in value])
        if isinstance(value, Node):
            return value._replace(tag="")
        return self._replace(value=value, written=str(value))

    def refused(self, message: str, hint: str) -> Node:
        return self._replace(value=None, problems=(self.place.problem("", message, hint),))

    def with_note(self, message: str, hint: str) -> Node:
        return self._replace(notes=(*self.notes, self.place.problem("", message, hint)))

    def walk(self) -> Iterator[Node]:
        """Yield this node and all nodes in it."""
        yield self
        if isinstance(self.value, dict | list):
            for inner in self.value.values() if isinstance(self.value, dict) else self.value:
                yield from inner.walk()


class _Loader(document.Loader):
    """Accepts what Compose does: several documents, an anchor that is defined again, and tabs."""

    def get_single_node(self) -> yaml.Node:
        documents = []
        while self.check_node():
            documents.append(self.get_node())
        return yaml.SequenceNode("", documents)

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        parser: Any = self
        event = parser.peek_event()
        is_alias = isinstance(event, yaml.AliasEvent)
        if not is_alias:
            self.anchors.pop(event.anchor, None)
        elif event.anchor not in self.anchors:  # PyYAML would print it, and it may be a password
            message = "has an alias (*) without an anchor (&) above it"
            hint = "put a text that begins with * in quotes"
            raise SpecError((Problem("", event.start_mark.line + 1, "", message, hint),))
        node = super().compose_node(parent, index)
        if not is_alias:
            node.tag = event.tag or ""  # PyYAML's own guess follows YAML 1.1
        return node

    def scan_to_next_token(self) -> None:
        scanner: Any = self
        super().scan_to_next_token()
        while scanner.peek() == "\t" and not self._is_at_indent():
            scanner.forward(self._count_blanks())
            super().scan_to_next_token()

    def scan_plain_spaces(self, indent: int, start_mark: yaml.Mark) -> Any:
        scanner: Any = self
        blanks = scanner.prefix(self._count_blanks())
        if "\t" in blanks:
            scanner.forward(len(blanks))
            if scanner.peek() != "\n":
                return [blanks]
        parent: Any = super()
        return parent.scan_plain_spaces(indent, start_mark)

    def _is_at_indent(self) -> bool:
        scanner: Any = self
        return self.allow_simple_key and scanner.peek(self._count_blanks()) not in "#\n\0"

    def _count_blanks(self) -> int:
        scanner: Any = self
        length = 0
        while scanner.peek(length) in " \t":
            length += 1
        return length


def parse(path: Path) -> list[yaml.Node]:
    """Return the YAML documents in a file, except for empty ones; raises SpecError."""
    file = str(path)
    stream = document.compose(read_text(path), file, STACK_FILE, _Loader)
    assert stream is not None
    documents = [each for each in stream.value if each.value != ""]
    if not all(isinstance(each, yaml.MappingNode) for each in documents):
        raise SpecError((Problem(file, None, "", "is not a stack file", "begin with `services:`"),))
    problems = [
        Problem(file, key.line, key.name, f"is also in line {key.first_line}", "remove one")
        for key in document.repeated_keys(stream)
    ]
    if problems:
        raise SpecError(tuple(dict.fromkeys(problems)))
    return documents


def build(source: yaml.Node, place: Place, scope: Scope, key: str = "") -> Node:
    """Return the tree of a parsed document; raises LimitError."""
    tag = source.tag if source.tag in (RESET, OVERRIDE) else ""
    node = Node(None, place, scope, key, tag=tag)
    scope.counter.add()
    if tag == RESET:
        return node
    if source.tag.startswith("!") and not tag:
        hint = f"use {RESET} or {OVERRIDE}; put a text that begins with ! in quotes"
        return node.refused(f"`{key}` has an unknown YAML tag", hint)
    if isinstance(source, yaml.ScalarNode):
        return _build_scalar(source, node._replace(written=source.value))
    if isinstance(source, yaml.SequenceNode):
        items = [build(item, _place_of(item, place), scope, key) for item in source.value]
        return node.with_value(items)
    return _build_mapping(source, node)


def _build_mapping(source: yaml.Node, node: Node) -> Node:
    """Resolve `<<`: a mapping's own keys take precedence, and then the earlier of the others."""
    own = {}
    for key, inner in source.value:
        if not isinstance(key, yaml.ScalarNode) or _SURROGATE.search(key.value):
            return node.refused(f"`{node.key}` has a key that is not a text", "add quotes")
        own[key.value] = build(inner, _place_of(key, node.place), node.scope, key.value)
    if "<<" in own:
        merged = own.pop("<<")
        for other in merged.value if isinstance(merged.value, list) else [merged]:
            if isinstance(other.value, dict):
                own |= {key: inner for key, inner in other.value.items() if key not in own}
            else:
                own["<<"] = other.refused("`<<` must refer to a mapping", "write `<<: *ANCHOR`")
    return node.with_value(own)


def _build_scalar(source: yaml.ScalarNode, node: Node) -> Node:
    text, scope = node.written, node.scope
    if _SURROGATE.search(text):
        return node.refused(f"`{node.key}` has an invalid \\u escape", "write the character itself")
    if "$" in text:
        scope.use.add(text)
        text, reasons = expand_or_explain(text, scope.variables, scope.fallbacks, scope.env_file)
        scope.counter.add(text)
        scope.use.add_urls(node.written, text, scope.variables, node.place)
        problems = tuple(node.place.problem("", *reason) for reason in reasons)
        return node._replace(value=None if problems else text, problems=problems)
    is_text = source.style or source.tag == document.STRING_TAG or (node.tag and text)
    return node.with_value(text if is_text else _plain_value(text))


def _plain_value(text: str) -> Any:
    if text in _CONSTANTS:
        return _CONSTANTS[text]
    digits = text[0] + text[1:].replace("_", "").lower()
    if _INTEGER.fullmatch(digits):
        with contextlib.suppress(ValueError):
            return int(digits, 0)
        return int(digits, 8)
    return float(digits) if DECIMAL.fullmatch(digits) else text


def _place_of(source: yaml.Node, parent: Place) -> Place:
    return Place(parent.file, source.start_mark.line + 1)
