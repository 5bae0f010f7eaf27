"""Reads machines from JSON, YAML and the output of Terraform, doctl and hcloud.

A machine is an object with an address, an entry in a map from names to addresses, or a position in
a list of addresses. Several outputs may describe the same machine, as `public_ips` and
`private_ips` do.

The three parsers return lists, and dicts with string keys. They reject duplicate keys, because the
second key would hide a machine. They raise UsageError, or `document.LimitError` for a text that
exceeds a limit.
"""

from __future__ import annotations

import itertools
import logging
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import yaml

from nodeagent.core import file_limits
from nodeagent.core.errors import SpecError, UsageError
from nodeagent.laptop.machines.rows import (
    ADDRESS_KINDS,
    NAME_KINDS,
    Cell,
    Kind,
    Row,
    check_count,
    is_private_address,
    kind_of,
    looks_like_address,
    refusal,
    role_word,
    says_address,
)
from nodeagent.spec import document
from nodeagent.spec.value_types import format_value

log = logging.getLogger(__name__)
Keys = tuple[str, ...]  # lead from the top of the document to a value

# The words in an output's name that describe its values, and not the machine that they belong to.
_HEADING_WORD = re.compile(r"ips?|ipv[46]s?|addr(ess(es)?)?|public|private|(in|ex)ternal")
_LAST_HEADING_WORD = re.compile(r"(host)?names?|roles")
_MAX_KEY_LENGTH = 300


class _Key(NamedTuple):
    """A key such as `manager_private_ips`, split into `manager` and `private ips`."""

    subject: str
    heading: str

    @classmethod
    def parse(cls, key: str) -> _Key:
        words = re.findall(r"[^\W_]+", key[:_MAX_KEY_LENGTH].lower())
        heading = [word for word in words if _HEADING_WORD.fullmatch(word)]
        heading += [word for word in words[-1:] if _LAST_HEADING_WORD.fullmatch(word)]
        return cls("-".join(word for word in words if word not in heading), " ".join(heading))


@dataclass
class _Entry:
    """What one place in the document says about a machine."""

    keys: Keys
    identity: tuple[str, int | None]  # a name, or the subject of a list and a position in it
    cells: list[Cell]
    is_machine: bool  # False: it may as well be a load balancer or a database

    @property
    def addresses(self) -> list[str]:
        return [cell.text for cell in self.cells if looks_like_address(cell.text)]


def read_rows(document: Any, read_text: Callable[[str], list[Row]]) -> list[Row]:
    """Return a row for each machine; log which other addresses were left out.

    If the list is the text of an output, such as an inventory, `read_text` reads that.
    """
    if isinstance(document, dict) and "terraform_version" in document:  # a state file
        document = document.get("outputs")
    if _is_output(document):
        document = document["value"]
    values = [document]
    found = _find(document, ())
    if isinstance(document, dict) and all(map(_is_output, document.values())):
        values = [output["value"] for output in document.values()]
        found = _find_in_outputs(dict(zip(document, values, strict=True)))
    entries = _merge_by_address(_merge_by_identity(found))
    if not any(entry.is_machine for entry in entries):
        texts = [value for value in values if _is_text_with_addresses(value)]
        if len(texts) == 1:
            return read_text(texts[0])
        return [Row(None, entry.cells) for entry in entries]
    for entry in entries:
        if not entry.is_machine and entry.addresses:
            output = format_value(".".join(entry.keys))
            log.warning("%s is left out of the list, since it does not name a machine", output)
    return [Row(None, entry.cells) for entry in entries if entry.is_machine]


def _is_text_with_addresses(value: Any) -> bool:
    if not isinstance(value, str) or "\n" not in value:
        return False
    return any(map(looks_like_address, re.split(r"[\s=,;]+", value)))


def _is_output(value: Any) -> bool:
    is_wrapper = isinstance(value, dict) and value.keys() <= {"value", "type", "sensitive"}
    return is_wrapper and "value" in value


