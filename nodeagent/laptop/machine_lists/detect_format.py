"""Recognises the format of a list of machines by its content, and returns its rows."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Any

from nodeagent.core.errors import UsageError
from nodeagent.core.file_limits import MACHINE_LIST
from nodeagent.laptop.machine_lists import (
    ansible_inventory,
    find_machines_in_json,
    parse_csv_and_text,
    parse_json_yaml_terraform,
)
from nodeagent.laptop.machine_lists.rows_and_cells import Row
from nodeagent.spec.document import LimitError, ValueCounter, check_size

_TABLE_VALUE = re.compile(r"[^\s,;|]+|[,;|\t](?= *[,;|\t])|\n")  # a word, an empty cell or a line
_COLOUR = re.compile(r"\x1b\[[0-9;]{0,20}m")
_OUTPUT_LINE = re.compile(r"[\w-]+ += |to(map|list|set)\(|<<")
_JSON_START = re.compile(r'\{\s*("|\}|\w|$)|\[\s*([]["{]|$)|"[^"]*\\n"$')
_YAML_LINE = re.compile(r"""---|\.\.\.|-(\s|$)|("[^"]*"|'[^']*'|[^\s,;]+) *:(\s|$)""")
_INVENTORY_LINE = re.compile(r"\S+\s+\w+=|\S+\s.*\bansible_\w+ *=")


def read_rows(text: str) -> list[Row]:
    """Return a row for each machine in the text; raises UsageError."""
    try:
        check_size(text, MACHINE_LIST)
        return _read_any_format(text)
    except LimitError as error:
        raise UsageError(f"the list has {error.excess}: {error.fix}") from None


def _read_any_format(text: str) -> list[Row]:
    if text.startswith("PK\x03\x04"):
        raise UsageError("the list is a workbook or another ZIP file: save it as CSV")
    lines = _clean_lines(text)
    code = [line for line in lines if line.strip() and not line.lstrip().startswith(("#", "//"))]
    if not code:
        return []
    first = code[0].strip()
    if "Outputs:" in lines and any(map(_OUTPUT_LINE.match, code)):  # from `terraform apply`
        start = lines.index("Outputs:") + 1
        return _document_rows(
            parse_json_yaml_terraform.parse_terraform("\n" * start + "\n".join(lines[start:]))
        )
    if _OUTPUT_LINE.match(first):
        return _document_rows(parse_json_yaml_terraform.parse_terraform("\n".join(lines)))
    if _JSON_START.match(first):
        return _document_rows(parse_json_yaml_terraform.parse_json("\n".join(lines)))
    if _is_yaml(code):
        return _document_rows(parse_json_yaml_terraform.parse_yaml("\n".join(lines)))
    return _line_rows(text)


def _line_rows(text: str) -> list[Row]:
    """Return the rows of a text that has a line for each machine."""
    lines = _clean_lines(text)
    counter = ValueCounter()
    for value in _TABLE_VALUE.finditer("\n".join(lines)):
        counter.add(value[0])
    if any(map(_is_inventory_line, lines)):
        return ansible_inventory.read_ini(lines)
    return list(parse_csv_and_text.read_rows(lines))


def _clean_lines(text: str) -> list[str]:
    """Return the lines without what editors, terminals and web pages add to a text.

    NFKC turns no-break spaces and full-width letters into plain ones.
    """
    plain = unicodedata.normalize("NFKC", _COLOUR.sub("", text).replace("\ufeff", ""))
    return ["" if line.startswith("```") else line for line in plain.splitlines()]


def _is_yaml(code: Sequence[str]) -> bool:
    unindented = [line for line in code[1:] if not line[0].isspace()]
    return all(_YAML_LINE.match(line) for line in (code[0].lstrip(), *unindented))


def _is_inventory_line(line: str) -> bool:
    code = line.partition("#")[0].strip()[:1000]
    has_range = ansible_inventory.HOST_RANGE.search(code.partition(" ")[0])
    is_host = has_range or _INVENTORY_LINE.match(code)
    is_from_spreadsheet = re.match(r"[^\s=]*[,;]", code)
    return bool(ansible_inventory.SECTION.fullmatch(code) or (is_host and not is_from_spreadsheet))


def _document_rows(document: Any) -> list[Row]:
    if ansible_inventory.is_inventory(document):
        return ansible_inventory.read_document(document)
    if isinstance(document, dict) and "plugin" in document:
        raise UsageError(
            "the list configures one of Ansible's inventory plugins: give what "
            "`ansible-inventory -i FILE --list` prints for it"
        )
    rows = find_machines_in_json.read_rows(document, _line_rows)
    if not rows:
        raise UsageError(
            "the list has no machine with an IP address: give a map from names to addresses, or "
            "objects with a `name` and an `ip`. Terraform shows sensitive outputs only with -json"
        )
    return rows
