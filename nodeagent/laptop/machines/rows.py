"""Rows and cells, to which every list format is reduced, and how a machine is read from a row."""

from __future__ import annotations

import enum
import functools
import ipaddress
import re
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from nodeagent.core.errors import UsageError
from nodeagent.core.file_limits import MAX_ADDRESSES, MAX_LINE_LENGTH, MAX_MACHINES
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.ssh.login import Login
from nodeagent.spec.address import private_range
from nodeagent.spec.value_types import NODE_NAME_PATTERN, format_value

# ssh would take a user or a host that begins with a dash for an option.
_USER = re.compile(r"\w[\w.-]*", re.ASCII)
# [USER@]HOST[:PORT]. With a port, an IPv6 address is in brackets.
LOGIN = re.compile(rf"({_USER.pattern}@)?([\w:][\w.:-]*|\[[\w:][\w.:]*\]:[0-9]+)", re.ASCII)
LINE_FORMAT = "NAME [USER@]HOST[:PORT] [ADDRESS] [ROLE]"
# The headings of machines.txt in a cluster directory.
TABLE_HEADINGS: tuple[str, ...] = ("NAME", "LOGIN", "ADDRESS", "ROLE")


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


# -- Roles

# A name that says "server" and nothing else. In `webserver1` or `db-server` the word means
# something else.
SERVER_NAME = re.compile(r"server-?[0-9]*", re.IGNORECASE)
ListedRole = Literal["server", "worker", "unclear"]


class RoleWord(enum.Enum):
    """What the name of a group or a tag says about its machines."""

    MANAGER = enum.auto()
    SERVER = enum.auto()
    ANY_SERVER = enum.auto()  # as in `docker_servers`, where it may just mean "machines"
    WORKER = enum.auto()


class Decision(NamedTuple):
    role: ListedRole
    is_stated: bool  # by more than the machine's name


_ROLE_WORDS = {
    **dict.fromkeys(("manager", "master", "leader", "controlplane"), RoleWord.MANAGER),
    "server": RoleWord.SERVER,
    **dict.fromkeys(("worker", "agent"), RoleWord.WORKER),
}
# Ansible's inventory plugins and people's tags put these before a value, as in `label_role_server`.
_PREFIXES = {"role", "tag", "label", "type", "nodeagent"}
# These do not change whose manager or worker a machine is, as `db` does in `db_master`.
_QUALIFIERS = {"swarm", "docker", "cluster", "node", "host", "first", "primary", "other", "extra"}


@functools.lru_cache(maxsize=1024)
def role_word(text: str) -> RoleWord | None:
    """Return what a word such as `manager`, `swarm_workers` or `role=server` says; else None."""
    words = [word.removesuffix("s") for word in re.findall(r"[^\W_]+", text.lower())]
    words = [word for word in words if word not in _PREFIXES]
    unqualified = [word for word in words if word not in _QUALIFIERS]
    found = _ROLE_WORDS.get("".join(unqualified))
    if found is RoleWord.SERVER and unqualified != words:
        return RoleWord.ANY_SERVER
    return found


def decide_roles(machines: Sequence[ListedMachine]) -> list[Decision]:
    """Return each machine's role, from a column, its groups or tags, or its name.

    A server receives the cluster's key, so the role is "unclear" if the list is ambiguous. Raises
    UsageError for an invalid role.
    """
    words = [_role_words(machine.row) for machine in machines]
    all_words = set().union(*words)
    stated = [
        _role_in_column(machine.row) or _role_by_groups(machine.name, own_words, all_words)
        for machine, own_words in zip(machines, words, strict=True)
    ]
    states_servers = "server" in stated
    return [
        Decision(role or _role_by_name(machine, states_servers), is_stated=role is not None)
        for machine, role in zip(machines, stated, strict=True)
    ]


def _role_words(row: Row) -> set[RoleWord]:
    words: set[RoleWord | None] = set()
    for tags in row.texts(Kind.TAGS):
        words.update(map(role_word, tags.split(",")))
    # Hetzner calls every machine a server, and so do Terraform's outputs for it.
    for word in map(role_word, row.texts(Kind.OUTPUT)):
        words.add(RoleWord.ANY_SERVER if word is RoleWord.SERVER else word)
    return {word for word in words if word is not None}