def _find_in_outputs(outputs: Mapping[str, Any]) -> Iterator[_Entry]:
    for name, value in outputs.items():
        if isinstance(value, dict) and _is_machine(value):
            entry = _from_object(value, (), name)
            entry.keys = (name,)
            entry.is_machine = _is_named_by_role(name)
            yield entry
        elif isinstance(value, dict | list):
            yield from _find(value, (name,))
        else:
            yield from _from_scalar(value, (name,), None)


def _find(value: Any, keys: Keys) -> Iterator[_Entry]:
    if isinstance(value, list):
        yield from _find_in_list(value, keys)
    elif isinstance(value, dict) and _is_machine(value) and (keys or _has_name(value)):
        yield _from_object(value, keys[:-1], keys[-1] if keys else "")
    elif isinstance(value, dict):
        yield from _find_in_mapping(value, keys)


def _find_in_list(items: list[Any], keys: Keys) -> Iterator[_Entry]:
    has_machines = any(isinstance(item, dict) and _is_machine(item) for item in items)
    for position, item in enumerate(items):
        if isinstance(item, dict) and has_machines:  # even one that has no address yet
            yield _from_object(item, keys, "")
        elif isinstance(item, dict | list):
            yield from _find(item, keys)
        else:
            yield from _from_scalar(item, keys, position)


def _find_in_mapping(mapping: Mapping[str, Any], keys: Keys) -> Iterator[_Entry]:
    kind = _kind_below(keys)
    texts = [_text(item) for item in mapping.values() if not isinstance(item, dict | list)]
    says_values = bool(keys) and (says_address(_Key.parse(keys[-1]).heading) or kind is Kind.TAGS)
    is_map_of_names = says_values or any(map(_is_single_address, texts))
    for key, item in mapping.items():
        if isinstance(item, dict | list):
            yield from _find(item, (*keys, key))
        elif _Key.parse(key).heading and not says_values:
            yield from _from_scalar(item, (*keys, key), None)
        elif is_map_of_names:
            name = key.replace("_", "-")
            cells = [Cell(Kind.MACHINE, name), Cell(kind, _text(item)), *_output_cells(keys)]
            yield _Entry(keys, (name, None), cells, is_machine=True)


def _from_object(value: Mapping[str, Any], keys: Keys, key: str) -> _Entry:
    """Return the machine in an object; `key` is its name unless it has one itself."""
    cells = [*_object_cells(value, ""), Cell(Kind.MACHINE, key.replace("_", "-"))]
    if not _has_address_cell(cells):
        cells.append(Cell(Kind.ADDRESS, ""))
    names = [text for kind in NAME_KINDS for text in Row(None, cells).texts(kind)]
    identity = (next(iter(names), ""), None)
    return _Entry(keys, identity, [*cells, *_output_cells(keys)], is_machine=True)


def _has_address_cell(cells: Iterable[Cell]) -> bool:
    return any(cell.kind in (*ADDRESS_KINDS, Kind.HOST) for cell in cells)


def _from_scalar(value: Any, keys: Keys, position: int | None) -> Iterator[_Entry]:
    """Yield the entry for a single output, or one in a list, if that is an address or a name."""
    text = _text(value)
    subject, heading = _Key.parse(keys[-1]) if keys else _Key("", "")
    kind = _kind_below(keys)
    if not (_is_single_address(text) or says_address(heading) or kind in (Kind.NAME, Kind.TAGS)):
        return
    subjects = [_Key.parse(key).subject for key in keys]
    cells = [Cell(kind, text), *_output_cells(keys)]
    has_role = any(map(role_word, subjects))
    if position is None and not role_word(subject):
        cells.append(Cell(Kind.MACHINE, subject))
    if position is None and _is_named_by_role(subject) and not role_word(subject):
        yield _Entry(keys, (subject, None), cells, is_machine=True)
    else:
        owner = ".".join(each.removesuffix("s") for each in subjects if each)
        yield _Entry(keys, (owner, position or 0), cells, is_machine=has_role or kind is Kind.NAME)


