"""Reads Ansible's inventories: INI, YAML, and the JSON of `ansible-inventory --list`.

It reads the one file, and neither runs plugins nor fills in templates.
"""

from __future__ import annotations

import graphlib
import logging
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from nodeagent.core.file_limits import MAX_GROUPS
from nodeagent.laptop.machines.rows import (
    Cell,
    Kind,
    Row,
    check_count,
    check_line_length,
    ip_version,
    is_private_address,
    kind_of,
    looks_like_address,
    refusal,
    says_address,
)
from nodeagent.machine.ssh.login import Login
from nodeagent.spec.document import ValueCounter
from nodeagent.spec.value_types import format_value

log = logging.getLogger(__name__)
Variables = dict[str, str]

SECTION = re.compile(r"\[([^\s:\]\[\"{,]+)(?::(\w+))?\]\s*(?:[#;].*)?")
HOST_RANGE = re.compile(r"\[(?:([0-9]{0,9}):([0-9]{1,9})|([a-z]):([a-z]))(?::([1-9][0-9]{0,8}))?\]")
_MAX_HOST_LENGTH = 300
_SSH_CONNECTIONS = ("ssh", "smart", "paramiko", "paramiko_ssh")
# Where both are set, Ansible takes the `ansible_ssh_` form.
_LOGIN_VARIABLES = {
    Kind.LOGIN: ("ansible_ssh_host", "ansible_host"),
    Kind.USER: ("ansible_ssh_user", "ansible_user"),
    Kind.PORT: ("ansible_ssh_port", "ansible_port"),
}
# Variables that nodeagent cannot pass on to ssh, and what to do in their place.
_UNUSED_VARIABLES = {
    "ansible_(ssh_)?private_key(_file)?": (
        "load that key with ssh-add, or name it as IdentityFile in ~/.ssh/config"
    ),
    "ansible_ssh_(common_|extra_)?args": (
        "write the options that you need, such as ProxyJump, into ~/.ssh/config"
    ),
    "ansible_(ssh_)?pass(word)?": "log in with a key, which ssh-copy-id installs",
    "ansible_(become|sudo)_pass(word)?": "log in as root, or allow sudo without a password",
}
_UNUSED_VARIABLE = re.compile("|".join(_UNUSED_VARIABLES))


@dataclass
class _Group:
    parents: set[str] = field(default_factory=set)
    variables: Variables = field(default_factory=dict)


@dataclass
class _Host:
    line: int | None  # where its variables are, or else where it is first listed
    groups: set[str] = field(default_factory=set)
    variables: Variables = field(default_factory=dict)