def _role_in_column(row: Row) -> ListedRole | None:
    roles: set[ListedRole] = set()
    for text in row.texts(Kind.ROLE):
        word = role_word(text)
        if word is RoleWord.WORKER or text.lower() == "node":
            roles.add("worker")
        elif word is not None:
            roles.add("server")
        elif text == "unclear":
            roles.add("unclear")
        else:
            raise refusal(
                row.line,
                f"{format_value(text)} is not a role: write server (or manager) or worker, or name "
                "the servers with --servers",
            )
    return "unclear" if len(roles) > 1 else next(iter(roles), None)


def _role_by_groups(name: str, own: set[RoleWord], in_list: set[RoleWord]) -> ListedRole | None:
    if RoleWord.MANAGER in own:  # even among the workers, since a manager runs tasks too
        return "server"
    is_among_servers = RoleWord.SERVER in own or (
        RoleWord.ANY_SERVER in own and RoleWord.WORKER in in_list
    )
    if not is_among_servers:
        return "worker" if RoleWord.WORKER in own else None
    if RoleWord.MANAGER in in_list:  # then "servers" probably means all machines
        return "worker" if RoleWord.WORKER in own else "unclear"
    return "unclear" if RoleWord.WORKER in own or "worker" in name.lower() else "server"


def _role_by_name(machine: ListedMachine, states_servers: bool) -> ListedRole:
    """Return the role of a machine for which the list states none.

    If it marks other machines as servers, `server2` may have been left unmarked on purpose. That
    does not hold for a short line that was added to the list in a cluster's directory.
    """
    if SERVER_NAME.fullmatch(machine.name):
        return "unclear" if states_servers and not machine.row.is_in_own_table else "server"
    return "unclear" if "server" in machine.name.lower() and not states_servers else "worker"


# -- Column headings

# Headings are compared in lower case and without separators, so that `Public IPv4`, `PublicIPv4`
# and `public_net.ipv4.ip` are alike. One with any further word, as `gateway_ip`, is Kind.OTHER.
_MACHINE = "(node|server|machine|droplet|instance|vm|vps)"
_ADDRESS = "(ip|add?ress?e?|addr)"
_FILLER = f"({_MACHINE}|{_ADDRESS}|host|v[46]|net|network|swarm|docker|main|primary|s|[0-9])*"


_HEADINGS = {
    Kind.NAME: f"{_MACHINE}?names?|inventoryhostname",
    Kind.MACHINE: _MACHINE,
    Kind.HOST: "host|hostnames?|fqdn|dns(name)?",
    Kind.LOGIN: f"(ssh|login|sshlogin)({_ADDRESS}|host|alias|target)?|alias|ansible(ssh)?host",
    Kind.PUBLIC: f"{_FILLER}(public|extern(al)?|wan){_FILLER}",
    Kind.PRIVATE: f"{_FILLER}(private?|intern(al)?|cluster|advertise|lan|vpc){_FILLER}",
    Kind.ADDRESS: f"{_FILLER}{_ADDRESS}{_FILLER}",
    Kind.USER: "(ansible)?(ssh|login)?user(name)?",
    Kind.PORT: "(ansible)?(ssh)?port",
    Kind.ROLE: "(swarm|node|cluster|nodeagent)?role",
    Kind.TAGS: "(tags?|labels?|groups?)|(tags|labels)?(swarm|node)?(roles?|type)",
}
_MAX_HEADING_LENGTH = 50


@functools.lru_cache(maxsize=1024)
def kind_of(heading: str) -> Kind:
    """Return what a column, a key or a variable of this name holds."""
    letters = re.sub(r"[\W_]+", "", heading.lower())
    if len(letters) <= _MAX_HEADING_LENGTH:
        for kind, pattern in _HEADINGS.items():
            if re.fullmatch(pattern, letters):
                return kind
    return Kind.OTHER


def says_address(heading: str) -> bool:
    """Whether a heading contains a word for an address, unlike `Cluster` or `private_net`."""
    return re.search(_ADDRESS, heading.lower()) is not None


def is_private_address(heading: str, text: str) -> bool:
    """Whether a key such as `private_ip` has a value, and not just a word such as None or N/A.

    If a mistyped value were ignored, the cluster would use the login's address instead.
    """
    is_key = kind_of(heading) is Kind.PRIVATE and says_address(heading)
    return is_key and not re.fullmatch(r"[\w<>/[\]-]*", text.strip())


# -- Helpers for all formats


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
