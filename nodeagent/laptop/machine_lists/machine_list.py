"""Parses a list of machines, and writes the one in a cluster's directory.

detect_format.py knows the formats. This module checks the list as a whole.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from nodeagent.core.errors import UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.machine_lists import (
    column_and_variable_names,
    detect_format,
    name_login_and_address,
    roles,
    rows_and_cells,
)
from nodeagent.laptop.machine_lists.name_login_and_address import ListedMachine
from nodeagent.machine.ssh.login import Login
from nodeagent.spec.keys import MAX_SERVERS
from nodeagent.spec.spec import Role
from nodeagent.spec.value_types import format_value

LINE_FORMAT = rows_and_cells.LINE_FORMAT
LOGIN = name_login_and_address.LOGIN
# Such a name does not make a server: in a list that also has a `server1`, it is a worker's.
_MANAGER_NAME = re.compile(r"(.*-)?(manager|master)-?[0-9]*", re.IGNORECASE)
# But in a new cluster's list without any other server, these names do.
_SWARM_MANAGER_NAME = re.compile(r"(swarm-)?manager-?[0-9]*", re.IGNORECASE)


@frozen_dataclass
class Target:
    """A machine that is to be a node."""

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
    targets = parse_lines(text, servers)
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

    Without `servers`, a new cluster gets the first three as servers, or else the first one. One
    that is `listed` in the cluster's directory stays as it is there, and others join as workers.
    """
    for login in logins:
        if not LOGIN.fullmatch(login):
            raise UsageError(f"{format_value(login)} is no login: write [USER@]HOST[:PORT]")
    known = {target.login: target for target in listed}
    count = 3 if len(logins) >= 3 else 1
    if listed:
        count = 0
    lines = [
        f"{_name_for(Login.parse(login).host)} {login} {'server' if at < count else 'worker'}"
        for at, login in enumerate(logins)
    ]
    targets = parse_lines("\n".join(lines), servers)
    return tuple(known.get(target.login, target) for target in targets)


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
    if not 1 <= count <= MAX_SERVERS:
        raise UsageError(
            f"{count} of these machines would be servers, and a cluster has 1 to {MAX_SERVERS}, "
            f"best 3: name them with {option}, or give them the role server in the list, or call "
            "them server1, server2 and so on"
        )


def role_warning(targets: Sequence[Target]) -> str:
    """Return a sentence about an even number of servers; "" for any other."""
    count = _count_servers(targets)
    if count == 0 or count % 2:
        return ""
    return (
        f"{count} servers survive no more failures than {count - 1}, since more than half of them "
        f"have to run: better make it {count - 1} or {count + 1}"
    )


def _count_servers(targets: Sequence[Target]) -> int:
    return sum(target.role == "server" for target in targets)


def parse_lines(text: str, servers: Sequence[str] = ()) -> tuple[Target, ...]:
    """Read a list of machines in any known format; raises UsageError, with what is wrong in it.

    Servers are those in `servers`, by name or by address. Without any, they are those that the list
    gives this role, or else those called `server` with a number. Like host names, these names are
    the same in upper and lower case.
    """
    machines = [name_login_and_address.read_machine(row) for row in detect_format.read_rows(text)]
    if not machines:
        raise UsageError(f"the list of machines is empty; each line has {LINE_FORMAT}")
    decisions = _roles_by_option(machines, servers) if servers else roles.decide_roles(machines)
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
) -> list[roles.Decision]:
    """Return the roles that --servers gives; raises UsageError if it names another machine."""
    words_by_name = {_name_for(word.strip()): word for word in servers}
    names_by_machine = []
    for machine in machines:
        ip_addresses = filter(rows_and_cells.ip_version, (machine.login.host, machine.address))
        names_by_machine.append({machine.name.lower(), *map(_name_for, ip_addresses)})
    for name, word in words_by_name.items():
        count = sum(name in names for names in names_by_machine)
        is_shared_address = count > 1 and rows_and_cells.ip_version(word.strip())
        if count == 0 or is_shared_address:
            problem = f"several machines at {word}" if count else f"no {format_value(word)}"
            raise UsageError(f"the list has {problem}: correct --servers, or the list")
    return [
        roles.Decision("server" if names & words_by_name.keys() else "worker", is_stated=True)
        for names in names_by_machine
    ]


def _name_for(host: str) -> str:
    """Return the name in lower case that a machine has if it is listed as this host."""
    if rows_and_cells.ip_version(host):
        return "ip-" + "-".join(re.findall("[0-9a-f]+", host.lower()))
    return host.partition(".")[0].replace("_", "-").lower()


def _with_name(machine: ListedMachine, decision: roles.Decision) -> ListedMachine:
    """Name a nameless machine after its address; raises UsageError if it has no role either."""
    if machine.name:
        return machine
    host = machine.login.host
    if not decision.is_stated or not rows_and_cells.ip_version(host):
        raise rows_and_cells.refusal(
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
                    problem += ". If that is no SSH alias, head its column `user`, `role` or `note`"
                raise rows_and_cells.refusal(line, problem)
        if by_name.setdefault(machine.name.lower(), machine) is not machine:
            problem = f"two machines are called {machine.name}: delete one, or rename it"
            raise rows_and_cells.refusal(line, problem)
        if machine.address == login.host:
            continue  # the spec's `address` may select another one
        other = by_address.setdefault(machine.address, machine)
        if other is not machine:
            raise rows_and_cells.refusal(
                line,
                f"{other.name} and {machine.name} both have {machine.address} in the cluster's "
                "network: give each one that only it has",
            )


def dump(targets: Sequence[Target]) -> str:
    """Return a table of these machines, which `parse_lines` reads back to the same ones."""
    table = [column_and_variable_names.TABLE_HEADINGS]
    for target in targets:
        role = "unclear" if target.is_role_unclear else target.role
        table.append((target.name, target.ssh, target.address, role))
    widths = [max(len(cell) for cell in column) for column in zip(*table, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in table]
    return "\n".join(lines) + "\n"