class _Inventory:
    """Collects hosts and groups, with only the variables that matter here."""

    def __init__(self) -> None:
        self.hosts: dict[str, _Host] = {}
        self.groups: dict[str, _Group] = {"all": _Group()}
        self._counter = ValueCounter()

    def group(self, name: str) -> _Group:
        if name not in self.groups and len(self.groups) >= MAX_GROUPS:
            raise refusal(None, f"there are more than {MAX_GROUPS} groups: list fewer")
        return self.groups.setdefault(name, _Group(parents={"all"}))

    def add_hosts(self, pattern: str, group: str, variables: Variables, line: int | None) -> None:
        """Add the hosts of a pattern such as `node[01:03].example.org:2222` to a group."""
        self.group(group)
        for expanded in _expand_ranges(pattern, line):
            login = Login.parse(expanded)
            name = expanded
            port = {}
            if login.port is not None:
                name = "".join(expanded.rpartition("@")[:2]) + login.host
                port = {"ansible_port": str(login.port)}
            host = self.hosts.setdefault(name, _Host(line))
            if variables and not host.variables:
                host.line = line
            host.groups.add(group)
            _check_same_machine(name, host, port | variables, line)
            host.variables |= port | variables
            self._count([name, *host.variables.values()])
        check_count(len(self.hosts), line)

    def _count(self, values: Iterable[str]) -> None:
        """Count the values that a host gets, since ranges and groups multiply what is written."""
        for value in values:
            self._counter.add(value)

    def rows(self) -> list[Row]:
        """Return a row for each host, and log what to do about variables that have no effect."""
        depths, ancestors = self._hierarchy()

        def precedence(name: str) -> tuple[int, int, str]:
            text = self.groups[name].variables.get("ansible_group_priority", "")
            priority = int(text) if re.fullmatch("-?[0-9]{1,9}", text) else 1
            return depths[name], priority, name

        ordered_groups = sorted(self.groups, key=precedence)
        rows = []
        all_variables: set[str] = set()
        for name, host in self.hosts.items():
            own_groups = set().union(*(ancestors[group] for group in host.groups))
            groups = [group for group in ordered_groups if group in own_groups]
            variables: Variables = {}
            for group in groups:
                variables |= self.groups[group].variables
                self._count([group, *self.groups[group].variables.values()])
            variables |= host.variables
            all_variables.update(variables)
            cells = [*_login_cells(name, host, variables), *_other_cells(name, host, variables)]
            cells += [Cell(Kind.TAGS, group) for group in groups]
            rows.append(Row(host.line, cells))
        for pattern, advice in _UNUSED_VARIABLES.items():
            unused = sorted(name for name in all_variables if re.fullmatch(pattern, name))
            if unused:
                log.warning("nodeagent does not use the inventory's %s: %s", unused[0], advice)
        return rows

    def _hierarchy(self) -> tuple[dict[str, int], dict[str, set[str]]]:
        """Return each group's distance from `all`, and the groups that it is in, with itself."""
        parents = {name: group.parents for name, group in self.groups.items()}
        try:
            order = list(graphlib.TopologicalSorter(parents).static_order())
        except graphlib.CycleError as error:
            name = format_value(error.args[1][0])
            raise refusal(None, f"the group {name} contains itself: correct its children") from None
        depths: dict[str, int] = {}
        ancestors: dict[str, set[str]] = {}
        for name in order:
            depths[name] = max((depths[parent] + 1 for parent in parents[name]), default=0)
            ancestors[name] = {name}.union(*(ancestors[parent] for parent in parents[name]))
        return depths, ancestors


def _check_same_machine(name: str, host: _Host, variables: Variables, line: int | None) -> None:
    """Refuse a host that is listed again with another address; Ansible would take the last one."""
    earlier = _addresses(host.variables)
    for kind, address in _addresses(variables).items():
        if earlier.get(kind, address) != address:
            raise refusal(
                line,
                f"{format_value(name)} is listed with both {format_value(earlier[kind])} and "
                f"{format_value(address)}: correct one, or give each machine a name of its own",
            )


def _addresses(variables: Variables) -> dict[Kind, str]:
    """Return the host and the port for SSH, and the private address, as far as these have them."""
    addresses = {}
    for name, value in sorted(variables.items()):  # so that the `ansible_ssh_` form is the last
        is_for_ssh = name in (*_LOGIN_VARIABLES[Kind.LOGIN], *_LOGIN_VARIABLES[Kind.PORT])
        if is_for_ssh or (kind_of(name) is Kind.PRIVATE and ip_version(value) == 4):
            addresses[kind_of(name)] = value
    return addresses


def _expand_ranges(pattern: str, line: int | None) -> list[str]:
    """Return the hosts in `node[01:03]` or `db-[a:e:2]`; the limit is checked before expanding."""
    if len(pattern) > _MAX_HOST_LENGTH:
        raise refusal(line, f"{format_value(pattern)} is too long for a host name: correct it")
    hosts = [""]
    position = 0
    for match in HOST_RANGE.finditer(pattern):
        first, last, first_letter, last_letter, step = match.groups()
        if first_letter:
            numbers = range(ord(first_letter), ord(last_letter) + 1, int(step or 1))
        else:
            numbers = range(int(first or 0), int(last) + 1, int(step or 1))
        if not numbers:
            raise refusal(line, f"the range {match[0]} is empty: begin with its lower end")
        check_count(len(hosts) * len(numbers), line)
        texts = [chr(n) if first_letter else str(n).zfill(len(first)) for n in numbers]
        before = pattern[position : match.start()]
        hosts = [f"{host}{before}{text}" for host in hosts for text in texts]
        position = match.end()
    return [host + pattern[position:] for host in hosts]


