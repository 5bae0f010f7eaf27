"""Rows and cells, to which every format is reduced."""

from __future__ import annotations

import enum
import ipaddress
import re
from collections.abc import Sequence
from typing import NamedTuple

from nodeagent.core.errors import UsageError
from nodeagent.core.file_limits import MAX_LINE_LENGTH, MAX_MACHINES
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.ssh.login import Login

LINE_FORMAT = "NAME [USER@]HOST[:PORT] [ADDRESS] [ROLE]"


class Kind(enum.Enum):
    """What a cell holds, as far as its heading or its position says."""

    NAME = enum.auto()
    MACHINE = enum.auto()  # the name, unless there is a NAME
    HOST = enum.auto()  # the name if there is no other, and else a host to log in to
    LOGIN = enum.auto()
    PUBLIC = enum.auto()
    PRIVATE = enum.auto()  # the address in the cluster's network
    ADDRESS = enum.auto()  # of either kind
    USER = enum.auto()
    PORT = enum.auto()
    ROLE = enum.auto()
    TAGS = enum.auto()  # tags, labels or groups, separated by commas; some may name a role
    OUTPUT = enum.auto()  # the name of the output or key below which the machine was found
    OTHER = enum.auto()  # its heading says that it does not matter
    UNKNOWN = enum.auto()  # it has no heading, and could be several things


NAME_KINDS = (Kind.NAME, Kind.MACHINE, Kind.HOST)
ADDRESS_KINDS = (Kind.LOGIN, Kind.PUBLIC, Kind.PRIVATE, Kind.ADDRESS)


class Cell(NamedTuple):
    kind: Kind
    text: str


@frozen_dataclass
class Row:
    """All that a list says about one machine."""

    line: int | None  # counted from 1; None in JSON, YAML and Terraform's outputs
    cells: Sequence[Cell]
    is_in_own_table: bool = False  # it is below TABLE_HEADINGS

    def texts(self, kind: Kind) -> list[str]:
        return [cell.text for cell in self.cells if cell.kind is kind and cell.text]


def ip_version(host: str) -> int | None:
    """Return 4 or 6; None for anything but a valid IP address."""
    try:
        return ipaddress.ip_address(host).version
    except ValueError:
        return None


def looks_like_address(text: str) -> bool:
    """Whether this is meant as an IP address, even a mistyped one, or as a login at one.

    A prefix length may follow, or the name of its network, which hcloud prints in parentheses.
    """
    first_word = text.removeprefix("ssh://").partition(" (")[0].partition("/")[0]
    host = Login.parse(first_word).host
    if ":" in host and ip_version(host) == 6:
        return True
    return re.fullmatch(r"([0-9]+\.){3,}\w*(:\S*)?", host) is not None


def refusal(line: int | None, problem: str) -> UsageError:
    """Return the error for a problem in the list, with its line if that is known."""
    place = f"line {line} of the list" if line else "in the list"
    return UsageError(f"{place}: {problem}")


def check_line_length(number: int, line: str) -> None:
    if len(line) > MAX_LINE_LENGTH:
        raise refusal(number, f"it has over {MAX_LINE_LENGTH} characters: is this the right file?")


def check_count(count: int, line: int | None) -> None:
    """Raise UsageError if there are more machines than a list may have."""
    if count > MAX_MACHINES:
        raise refusal(line, f"there are more than {MAX_MACHINES} machines: list fewer")
