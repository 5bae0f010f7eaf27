"""Decides which machines of a list are servers, by a column, their groups or tags, or their names.

A server gets the cluster's key. So where the list can be read in two ways, the role is "unclear".
"""

from __future__ import annotations

import enum
import functools
import re
from collections.abc import Sequence
from typing import Literal, NamedTuple

from nodeagent.laptop.machine_lists.name_login_and_address import ListedMachine
from nodeagent.laptop.machine_lists.rows_and_cells import Kind, Row, refusal
from nodeagent.spec.value_types import format_value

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
    """Return the role of each machine; raises UsageError for a word that is no role."""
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