def _login_cells(name: str, host: _Host, variables: Variables) -> Iterator[Cell]:
    """Yield the cells for a host's name and login; raises UsageError for unusable variables."""

    def value_of(variable: str) -> str:
        value = variables[variable]
        if _is_template(value):
            raise refusal(host.line, _describe_template(variable, name))
        if not value:
            problem = f"{variable} of {format_value(name)} is empty: fill it in, or take it out"
            raise refusal(host.line, problem)
        return value

    connection = value_of("ansible_connection") if "ansible_connection" in variables else "ssh"
    if connection.lower().rpartition(".")[2] not in _SSH_CONNECTIONS:
        raise refusal(
            host.line,
            f"{format_value(name)} has the connection {format_value(connection)}, and nodeagent "
            "needs SSH: take that host out of the list, or its ansible_connection",
        )
    if not looks_like_address(name):
        yield Cell(Kind.NAME, Login.parse(name).host.replace("_", "-"))
    for kind, names in _LOGIN_VARIABLES.items():
        variable = next((each for each in names if each in variables), None)
        if variable is not None:
            yield Cell(kind, value_of(variable))
        elif kind is Kind.LOGIN:
            yield Cell(kind, name)


def _other_cells(name: str, host: _Host, variables: Variables) -> Iterator[Cell]:
    """Yield the cells for the user's own variables, such as `private_ip` and `swarm_role`."""
    for variable, value in variables.items():
        kind = kind_of(variable)
        # A group's `server_ip` or `public_ip` is that of one machine, which all of them use.
        is_own_address = kind in (Kind.PUBLIC, Kind.ADDRESS) and variable in host.variables
        if _is_template(value):
            if kind is Kind.ROLE or (kind is Kind.PRIVATE and says_address(variable)):
                raise refusal(host.line, _describe_template(variable, name))
        elif kind in (Kind.ROLE, Kind.TAGS):
            yield Cell(Kind.TAGS, value)  # not Kind.ROLE, since `role=web` is not a mistake
        elif (kind is Kind.PRIVATE or is_own_address) and looks_like_address(value):
            yield Cell(kind, value)
        elif is_private_address(variable, value):
            yield Cell(kind, value.strip())


def _is_template(text: str) -> bool:
    return any(start in text for start in ("{{", "{%", "${"))


def _describe_template(variable: str, host: str) -> str:
    return (
        f"{format_value(variable)} of {format_value(host)} is a template, which nodeagent cannot "
        "fill in: write the value itself"
    )


def _relevant_variables(variables: Mapping[str, Any]) -> Variables:
    """Return the variables that may say something about a machine, as texts."""
    relevant = {}
    for written_name, value in variables.items():
        name = written_name.lower()
        is_for_ansible = name in ("ansible_connection", "ansible_group_priority")
        if isinstance(value, dict):
            value = value.get("__ansible_unsafe", value)  # how the JSON marks a plugin's value
        if _UNUSED_VARIABLE.fullmatch(name):
            relevant[name] = ""
        elif is_for_ansible or kind_of(name) is not Kind.OTHER:
            relevant[name] = "" if value is None else str(value)
    return relevant


# -- INI inventories


def read_ini(lines: Sequence[str]) -> list[Row]:
    """Return the hosts of an inventory in INI format; raises UsageError."""
    inventory = _Inventory()
    group, section = "ungrouped", "hosts"
    for number, raw_line in enumerate(lines, 1):
        line = raw_line.strip()
        if not line or line.startswith(("#", ";")):
            continue
        check_line_length(number, line)
        heading = SECTION.fullmatch(line)
        if heading:
            group, section = heading[1], (heading[2] or "hosts").lower()
            inventory.group(group)
            if section not in ("hosts", "children", "vars"):
                problem = f"{format_value(line)} is not a section of an inventory"
                raise refusal(number, f"{problem}: end it with :children or :vars")
        elif section == "children":
            inventory.group(re.split(r"[\s#;]", line)[0]).parents.add(group)
        elif section == "vars":
            inventory.group(group).variables |= _parse_group_variable(line, number)
        else:
            pattern, variables = _parse_host_line(line, number)
            inventory.add_hosts(pattern, group, variables, number)
    return inventory.rows()


