"""Reads tables: lists typed by hand, spreadsheets, /etc/hosts, and those of doctl and hcloud.

A line that fits the header takes its cells' kinds from there. In any other line, each word is
recognised by its content and its position.
"""

from __future__ import annotations

import csv
import ipaddress
import re
from collections.abc import Iterator, Sequence

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.machines.rows import (
    ADDRESS_KINDS,
    NAME_KINDS,
    TABLE_HEADINGS,
    Cell,
    Kind,
    RoleWord,
    Row,
    check_count,
    check_line_length,
    ip_version,
    kind_of,
    looks_like_address,
    role_word,
    says_address,
)
from nodeagent.machine.ssh.login import Login

NumberedLine = tuple[int, str]

_MAX_TITLE_LINES = 20  # above the header
_MAX_LINES_IN_CELL = 20
# A line that begins with one of these is a header even if its other headings are unknown.
_FIRST_HEADINGS = ("name", "host", "hostname", "machine", "node", "droplet")
_EMPTY_CELLS = ("", "-", "<none>", "n/a")
# Empty rows of a spreadsheet, rules below a header, and Excel's line that names the separator.
_NO_CONTENT = re.compile(r'[\s,;|+=:"-]*|"?sep=.[\s,;"]*', re.IGNORECASE)
# Matches the first cell of a line from a spreadsheet, and captures the separator after it.
_FIRST_CELL = re.compile(r'(?:"[^"]*"|[^\s,;|]*)\s*([,;|])')
_ALIGNED_CELL = re.compile(r"\S+(?: \S+)*")  # two spaces end it
_HEADING = re.compile(
    r"(?i)(?:(?:public|private|internal|external) (?=ip|net|addr)|ip (?=addr))*\S+"
)
_NETWORK_NAME = re.compile(r"(?<=[0-9]) \([^()]*\)")  # hcloud prints it after an address
_PROVIDER_ID = re.compile("[0-9]{5,}")
_DOMAIN_NAME = re.compile(r"([\w-]+\.)+[a-z]{2,}")
_NOT_OF_THE_MACHINE = re.compile(r"gateway|\bgw\b|mask|dns|name ?server", re.IGNORECASE)


@frozen_dataclass
class _Header:
    headings: tuple[str, ...]
    separator: str = ""  # "": spaces
    starts: tuple[int, ...] = ()  # with spaces, the position of each heading in the line

    @property
    def kinds(self) -> list[Kind]:
        return [kind_of(heading) for heading in self.headings]

    @property
    def known_count(self) -> int:
        return sum(kind is not Kind.OTHER for kind in self.kinds)

    @property
    def is_usable(self) -> bool:
        """Whether it says in which column the machines' addresses are."""
        if any(kind in ADDRESS_KINDS for kind in self.kinds):
            return self.known_count >= 2 or Kind.ADDRESS in self.kinds
        return Kind.HOST in self.kinds and self.known_count == len(self.headings) > 1


def read_rows(lines: Sequence[str]) -> Iterator[Row]:
    """Yield a row for each machine in a table; raises UsageError if it is too large."""
    content = list(_content_lines(lines))
    first_row, header = _find_header(content)
    body = content[first_row:]
    if header is not None:  # it is repeated where the outputs of several commands were joined
        header_words = content[first_row - 1][1].split()
        body = [(number, line) for number, line in body if line.split() != header_words]
    check_count(len(body), None)

    table = [_texts_by_column(header, line) if header else None for _, line in body]
    kinds = _column_kinds(header, [texts for texts in table if texts]) if header else []
    is_own_table = header is not None and header.headings == TABLE_HEADINGS
    for (number, line), texts in zip(body, table, strict=True):
        if header and texts:
            cells = _cells_by_heading(header.headings, kinds, texts)
        else:
            cells = _cells_by_content(_words(line))
        if cells:
            yield Row(number, cells, is_own_table)


def _content_lines(lines: Sequence[str]) -> Iterator[NumberedLine]:
    """Yield the lines that are not empty or comments; a cell's line breaks become spaces."""
    index = 0
    while index < len(lines):
        line = lines[index]
        index += 1
        number = index
        if line.startswith(("#,", "#;")) and _parse_header(line):
            line = f"Number{line[1:]}"
        code = line.partition("#")[0].strip()
        check_line_length(number, code)
        if _NO_CONTENT.fullmatch(code) and not line.startswith('"#"'):
            continue
        has_open_quote = code.count('"') % 2 and line.count('"') % 2
        if has_open_quote and re.search(r'(^|[,;\t])"', code):
            following = lines[index : index + _MAX_LINES_IN_CELL]
            count = next((n for n, each in enumerate(following, 1) if each.count('"') % 2), 0)
            line = " ".join([line, *following[:count]])
            index += count
        yield number, line


# -- The header


