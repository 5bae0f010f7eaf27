"""Parses and validates a list of machines in any supported format, and formats machines.txt."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from nodeagent.core.errors import UsageError
from nodeagent.core.file_limits import MACHINE_LIST
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.tables import UNLIMITED, table_lines
from nodeagent.laptop.machines import ansible, documents, rows, tables
from nodeagent.laptop.machines.rows import ListedMachine, Row
from nodeagent.machine.ssh.login import Login
from nodeagent.spec.document import LimitError, ValueCounter, check_size
from nodeagent.spec.keys import MAX_SERVERS
from nodeagent.spec.spec import Role
from nodeagent.spec.value_types import format_value

LINE_FORMAT = rows.LINE_FORMAT
LOGIN = rows.LOGIN
# Such a name does not make a server: in a list that also has a `server1`, it is a worker's.
_MANAGER_NAME = re.compile(r"(.*-)?(manager|master)-?[0-9]*", re.IGNORECASE)
# But in a new cluster's list without any other server, these names do.
_SWARM_MANAGER_NAME = re.compile(r"(swarm-)?manager-?[0-9]*", re.IGNORECASE)
_TABLE_VALUE = re.compile(r"[^\s,;|]+|[,;|\t](?= *[,;|\t])|\n")  # a word, an empty cell or a line
_COLOUR = re.compile(r"\x1b\[[0-9;]{0,20}m")
_OUTPUT_LINE = re.compile(r"[\w-]+ += |to(map|list|set)\(|<<")
_JSON_START = re.compile(r'\{\s*("|\}|\w|$)|\[\s*([]["{]|$)|"[^"]*\\n"$')
_YAML_LINE = re.compile(r"""---|\.\.\.|-(\s|$)|("[^"]*"|'[^']*'|[^\s,;]+) *:(\s|$)""")
_INVENTORY_LINE = re.compile(r"\S+\s+\w+=|\S+\s.*\bansible_\w+ *=")


@frozen_dataclass
class Target:
    """A machine that is a node, or is about to become one."""

    name: str
    ssh: str  # where to log in: [USER@]HOST[:PORT]
    address: str  # in the cluster's network
    role: Role
    is_role_unclear: bool = False  # the list may or may not mean it to be a server

    @property
    def login(self) -> Login:
        return Login.parse(self.ssh)

    @property
    def login_address(self) -> str:
        return self.login.host

    @property
    def has_separate_address(self) -> bool:
        """Whether the list gives it a cluster address that differs from its login address."""
        return self.address != self.login_address


def parse(text: str, servers: Sequence[str] = ()) -> tuple[Target, ...]:
    """Read the machines of a cluster, as `parse_lines` does, and count its servers.

    If a role is unclear, the count is deferred: the machine may already be a node with a role.
    """
    targets = parse_lines(text, servers, is_whole_cluster=True)
    if any(target.is_role_unclear for target in targets):
        return targets
    managers = [target.name for target in targets if _SWARM_MANAGER_NAME.fullmatch(target.name)]
    if managers and not _count_servers(targets):
        targets = parse_lines(text, managers)
    check_roles(targets)
    return targets


def from_logins(
    logins: Sequence[str], servers: Sequence[str], listed: Sequence[Target]
) -> tuple[Target, ...]:
    """Return the machines with these logins, as `parse_lines` does for a list.

    Without `servers`, the first three machines of a new cluster become servers, or only the first
    if there are fewer. A machine that is already `listed` in the cluster directory keeps its entry,
    and other machines join that cluster as workers.
    """
    for login in logins:
        if not LOGIN.fullmatch(login):
            raise UsageError(f"{format_value(login)} is not a login: write [USER@]HOST[:PORT]")
    known = {target.login: target for target in listed}
    count = 0 if listed else _default_server_count(len(logins))
    lines = [
        f"{_name_for(Login.parse(login).host)} {login} {'server' if at < count else 'worker'}"
        for at, login in enumerate(logins)
    ]
    targets = parse_lines("\n".join(lines), servers)
    return tuple(known.get(target.login, target) for target in targets)


def bare_logins(text: str) -> list[str]:
    """Return the logins of a list that has only `[USER@]IP[:PORT]` on each line; otherwise []."""
    lines = [line.partition("#")[0].strip() for line in _clean_lines(text)]
    logins = [line for line in lines if line]
    are_bare = all(
        LOGIN.fullmatch(each) and rows.ip_version(Login.parse(each).host) for each in logins
    )
    return logins if are_bare else []