def _parse_group_variable(line: str, number: int) -> Variables:
    name, equals, value = line.partition("=")
    if not equals:
        raise refusal(number, "this is not a variable: below :vars, write NAME=VALUE")
    value = re.split(r"\s[#;]", value)[0].strip().strip("\"'")
    return _relevant_variables({name.strip(): value})


def _parse_host_line(line: str, number: int) -> tuple[str, Variables]:
    """Return the host pattern and the variables in `HOST NAME=VALUE …`."""
    line = re.sub(r"\{\{[^{}]*\}\}", "{{}}", line)  # spaces in a template would split it
    try:
        words = shlex.split(line, comments=True)
    except ValueError:
        raise refusal(number, "a quotation mark is not closed: close it") from None
    pattern, *assignments = words[: words.index(";", 1)] if ";" in words[1:] else words
    if _is_template(pattern):
        raise refusal(number, "this is a template: name the inventory that is made from it")
    variables = {}
    for position, assignment in enumerate(assignments, 2):
        name, equals, value = assignment.partition("=")
        if not equals or not name:  # it is not quoted, since it may be part of a password
            raise refusal(
                number,
                f"word {position} is not a variable: after a host in an inventory, write "
                "NAME=VALUE without spaces, such as ansible_host=192.0.2.11",
            )
        variables[name] = value
    return pattern, _relevant_variables(variables)


# -- YAML and JSON inventories


def is_inventory(document: Any) -> bool:
    """Whether a YAML or JSON document has groups with hosts or children."""
    if not isinstance(document, dict):
        return False
    for group in document.values():
        sections = _sections(group) if isinstance(group, dict) else {}
        for members in (sections.get("hosts"), sections.get("children")):
            if isinstance(members, list) and members and all(isinstance(m, str) for m in members):
                return True
            if isinstance(members, dict) and not all(isinstance(m, str) for m in members.values()):
                return True
    return "_meta" in document


def read_document(document: Mapping[str, Any]) -> list[Row]:
    """Return the hosts of an inventory in YAML or JSON; raises UsageError."""
    inventory = _Inventory()
    for name, content in document.items():
        if name != "_meta":
            _add_group(inventory, name, content)
    host_variables = _members(_members(document.get("_meta"), "_meta").get("hostvars"), "hostvars")
    for name, variables in host_variables.items():
        inventory.add_hosts(name, "all", _relevant_variables(_members(variables, name)), None)
    return inventory.rows()


def _add_group(inventory: _Inventory, name: str, content: Any) -> None:
    sections = {"hosts": content} if isinstance(content, list) else _members(content, name)
    group = inventory.group(name)
    for section, members in _sections(sections).items():
        if section == "vars":
            group.variables |= _relevant_variables(_members(members, section))
        elif section == "hosts":
            for host, variables in _members(members, section).items():
                inventory.add_hosts(
                    host, name, _relevant_variables(_members(variables, host)), None
                )
        elif section == "children":
            for child, child_content in _members(members, section).items():
                inventory.group(child).parents.add(name)
                _add_group(inventory, child, child_content)
        else:
            raise refusal(
                None,
                f"the group {format_value(name)} has the key {format_value(section)}: put it below "
                "hosts, children or vars",
            )


def _sections(group: Mapping[str, Any]) -> dict[str, Any]:
    return {key.lower(): value for key, value in group.items()}


def _members(value: Any, key: str) -> dict[str, Any]:
    """Return what is below a key as a mapping; the JSON has lists of names in some places."""
    if value is None or isinstance(value, dict):
        return value or {}
    if isinstance(value, list) and all(isinstance(name, str) for name in value):
        return dict.fromkeys(value)
    raise refusal(
        None,
        f"{format_value(key)} has a value where an inventory has keys: write them indented on "
        "the next lines, each as `KEY:` or `KEY: VALUE`",
    )
