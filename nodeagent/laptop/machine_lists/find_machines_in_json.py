"""Finds the machines in nested values: the JSON of doctl and hcloud, and Terraform's outputs.

A machine is an object with an address, an entry in a map from names to addresses, or a position in
a list of addresses. Several outputs may describe one machine, as `public_ips` and `private_ips` do.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from nodeagent.laptop.machine_lists.column_and_variable_names import kind_of, says_address
from nodeagent.laptop.machine_lists.roles import role_word
from nodeagent.laptop.machine_lists.rows_and_cells import (
    ADDRESS_KINDS,
    NAME_KINDS,
    Cell,
    Kind,
    Row,
    check_count,
    looks_like_address,
)
from nodeagent.spec.value_types import format_value

log = logging.getLogger(__name__)
Keys = tuple[str, ...]  # lead from the top of the document to a value

# The words in an output's name that say what its values are, and not whose they are.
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
        if not is_ip_key or re.search("[.:]", cell.text):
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
    """Join what different outputs say about one machine; drop what has no key for an address."""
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