def check_roles(targets: Sequence[Target]) -> None:
    """Raise UsageError unless it is certain which machines get the cluster's key."""
    likely_servers = [
        target.name
        for target in targets
        if target.role == "server" or _MANAGER_NAME.fullmatch(target.name)
    ]
    option = "--servers NAME,NAME,…"
    if 1 <= len(likely_servers) <= MAX_SERVERS:
        option = f"--servers, such as --servers {','.join(likely_servers)}"
    unclear = [target.name for target in targets if target.is_role_unclear]
    if unclear:
        raise UsageError(
            f"it is not clear whether {', '.join(unclear)} should manage the cluster and get its "
            f"key: name all machines that should with {option}"
        )
    count = _count_servers(targets)
    if count == 0 and not likely_servers:
        names = [target.name for target in targets if "worker" not in target.name.lower()]
        if names:
            suggested = names[: _default_server_count(len(names))]
            option = f"--servers, such as --servers {','.join(suggested)}"
    if not 1 <= count <= MAX_SERVERS:
        raise UsageError(
            f"{count} of these machines would be servers, and a cluster has 1 to {MAX_SERVERS}, "
            "ideally 3: give them the role server in the list, or call them server1, server2 and "
            f"so on, or name them with {option}"
        )


def role_warning(targets: Sequence[Target]) -> str:
    """Return a warning if the number of servers is even; otherwise ""."""
    count = _count_servers(targets)
    if count == 0 or count % 2:
        return ""
    return (
        f"{count} servers survive no more failures than {count - 1}, since more than half of them "
        f"must be running: use {count - 1} or {count + 1}"
    )


def address_warning(targets: Sequence[Target]) -> str:
    """Return a warning if a cluster address is an IPv6 address or a name; otherwise "".

    Such a list is valid, because the spec's `address` can select the IPv4 address on each machine.
    """
    affected = [
        f"{each.name} ({each.address})" for each in targets if rows.ip_version(each.address) != 4
    ]
    if not affected:
        return ""
    return (
        f"the list has no IPv4 address for the cluster's network on {', '.join(affected)}: add it "
        "after the login, unless `address` in cluster.yaml selects it. IPv6 addresses and DNS "
        "names work only for SSH"
    )


def _default_server_count(machine_count: int) -> int:
    return 3 if machine_count >= 3 else 1


def _count_servers(targets: Sequence[Target]) -> int:
    return sum(target.role == "server" for target in targets)


def parse_lines(
    text: str, servers: Sequence[str] = (), *, is_whole_cluster: bool = False
) -> tuple[Target, ...]:
    """Read a list of machines in any supported format; raises UsageError if it is invalid.

    `servers` selects the servers by name or by address. If it is empty, the servers are the
    machines with that role in the list, or otherwise the machines called `server` with a number.
    Like host names, these names are case-insensitive. The only machine of a whole cluster is its
    server, unless its role or its name makes it a worker.

    A whole cluster that is listed only by IP addresses gets its roles as in `from_logins`.
    """
    if is_whole_cluster and not servers and (logins := bare_logins(text)):
        return from_logins(logins, (), ())
    machines = [rows.read_machine(row) for row in _read_rows(text)]
    if not machines:
        raise UsageError(f"the list of machines is empty; each line has {LINE_FORMAT}")
    decisions = _roles_by_option(machines, servers) if servers else rows.decide_roles(machines)
    is_alone = is_whole_cluster and len(machines) == 1
    if is_alone and not decisions[0].is_stated and "worker" not in machines[0].name.lower():
        decisions = [rows.Decision("server", is_stated=True)]
    machines = list(map(_with_name, machines, decisions))
    _check_each_is_listed_once(machines)
    return tuple(
        Target(
            machine.name,
            machine.ssh,
            machine.address,
            role="server" if decision.role == "server" else "worker",
            is_role_unclear=decision.role == "unclear",
        )
        for machine, decision in zip(machines, decisions, strict=True)
    )


def _roles_by_option(
    machines: Sequence[ListedMachine], servers: Sequence[str]
) -> list[rows.Decision]:
    """Return the roles that --servers gives; raises UsageError if it names another machine."""
    words_by_name = {_name_for(word.strip()): word for word in servers}
    names_by_machine = []
    for machine in machines:
        ip_addresses = filter(rows.ip_version, (machine.login.host, machine.address))
        names_by_machine.append({machine.name.lower(), *map(_name_for, ip_addresses)})
    for name, word in words_by_name.items():
        count = sum(name in names for names in names_by_machine)
        is_shared_address = count > 1 and rows.ip_version(word.strip())
        if count == 0 or is_shared_address:
            problem = f"several machines at {word}" if count else f"no {format_value(word)}"
            raise UsageError(f"the list has {problem}: correct --servers, or the list")
    return [
        rows.Decision("server" if names & words_by_name.keys() else "worker", is_stated=True)
        for names in names_by_machine
    ]


