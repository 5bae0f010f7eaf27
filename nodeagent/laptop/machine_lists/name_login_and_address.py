"""Finds a machine's name, login and cluster address among the cells of its row."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator, Sequence

from nodeagent.core.file_limits import MAX_ADDRESSES
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.machine_lists.rows_and_cells import (
    ADDRESS_KINDS,
    LINE_FORMAT,
    NAME_KINDS,
    Cell,
    Kind,
    Row,
    ip_version,
    looks_like_address,
    refusal,
)
from nodeagent.machine.ssh.login import Login
from nodeagent.spec.address import private_range
from nodeagent.spec.value_types import NODE_NAME_PATTERN, format_value

# ssh would take a user or a host that begins with a dash for an option.
_USER = re.compile(r"\w[\w.-]*", re.ASCII)
# [USER@]HOST[:PORT]. With a port, an IPv6 address is in brackets.
LOGIN = re.compile(rf"({_USER.pattern}@)?([\w:][\w.:-]*|\[[\w:][\w.:]*\]:[0-9]+)", re.ASCII)


@frozen_dataclass
class ListedMachine:
    """A machine whose role is yet to be decided."""

    row: Row
    name: str  # "": the list has only its address
    ssh: str
    address: str

    @property
    def login(self) -> Login:
        return Login.parse(self.ssh)


@frozen_dataclass
class _Address:
    """A cell with an IP address, a DNS name or an SSH alias, perhaps with a user and a port."""

    kind: Kind
    text: str

    @property
    def host(self) -> str:
        return Login.parse(self.text).host

    @property
    def is_ipv4(self) -> bool:
        return ip_version(self.host) == 4

    @property
    def is_private(self) -> bool:
        return self.is_ipv4 and private_range(self.host) is not None

    @property
    def login_rank(self) -> int:
        """The address with the lowest rank is the likeliest to be reached from outside."""
        preferences = (
            self.kind is Kind.LOGIN,
            self.text != self.host,
            self.kind is Kind.PUBLIC and self.is_ipv4,
            self.kind is not Kind.PRIVATE and self.is_ipv4 and not self.is_private,
            self.kind is not Kind.PRIVATE and ip_version(self.host) is None,
            self.kind is not Kind.PRIVATE and not self.is_ipv4,
            self.kind is not Kind.PRIVATE,
            True,
        )
        return preferences.index(True)


def read_machine(row: Row) -> ListedMachine:
    """Return the machine in a row; raises UsageError if a cell is wrong, missing or ambiguous."""
    name_cell = _find_name(row)
    name = _short_name(row, name_cell.text) if name_cell else ""
    subject = name or "this machine"
    addresses = []
    for cell in _address_cells(row, name_cell):
        for text in _split_addresses(cell.text):
            _check_address(row, subject, text)
            addresses.append(_Address(cell.kind, text))
            if len(addresses) > MAX_ADDRESSES:
                problem = f"{subject} has more than {MAX_ADDRESSES} addresses: list fewer"
                raise refusal(row.line, problem)
    if not addresses:
        raise refusal(
            row.line,
            f"{subject} has no address: add it. A machine created a moment ago may have none yet: "
            "ask for the list again",
        )
    login = _choose_login(row, subject, addresses)
    unknown_words = row.texts(Kind.UNKNOWN)
    if unknown_words:
        raise refusal(row.line, _describe_unknown_word(unknown_words[0], subject, login.host))
    address = _choose_cluster_address(row, subject, addresses, login)
    return ListedMachine(row, name, _with_user_and_port(row, subject, login.text), address)


def _find_name(row: Row) -> Cell | None:
    for kind in NAME_KINDS:
        for text in row.texts(kind):
            if not looks_like_address(text):
                return Cell(kind, text)
    return None


def _short_name(row: Row, text: str) -> str:
    """Return the first label of a domain name, or of the host in a login."""
    host = Login.parse(text).host
    name = host.partition(".")[0]
    is_valid = LOGIN.fullmatch(text) and re.fullmatch(NODE_NAME_PATTERN, name.lower())
    if not is_valid or re.fullmatch(r"[0-9]+\.[0-9.]*", host):
        raise refusal(
            row.line,
            f"{format_value(text)} is not a host name: use only the letters a to z, digits and "
            "dashes, at most 63",
        )
    return name


def _address_cells(row: Row, name_cell: Cell | None) -> Iterator[Cell]:
    """Yield the cells that say where the machine is. A name does if it is a login or a DNS name."""
    for cell in row.cells:
        if cell.kind in ADDRESS_KINDS or (cell.kind is Kind.HOST and cell != name_cell):
            yield cell
        elif cell.kind in NAME_KINDS and looks_like_address(cell.text):
            yield Cell(Kind.ADDRESS, cell.text)
    if name_cell is None:
        return
    has_address_column = any(cell.kind in ADDRESS_KINDS for cell in row.cells)
    if Login.parse(name_cell.text).host != name_cell.text:
        yield Cell(Kind.LOGIN, name_cell.text)
    elif name_cell.kind is Kind.HOST and "." in name_cell.text and not has_address_column:
        yield name_cell


def _split_addresses(text: str) -> Iterator[str]:
    """Yield the addresses in a cell, without prefix lengths and hcloud's names of networks.

    A whole network, such as the IPv6 /64 of a machine, is left out.
    """
    text = text.removeprefix("ssh://")
    parts = [part.strip().partition(" (")[0] for part in text.split(",")]
    if not all(map(looks_like_address, parts)):
        parts = [text] if text else []
    for part in parts:
        try:
            interface = ipaddress.ip_interface(part)
        except ValueError:
            yield part
            continue
        network = interface.network
        if network.num_addresses <= 2 or interface.ip != network.network_address:
            yield part.partition("/")[0]


def _check_address(row: Row, subject: str, text: str) -> None:
    login = Login.parse(text)
    is_ip_address = ip_version(login.host) is not None
    if not LOGIN.fullmatch(text) or (":" in login.host and not is_ip_address):
        fix = "write an IP address, a DNS name or an SSH alias, as [USER@]HOST[:PORT]"
    elif not is_ip_address and re.fullmatch(r"[0-9]*\.[0-9.]*|([0-9]+\.){3}\w*", login.host):
        fix = "write four numbers from 0 to 255, without leading zeros"
    elif login.port is not None and not _is_port(str(login.port)):
        fix = "write a port from 1 to 65535"
    else:
        return
    raise refusal(row.line, f"{format_value(text)} is not an address of {subject}: {fix}")


def _is_port(text: str) -> bool:
    return re.fullmatch("[0-9]{1,5}", text) is not None and 1 <= int(text) <= 65535


def _describe_unknown_word(word: str, subject: str, host: str) -> str:
    fix = f"write {LINE_FORMAT}, or name the columns in a first line"
    if _is_port(word):
        fix = f"if it is the SSH port, write {host}:{word}; else name the columns in a first line"
    elif re.fullmatch("[a-z_][a-z0-9_-]{0,31}", word):
        fix = f"if it is the user, write {word}@{host}; else name the columns in a first line"
    return f"{format_value(word)} is not an address of {subject}, nor server or worker: {fix}"


def _choose_login(row: Row, subject: str, addresses: Sequence[_Address]) -> _Address:
    login = min(addresses, key=lambda address: address.login_rank)
    for other in addresses:
        if other.login_rank == login.login_rank and other.text != login.text:
            raise refusal(
                row.line,
                f"{subject} has both {login.text} and {other.text}, and it is not clear where to "
                "log in: keep one, or call one `login` and the one in the cluster's network "
                "`private`",
            )
    return login


def _choose_cluster_address(
    row: Row, subject: str, addresses: Sequence[_Address], login: _Address
) -> str:
    """Return the machine's IPv4 address in the cluster's network, or else the login's host."""
    others = [address for address in addresses if address.host != login.host]
    for other in others:
        is_beside_login = other.kind is Kind.ADDRESS and login.kind is Kind.LOGIN
        if (other.kind is Kind.PRIVATE or is_beside_login) and ip_version(other.host) is None:
            raise refusal(
                row.line,
                f"{format_value(other.text)} is not an address of {subject}: write its IPv4 "
                "address in the cluster's network",
            )
    ipv4 = [address for address in others if address.is_ipv4]
    for candidates in (
        [each for each in addresses if each.kind is Kind.PRIVATE and each.is_ipv4],
        [each for each in ipv4 if each.kind is not Kind.PUBLIC and each.is_private],
        [each for each in ipv4 if each.kind is not Kind.PUBLIC],
        [] if login.is_ipv4 else ipv4,
    ):
        hosts = list(dict.fromkeys(candidate.host for candidate in candidates))
        if len(hosts) > 1:
            raise refusal(
                row.line,
                f"{subject} has both {hosts[0]} and {hosts[1]}, and it is not clear which is in "
                "the cluster's network: keep only that one",
            )
        if hosts:
            return hosts[0]
    return login.host


def _with_user_and_port(row: Row, subject: str, text: str) -> str:
    """Return a login with the user and the port from other cells, where it has none itself."""
    login = Login.parse(text)
    user, at, location = text.rpartition("@")
    users = row.texts(Kind.USER)
    ports = row.texts(Kind.PORT)
    if users and not at:
        user, at = users[0], "@"
        if not _USER.fullmatch(user):
            problem = f"{format_value(user)} is not a user name: correct the user of {subject}"
            raise refusal(row.line, problem)
    if ports and login.port is None:
        if not _is_port(ports[0]):
            problem = f"{format_value(ports[0])} is not a port: give {subject} one from 1 to 65535"
            raise refusal(row.line, problem)
        host = f"[{login.host}]" if ":" in login.host else login.host
        location = f"{host}:{int(ports[0])}"
    return f"{user}{at}{location}"
