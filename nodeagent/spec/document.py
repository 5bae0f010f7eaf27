"""Reads the user's YAML and JSON files within safe limits, and explains syntax errors.

A file of a few hundred bytes can stand for gigabytes through YAML's aliases, and PyYAML needs
minutes for a few megabytes. So nothing else loads YAML, and a parser of another format counts what
it reads with a `ValueCounter`. docs/commands.md lists the limits on size, nesting and
number of values.
"""

from __future__ import annotations

import contextlib
import re
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from nodeagent.core import json_text
from nodeagent.core.errors import Problem, SpecError
from nodeagent.core.file_limits import (
    ANY_YAML,
    MACHINE_LIST,
    MAX_LEVELS,
    MAX_VALUES,
    MAX_YAML_VALUES,
    SPEC,
    SizeLimit,
)
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import input_file

_MAX_NUMBER_LENGTH = 1000  # Python does not write an integer of more than 4,300 digits
_INTEGER_TAG = "tag:yaml.org,2002:int"

# The message and the hint for a spec that cannot be read.
_UNREADABLE = {
    FileNotFoundError: ("there is no such file", "write one; nodeagent schema lists the keys"),
    IsADirectoryError: ("is a directory, not a file", ""),
    PermissionError: ("cannot be read", "use sudo"),
}


class SpecLimitError(SpecError):
    """A `LimitError` with the name of its file."""


class LimitError(ValueError):
    """A file exceeds a limit. `excess` completes "it has", as in "more than 100 bytes"."""

    def __init__(self, excess: str, fix: str = SizeLimit.fix) -> None:
        super().__init__(f"{excess} ({fix})")
        self.excess = excess
        self.fix = fix

    def in_file(self, file: str) -> SpecLimitError:
        return SpecLimitError((Problem(file, None, "", f"has {self.excess}", self.fix),))


@dataclass
class ValueCounter:
    """Counts the values of one file as they are read, so that reading stops at a limit."""

    max_values: int = MAX_VALUES
    max_length: int = MACHINE_LIST.max_bytes  # of all texts together
    values: int = 0
    length: int = 0

    def add(self, text: str = "", level: int = 0) -> None:
        """Count a value that is nested in `level` others; raises LimitError."""
        self.values += 1
        self.length += len(text)
        if level > MAX_LEVELS:
            raise LimitError(f"more than {MAX_LEVELS} levels of nesting")
        if self.values > self.max_values:
            raise LimitError(f"more than {self.max_values} values")
        if self.length > self.max_length:
            raise LimitError(f"more than {self.max_length} characters in its values")


def check_size(content: str | bytes, limit: SizeLimit) -> None:
    """Raise LimitError if it is too long. In a text, a character counts as one byte."""
    if len(content) > limit.max_bytes:
        raise LimitError(f"more than {limit.max_bytes} bytes", limit.fix)


def read_bytes(path: Path, limit: SizeLimit) -> bytes:
    """Return a file's content; `-` is standard input. Raises OSError and LimitError."""
    data = input_file.read(path, limit.max_bytes + 1)
    check_size(data, limit)
    return data


def read(path: Path) -> str:
    """Return the text of a file that may be a spec; `-` is standard input.

    Raises SpecError if the file cannot be read, is not text, or is too large to be a spec.
    """
    name = input_file.display_name(path)
    try:
        data = read_bytes(path, SPEC)
        if not input_file.is_zero_filled(data):
            return input_file.decode(data)
        message = "holds only zero bytes, as a file may after a power cut"
        hint = "copy it again"
    except LimitError as error:
        raise error.in_file(name) from None
    except OSError as error:
        any_other = (f"cannot be read: {error.strerror}", "")
        message, hint = _UNREADABLE.get(type(error), any_other)
    except UnicodeDecodeError as error:
        message = f"is not UTF-8 text (byte {error.start})"
        hint = "save it as UTF-8"
    raise SpecError((Problem(name, None, "", message, hint),))


# -- JSON