def _object_cells(value: Any, heading: str) -> Iterator[Cell]:
    """Yield the cells in an object and the values below it, each headed by its path of keys."""
    if isinstance(value, dict):
        if heading and _has_name(value):
            return  # another thing, such as the machine's image
        for key, item in value.items():
            yield from _object_cells(item, f"{heading} {key}"[:_MAX_KEY_LENGTH])
    elif isinstance(value, list):
        for item in value:
            yield from _object_cells(item, heading)
    elif kind_of(heading) is not Kind.OTHER:
        cell = Cell(kind_of(heading), _text(value))
        # Such keys also hold a network's number, or whether IPv6 is on.
        is_ip_key = cell.kind in (Kind.PUBLIC, Kind.PRIVATE, Kind.ADDRESS)
        if not is_ip_key or re.search("[.:]", cell.text) or is_private_address(heading, cell.text):
            yield cell


def _is_machine(value: Mapping[str, Any]) -> bool:
    """Whether an object has a key for its address, or has a name and an address further below."""
    for key, item in value.items():
        kind = kind_of(key)
        is_for_address = kind in ADDRESS_KINDS and not _Key.parse(key).subject
        if (is_for_address or kind in (Kind.LOGIN, Kind.HOST)) and not isinstance(
            item, dict | list
        ):
            return True
    return _has_name(value) and any(cell.kind in ADDRESS_KINDS for cell in _object_cells(value, ""))


def _has_name(value: Mapping[str, Any]) -> bool:
    return any(kind_of(key) is Kind.NAME and isinstance(item, str) for key, item in value.items())


def _is_named_by_role(key: str) -> bool:
    """Whether a key is like `manager` or `worker_2`."""
    return role_word(key.rstrip("0123456789")) is not None


def _is_single_address(text: str) -> bool:
    return looks_like_address(text) and "/" not in text


def _text(value: Any) -> str:
    return "" if value is None or isinstance(value, bool) else str(value).strip()


def _kind_below(keys: Keys) -> Kind:
    """Return what the values below these keys are, by the last key."""
    kind = kind_of(_Key.parse(keys[-1]).heading) if keys else Kind.OTHER
    if kind is Kind.HOST:
        return Kind.NAME
    return Kind.ADDRESS if kind is Kind.OTHER else kind


def _output_cells(keys: Keys) -> list[Cell]:
    return [Cell(Kind.OUTPUT, _Key.parse(key).subject) for key in keys]


def _merge_by_identity(found: Iterable[_Entry]) -> list[_Entry]:
    """Merge the entries for the same machine; drop entries that have no key for an address."""
    entries: list[_Entry] = []
    by_identity: dict[tuple[str, int | None], _Entry] = {}
    for entry in found:
        earlier = by_identity.setdefault(entry.identity, entry)
        if earlier.keys == entry.keys or entry.identity == ("", None):
            entries.append(entry)
            check_count(len(entries), None)
        else:
            earlier.cells += entry.cells
            earlier.is_machine |= entry.is_machine
    return [entry for entry in entries if _has_address_cell(entry.cells)]


def _merge_by_address(entries: list[_Entry]) -> list[_Entry]:
    """Join an output such as `leader_ip` with the machine that has this address."""
    merged = []
    by_address: dict[str, _Entry] = {}
    for entry in sorted(
        entries, key=lambda each: (each.identity[1] is not None, not each.is_machine)
    ):
        same = next((by_address[each] for each in entry.addresses if each in by_address), None)
        if same is None or entry.identity[1] is None:
            same = entry
            merged.append(entry)
        else:
            same.cells += [cell for cell in entry.cells if cell.kind is not Kind.MACHINE]
        by_address.update(dict.fromkeys(entry.addresses, same))
    return merged


# -- JSON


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
    """Convert the text of `terraform output` to the structure of `terraform output -json`.

    The result is a value, or for lines of `NAME = VALUE` a dict of {"value": VALUE} by name.
    Several consecutive values, as jq prints them, become a list. Raises UsageError.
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