def _find_header(lines: Sequence[NumberedLine]) -> tuple[int, _Header | None]:
    """Return the index of the first machine's line, and the header above it if there is one."""
    first_row = 0
    header = None
    for index, (_, line) in enumerate(lines[:_MAX_TITLE_LINES]):
        code = line.partition("#")[0]
        if any(map(looks_like_address, re.split(r'[\s,;|"]+', code))):
            break
        parsed = _parse_header(line)
        if parsed is not None:
            first_row, header = index + 1, parsed
            if parsed.known_count > 2:  # one with fewer may be a title, such as "Server IPs"
                break
        elif header is None and index == first_row and _is_title(code):
            first_row += 1
    return first_row, header


def _is_title(line: str) -> bool:
    words = _words(line)
    return bool(words) and words[0].lower() in _FIRST_HEADINGS and not re.search("[.:]", line)


def _parse_header(line: str) -> _Header | None:
    line = line.partition(" # ")[0]
    for separator in ",;|\t":
        header = _Header(tuple(_split(line, separator)), separator)
        if separator in line and header.is_usable:
            return header
    for pattern in (_ALIGNED_CELL, _HEADING):
        matches = list(pattern.finditer(line))
        header = _Header(
            tuple(each[0] for each in matches), "", tuple(map(re.Match.start, matches))
        )
        has_name = any(kind in NAME_KINDS for kind in header.kinds)
        if header.is_usable and (has_name or pattern is _HEADING):
            return header
    return None


def _column_kinds(header: _Header, table: Sequence[Sequence[str]]) -> list[Kind]:
    """Return the kind of each column; for an unknown heading, what its cells have in common."""
    kinds = header.kinds
    for index, heading in enumerate(header.headings):
        column = [texts[index] for texts in table if texts[index]]
        if not column:
            continue
        has_address = any(map(looks_like_address, column))
        if kinds[index] is Kind.PRIVATE and not has_address and not says_address(heading):
            kinds[index] = Kind.OTHER  # such as `Cluster`, with the cluster's name
        if kinds[index] is not Kind.OTHER or has_address:
            continue
        words = set(map(role_word, column))
        if RoleWord.WORKER in words and None not in words:
            kinds[index] = Kind.ROLE
        elif not any(kind in NAME_KINDS for kind in kinds) and not column[0].isdecimal():
            kinds[index] = Kind.NAME
    return kinds


# -- Lines below a header


def _split(line: str, separator: str) -> list[str]:
    """Return the cells of a line from a spreadsheet, including the empty ones."""
    try:
        cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    except csv.Error:
        cells = []
    if len(cells) < 2:
        cells = line.split(separator)
    return [cell.strip(' \t"') for cell in cells]


def _texts_by_column(header: _Header, line: str) -> list[str] | None:
    """Return a text for each of the header's columns; None if the line does not fit them."""
    if header.separator:
        texts = _separated_texts(header, line)
    else:
        texts = _aligned_texts(header, line.partition("#")[0])
    if texts is None:
        return None
    return ["" if text.lower() in _EMPTY_CELLS else text for text in texts]


def _separated_texts(header: _Header, line: str) -> list[str] | None:
    count = len(header.headings)
    texts = _split(line, header.separator)
    if len(texts) == count > 3:  # in a wide table, `#` may be in a note, and more cells follow
        texts = [text.partition("#")[0].strip() for text in texts]
    else:
        texts = _split(line.partition("#")[0], header.separator)
    if header.separator == "\t" and (len(texts) != count or "" in header.headings):
        filled = [text for text in texts if text]  # several tabs may serve to align the columns
        if len(filled) == count - header.headings.count(""):
            return [filled.pop(0) if heading else "" for heading in header.headings]
        return texts if len(texts) == count else None
    if len(texts) < 2 or any(texts[count:]):
        return None
    return (texts + [""] * count)[:count]


def _aligned_texts(header: _Header, line: str) -> list[str] | None:
    """Return the cells that begin where their headings do, or else one word for each heading."""
    if _FIRST_CELL.match(line.strip()):
        return None
    by_start = {match.start(): match[0] for match in _ALIGNED_CELL.finditer(line)}
    texts = [by_start.get(start, "") for start in header.starts]
    has_joined_cells = any(
        " " in text.partition(" (")[0] and kind not in (Kind.OTHER, Kind.TAGS)
        for kind, text in zip(header.kinds, texts, strict=True)
    )
    if by_start.keys() <= set(header.starts) and not has_joined_cells:
        return [text.strip('"') for text in texts]
    for words in (list(by_start.values()), line.split()):
        if len(words) == len(header.headings):
            return [word.strip('"') for word in words]
    return None