def load_json(text: str, limit: SizeLimit, pairs: json_text.PairsHook | None = None) -> Any:
    """Return the value in a JSON file; raises LimitError, and ValueError as `json_text.parse`."""
    check_size(text, limit)
    content = json_text.parse(text, pairs)
    counter = ValueCounter()
    pending = [content]
    while pending:
        value = pending.pop()
        counter.add()
        if isinstance(value, dict):
            pending += [*value, *value.values()]
        elif isinstance(value, list):
            pending += value
    return content


# -- YAML


class StandardLoader(yaml.SafeLoader):
    """YAML's safe loader, which cloud-init uses too. It stops reading at the limits."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._counter = ValueCounter(MAX_YAML_VALUES)
        self._level = 0

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        self._counter.add(level=self._level)
        self._level += 1
        node = super().compose_node(parent, index)
        self._level -= 1
        return node


class Loader(StandardLoader):
    """YAML's safe loader with fewer surprises in unquoted values.

    A date stays a string. So does a number that begins with a zero, which YAML 1.1 reads as octal,
    and a number of more than 18 digits. Between braces or brackets a tab counts as a space, so that
    JSON can be pasted in however it is indented.
    """

    def scan_to_next_token(self) -> None:
        scanner: Any = super()
        scanner.scan_to_next_token()
        while self.flow_level and scanner.peek() == "\t":
            scanner.forward()
            scanner.scan_to_next_token()


_KEPT_TAGS = (
    "tag:yaml.org,2002:bool",
    "tag:yaml.org,2002:float",
    "tag:yaml.org,2002:null",
)
# PyYAML finds a plain value's type by its first character: each has a list of (tag, pattern).
Loader.yaml_implicit_resolvers = {
    character: [resolver for resolver in resolvers if resolver[0] in _KEPT_TAGS]
    for character, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}
Loader.add_implicit_resolver(
    "tag:yaml.org,2002:int", re.compile(r"[-+]?(0|[1-9][0-9]{0,17})$"), list("-+0123456789")
)


class LoaderWithoutAnchors(Loader):
    """Refuses anchors and tags, which would make the line numbers in messages misleading."""

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        parser: Any = self
        event = parser.peek_event()
        for feature in ("anchor", "tag"):
            name = getattr(event, feature, None)
            if name and not isinstance(event, yaml.AliasEvent):
                message = f"the {feature} {name} is not allowed in a spec"
                raise SpecError((Problem("", event.start_mark.line + 1, "", message),))
        return super().compose_node(parent, index)


def compose(
    text: str, file: str = "", limit: SizeLimit = SPEC, loader: type[StandardLoader] = Loader
) -> yaml.Node | None:
    """Return the nodes of a YAML text, which have line numbers; None if it is empty.

    The tree is within the limits with its aliases written out, so it is safe to walk. Raises
    SpecError, which calls the text `file`.
    """
    with _as_spec_error(text, file, "an invalid escape after a backslash"):
        check_size(text, limit)
        check_size(text, ANY_YAML)
        tree: yaml.Node | None = yaml.compose(text, loader)
        if tree is not None:
            _check_expanded_size(tree)
    return tree


def load(
    text: str, file: str = "", limit: SizeLimit = SPEC, loader: type[StandardLoader] = Loader
) -> Any:
    """Return the value in a YAML text; None if it is empty. Raises SpecError as `compose` does."""
    tree = compose(text, file, limit, loader)
    return None if tree is None else construct(tree, file)


def construct(node: yaml.Node, file: str = "") -> Any:
    """Return the value of a node that `compose` has made; raises SpecError."""
    with _as_spec_error("", file, "a date that does not exist"):
        return yaml.constructor.SafeConstructor().construct_document(node)


def _check_expanded_size(tree: yaml.Node) -> None:
    """Raise LimitError unless a tree is within the limits with its aliases expanded."""
    counter = ValueCounter(MAX_YAML_VALUES, ANY_YAML.max_bytes)
    pending = [(tree, 0)]
    while pending:
        node, level = pending.pop()
        text = node.value if isinstance(node, yaml.ScalarNode) else ""
        if node.tag == _INTEGER_TAG and len(text) > _MAX_NUMBER_LENGTH:
            raise LimitError(f"a number of over {_MAX_NUMBER_LENGTH} digits", "put it in quotes")
        try:
            counter.add(text, level)
        except LimitError as error:
            excess = f"{error.excess} with its aliases written out"
            raise LimitError(excess, "use fewer aliases") from None
        if isinstance(node, yaml.MappingNode):
            pending += [(child, level + 1) for pair in node.value for child in pair]
        elif isinstance(node, yaml.SequenceNode):
            pending += [(child, level + 1) for child in node.value]


@contextlib.contextmanager
def _as_spec_error(text: str, file: str, example: str) -> Iterator[None]:
    """Raise any failure to read `text` as SpecError; `example` is a value that can cause one."""
    try:
        yield
    except LimitError as error:
        raise error.in_file(file) from None
    except SpecError as error:
        raise SpecError(tuple(each._replace(file=file) for each in error.problems)) from None
    except (yaml.reader.ReaderError, yaml.MarkedYAMLError) as error:
        raise SpecError(tuple(_syntax_problems(error, text, file))) from None
    except (ValueError, OverflowError, LookupError, AttributeError, TypeError):  # from PyYAML
        message = f"has a value that YAML cannot read, such as {example}"
        raise SpecError((Problem(file, None, "", message, "put it in single quotes"),)) from None


# -- Mappings with arbitrary keys

STRING_TAG = "tag:yaml.org,2002:str"  # the YAML tag of a string


@frozen_dataclass
class RepeatedKey:
    """A key that one mapping has twice."""

    name: str
    first_line: int  # counted from 1, as is `line`
    line: int


def mappings(node: yaml.Node) -> Iterator[yaml.MappingNode]:
    """Yield every mapping in a node, the node itself included."""
    if isinstance(node, yaml.MappingNode):
        yield node
        for _, value in node.value:
            yield from mappings(value)
    elif isinstance(node, yaml.SequenceNode):
        for item in node.value:
            yield from mappings(item)


def tag_keys_as_strings(node: yaml.Node) -> None:
    """Make the constructor return each key in a node as the text that was written.

    Otherwise PyYAML turns keys such as `on` and `1` into other types.
    """
    for mapping in mappings(node):
        for key, _ in mapping.value:
            if isinstance(key, yaml.ScalarNode):
                key.tag = STRING_TAG


def repeated_keys(node: yaml.Node) -> Iterator[RepeatedKey]:
    """Yield each repetition of a key in one mapping, for all mappings in a node.

    This works on nodes, because PyYAML's constructor silently keeps the last of two equal keys.
    """
    for mapping in mappings(node):
        first_lines: dict[str, int] = {}
        for key, _ in mapping.value:
            if not isinstance(key, yaml.ScalarNode):
                continue
            line = key.start_mark.line + 1
            if key.value in first_lines:
                yield RepeatedKey(key.value, first_lines[key.value], line)
            else:
                first_lines[key.value] = line


# -- Syntax errors

# A daemon.json that was pasted below its key, at the margin or in the key's own column.
_UNINDENTED_BRACE = re.compile(r"^( *)options: *\r?\n\1?\{", re.MULTILINE)
# A key, or an item of a list.
_ENTRY = re.compile(r"(?P<indent> *)(?P<name>[\w.-]{1,64}:|-)(?= |$)")


def _syntax_problems(
    error: yaml.reader.ReaderError | yaml.MarkedYAMLError, text: str, file: str
) -> list[Problem]:
    """Return the problems that explain an error which the YAML parser raised for `text`.

    People write these files by hand, or copy them from a web page or a word processor. PyYAML's own
    messages give the position where its parser gave up, which is often a line or two below the
    mistake.
    """
    if isinstance(error, yaml.reader.ReaderError):
        text_before = text[: error.position]
        line = text_before.count("\n") + 1
        character = repr(chr(error.character))
        message = f"is not YAML: {character} is a character it does not allow"
        return [Problem(file, line, "", message)]

    position = error.problem_mark or error.context_mark
    brace = _UNINDENTED_BRACE.search(text)
    if brace:
        line = text.count("\n", 0, brace.end()) + 1
        message = "is not YAML: this `{` is not indented below `options:`"
        return [Problem(file, line, "", message, "move it up, to make `options: {`")]
    typos = _typos_before(text, position.line) if position else []
    if typos:
        return [Problem(file, line, "", f"is not YAML: {typo}") for line, typo in typos]
    indent = _indent_problem(error, text, file)
    if indent:
        return [indent]
    parts = [part for part in (error.context, error.problem) if part]
    explanation = ", ".join(parts)
    message = f"is not YAML: {explanation}"
    hint = ""
    if "'\\t'" in explanation:
        hint = "indent with spaces, not tabs"
    elif "'`'" in explanation:
        hint = "if it was copied from Markdown, remove the lines with ```"
    line_or_none = position.line + 1 if position else None
    return [Problem(file, line_or_none, "", message, hint)]


def _indent_problem(error: yaml.MarkedYAMLError, text: str, file: str) -> Problem | None:
    """Return the problem if the parser has failed at a key or an item that is wrongly indented."""
    mark = error.problem_mark
    lines = text.splitlines()
    if mark is None or mark.line >= len(lines) or "flow" in (error.context or ""):
        return None
    entry = _ENTRY.match(lines[mark.line])
    earlier = [(number, _ENTRY.match(line)) for number, line in enumerate(lines[: mark.line], 1)]
    above = [(number, found) for number, found in earlier if found]
    if entry is None or not above or mark.column > entry.end():
        return None
    indent = len(entry["indent"])
    number, previous = above[-1]
    has_value = previous.string[previous.end() :].partition("#")[0].strip() != ""
    begins_section = not has_value and indent > len(previous["indent"])
    if begins_section or indent in _open_indents([found for _, found in above]):
        return None
    message = (
        f"is not YAML: `{entry['name']}` is indented by {indent}, and `{previous['name']}` in "
        f"line {number} by {len(previous['indent'])}"
    )
    hint = "indent the keys of one section by the same number of spaces"
    return Problem(file, mark.line + 1, "", message, hint)


def _open_indents(entries: Sequence[re.Match[str]]) -> set[int]:
    """Return the indents of the last entry and of the sections that it is in."""
    indents: set[int] = set()
    for entry in entries:
        indent = len(entry["indent"])
        indents = {outer for outer in indents if outer < indent} | {indent}
    return indents


def _typos_before(text: str, error_line: int) -> list[tuple[int, str]]:
    """Return the typos that misled the parser, each with its line number (counted from 1).

    After `key:value` without a space the parser reads on, and fails at the colon of the next key,
    on line `error_line` (counted from 0). The lines that misled it come directly before that one.
    """
    lines = text.splitlines()[: error_line + 1]
    without_comments = [re.sub(r"(^|[ \t])#.*", "", line) for line in lines]
    typos: list[tuple[int, str]] = []
    for number in range(len(lines), 0, -1):
        line = without_comments[number - 1]
        typo = describe_typo(line)
        if typo:
            typos.insert(0, (number, typo))
        elif line.strip() and number <= error_line:
            break
    return typos


def describe_typo(text: str) -> str:
    """Describe a mistyped colon and space in a line or a key; "" if there is none."""
    wrong_character = describe_lookalike(text)
    if wrong_character:
        return wrong_character
    # `://` belongs to a URL, and `::` to an IPv6 address.
    key = re.match(r"\s*([\w-]+):[^\s/:]", text)
    if key is None:
        return ""
    return f"a space is missing after `{key[1]}:`"


def describe_lookalike(text: str) -> str:
    """Describe the first character that only resembles YAML syntax; "" if there is none.

    https://www.unicode.org/reports/tr44/#General_Category_Values has the categories.
    """
    for character in text:
        if character.isascii():
            continue
        unicode_name = unicodedata.name(character, "").lower()
        name = f"U+{ord(character):04X} {unicode_name}".strip()
        category = unicodedata.category(character)
        if category == "Cf":  # such as a zero-width space, which comes along from web pages
            return f"{name} is invisible: take it out"
        # Word processors put in dashes (Pd) and quotation marks (Pi, Pf) automatically.
        typographic = {"Pd": "-", "Pi": '"', "Pf": '"'}
        plain = typographic.get(category) or unicodedata.normalize("NFKC", character)
        if plain == " ":
            return f"{name} is not a space: type a plain one"
        if plain in set(":,#[]{}\"'-"):
            return f"{name} is not `{plain}`: type a plain one"
    return ""