def _name_for(host: str) -> str:
    """Return the name in lower case that a machine has if it is listed as this host."""
    if rows.ip_version(host):
        return "ip-" + "-".join(re.findall("[0-9a-f]+", host.lower()))
    return host.partition(".")[0].replace("_", "-").lower()


def _with_name(machine: ListedMachine, decision: rows.Decision) -> ListedMachine:
    """Name a nameless machine after its address; raises UsageError if it has no role either."""
    if machine.name:
        return machine
    host = machine.login.host
    if not decision.is_stated or not rows.ip_version(host):
        raise rows.refusal(
            machine.row.line,
            f"{host} has no name, so its role is not clear: give each machine one, as in "
            f"`server1 {host}`, or name the servers with --servers ADDRESS,ADDRESS,…",
        )
    return replace(machine, name=_name_for(host))


def _check_each_is_listed_once(machines: Sequence[ListedMachine]) -> None:
    """Refuse two machines with one name, one login or one cluster address.

    Machines behind one forwarding host differ in their ports or their cluster addresses.
    """
    by_name: dict[str, ListedMachine] = {}
    by_login: dict[tuple[str, int, str], ListedMachine] = {}
    by_address: dict[str, ListedMachine] = {}
    for machine in machines:
        line = machine.row.line
        login = machine.login
        for distinction in (f"{login.user}@", machine.address):
            other = by_login.setdefault((login.host, login.port or 22, distinction), machine)
            if other is not machine:
                problem = (
                    f"{other.name} and {machine.name} are the same machine, {login.host}: correct "
                    "the address of one, or take it out of the list"
                )
                if not re.search("[.:]", login.host):
                    problem += (
                        ". If that is not an SSH alias, give its column the heading `user`, `role` "
                        "or `note`"
                    )
                raise rows.refusal(line, problem)
        if by_name.setdefault(machine.name.lower(), machine) is not machine:
            problem = f"two machines are called {machine.name}: delete one, or rename it"
            raise rows.refusal(line, problem)
        if machine.address == login.host:
            continue  # the spec's `address` may select another one
        other = by_address.setdefault(machine.address, machine)
        if other is not machine:
            raise rows.refusal(
                line,
                f"{other.name} and {machine.name} both have {machine.address} in the cluster's "
                "network: give each one that only it has",
            )


def dump(targets: Sequence[Target]) -> str:
    """Return a table of these machines, which `parse_lines` can read back."""
    table = []
    for target in targets:
        role = "unclear" if target.is_role_unclear else target.role
        table.append((target.name, target.ssh, target.address, role))
    return "\n".join(table_lines(rows.TABLE_HEADINGS, table, UNLIMITED)) + "\n"


# -- Format detection


def _read_rows(text: str) -> list[Row]:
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
        return _document_rows(documents.parse_terraform("\n" * start + "\n".join(lines[start:])))
    if _OUTPUT_LINE.match(first):
        return _document_rows(documents.parse_terraform("\n".join(lines)))
    if _JSON_START.match(first):
        return _document_rows(documents.parse_json("\n".join(lines)))
    if _is_yaml(code):
        return _document_rows(documents.parse_yaml("\n".join(lines)))
    return _line_rows(text)


def _line_rows(text: str) -> list[Row]:
    """Return the rows of a text that has a line for each machine."""
    lines = _clean_lines(text)
    counter = ValueCounter()
    for value in _TABLE_VALUE.finditer("\n".join(lines)):
        counter.add(value[0])
    if any(map(_is_inventory_line, lines)):
        return ansible.read_ini(lines)
    return list(tables.read_rows(lines))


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
    has_range = ansible.HOST_RANGE.search(code.partition(" ")[0])
    is_host = has_range or _INVENTORY_LINE.match(code)
    is_from_spreadsheet = re.match(r"[^\s=]*[,;]", code)
    return bool(ansible.SECTION.fullmatch(code) or (is_host and not is_from_spreadsheet))


def _document_rows(document: Any) -> list[Row]:
    if ansible.is_inventory(document):
        return ansible.read_document(document)
    if isinstance(document, dict) and "plugin" in document:
        raise UsageError(
            "the list configures one of Ansible's inventory plugins: give what "
            "`ansible-inventory -i FILE --list` prints for it"
        )
    rows = documents.read_rows(document, _line_rows)
    if not rows:
        raise UsageError(
            "the list has no machine with an IP address: give a map from names to addresses, or "
            "objects with a `name` and an `ip`. Terraform shows sensitive outputs only with -json"
        )
    return rows