def _cells_by_heading(
    headings: Sequence[str], kinds: Sequence[Kind], texts: Sequence[str]
) -> list[Cell]:
    """Return the cells of a line below a header; none if all are empty.

    A heading says what its cell is, unless the text shows otherwise:

    - `10.0.0.1` under an unknown heading is an address, unless the heading is one like `gateway`.
    - In `web1,server` under `name,address,role`, the address is left out, so `server` is the role.
    - `web1 203.0.113.1 10.0.0.1` has a login and a private address, as it would without a header.
    """
    role_texts = [text for kind, text in zip(kinds, texts, strict=True) if kind is Kind.ROLE]
    is_role_missing = Kind.ROLE in kinds and not any(role_texts)
    cells = []
    for heading, kind, text in zip(headings, kinds, texts, strict=True):
        is_unnamed_address = kind is Kind.OTHER and looks_like_address(text)
        if is_unnamed_address and not _NOT_OF_THE_MACHINE.search(heading):
            cells.append(Cell(Kind.ADDRESS, text))
        elif kind is Kind.ADDRESS and is_role_missing and role_word(text):
            cells.append(Cell(Kind.ROLE, text))
        else:
            cells.append(Cell(kind, text))
    filled = [cell for cell in cells if cell.text]
    if _is_name_login_address(filled):
        name, login, address = filled
        return [name, Cell(Kind.LOGIN, login.text), Cell(Kind.PRIVATE, address.text)]
    return cells if filled else []


def _is_name_login_address(cells: Sequence[Cell]) -> bool:
    """Whether these are the three cells of a plain line, under headings that say nothing else."""
    if len(cells) != 3:
        return False
    name, login, address = cells
    is_domain_name = login.kind is Kind.OTHER and _DOMAIN_NAME.fullmatch(login.text)
    is_login = login.kind in (Kind.ADDRESS, Kind.HOST) or is_domain_name
    is_address = address.kind is Kind.ADDRESS and ip_version(address.text) == 4
    return bool(is_login and is_address and name.kind in NAME_KINDS)


# -- Lines without a header


def _words(line: str) -> list[str]:
    """Return the cells of a line that are not empty."""
    code = _NETWORK_NAME.sub("", line.partition("#")[0]).strip()
    first_cell = _FIRST_CELL.match(code)
    whole_line_quoted = re.fullmatch(r'"[\w-]+([,;])[^"]*"', code)
    separated = first_cell or whole_line_quoted
    words = _split(code, separated[1]) if separated else [w.strip('"') for w in code.split()]
    if not separated and words and _PROVIDER_ID.fullmatch(words[0]):
        aligned = _ALIGNED_CELL.findall(code)
        if aligned[:2] == words[:2]:
            words = aligned  # the name of an image has spaces
    return [word for word in words if word.lower() not in _EMPTY_CELLS]


def _cells_by_content(words: Sequence[str]) -> list[Cell]:
    """Classify a line's words by their content; return no cells if the line is not a machine."""
    if not words:
        return []
    first, *rest = words
    if looks_like_address(first):
        return _cells_in_hosts_order(words)
    if _PROVIDER_ID.fullmatch(first) and rest and not looks_like_address(rest[0]):
        kinds = [Kind.ADDRESS if looks_like_address(word) else Kind.TAGS for word in rest[1:]]
        return [Cell(Kind.NAME, rest[0]), *map(Cell, kinds, rest[1:])]

    cells = [Cell(Kind.HOST, first)]
    login = first
    if rest and Login.parse(first).host == first:
        # In a line of up to three words, the second is the login even if it is called `manager`.
        is_only_role = role_word(rest[0]) and not any(map(role_word, rest[1:]))
        if is_only_role and (len(rest) > 2 or "." in first):
            cells.append(Cell(Kind.ROLE, rest.pop(0)))
        if rest:
            login = rest.pop(0)
            cells.append(Cell(Kind.LOGIN, login))
    for word in rest:
        if looks_like_address(word):
            cells.append(Cell(Kind.PRIVATE, word))
        elif word != Login.parse(login).host:
            cells.append(Cell(Kind.ROLE if role_word(word) else Kind.UNKNOWN, word))
    return cells


def _cells_in_hosts_order(words: Sequence[str]) -> list[Cell]:
    """Return the cells of a line that begins with an address, as in /etc/hosts."""
    if _is_local_entry(words[0]):
        return []
    cells = [Cell(Kind.ADDRESS, word) for word in words if looks_like_address(word)]
    names = [word for word in words if not looks_like_address(word)]
    for index, word in enumerate(names):
        if index == 0:
            cells.append(Cell(Kind.NAME, word))
        elif word.partition(".")[0] != names[0].partition(".")[0]:
            cells.append(Cell(Kind.ROLE if role_word(word) else Kind.UNKNOWN, word))
    return cells


def _is_local_entry(word: str) -> bool:
    """Whether this is one of the addresses that every /etc/hosts has."""
    if ip_version(word) is None:
        return False
    address = ipaddress.ip_address(word)
    is_link_local = address.version == 6 and address.is_link_local
    return address.is_loopback or address.is_multicast or address.is_reserved or is_link_local
