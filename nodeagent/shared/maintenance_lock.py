"""The maintenance lock in Consul, which lets only one node at a time be out of service.

Agents, the rolling update and the commands on your computer all read it through this module. It is
stored in the two keys:

- `KvKeys.restart_lock` is held with a session. Its value is `NODE` if that node's agent is
  restarting a daemon, and `NODE COMMAND OWNER` if a command has taken the node out of service.
- `KvKeys.update_slot` holds the lock while a node is being updated. It has no session, because any
  server can continue an update.

The lock is taken by writing one key, in a transaction that fails if either key has changed.

All nodes may write the first key. Root on a worker can therefore delay maintenance, or make two
nodes restart together. So the quorums and the data are checked as well (`disruption.py`).
"""

from __future__ import annotations

import os
import re
import time

from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries, Entry, Op
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import UpdateSlot
from nodeagent.spec.value_types import NODE_NAME_PATTERN

RESTART, UPDATE = "restart", "update"
COMMANDS = ("push", "reboot", "remove")  # that take a node out of service
_VALUE = re.compile(rf"(?P<node>{NODE_NAME_PATTERN})(?: (?P<command>[a-z]{{1,20}}) (?P<owner>.*))?")


@frozen_dataclass
class Holder:
    """Which node is out of service, and why."""

    node: str
    purpose: str  # RESTART, UPDATE, or the name of a command
    details: str = ""  # who runs the command, or why the update is overdue
    fix: str = ""  # the command that finishes the work of an interrupted one

    @property
    def is_command(self) -> bool:
        return self.purpose not in (RESTART, UPDATE)

    def __str__(self) -> str:
        advice = f"; if that was interrupted, run `{self.fix}`" if self.fix else ""
        return f"{self.summary}{advice}"

    @property
    def summary(self) -> str:
        work = {RESTART: "a restart", UPDATE: "an update"}.get(self.purpose, f"`{self.purpose}`")
        details = f" ({one_line(self.details[:150])})" if self.details else ""
        return f"{self.node} is out of service for {work}{details}"


@frozen_dataclass
class MaintenanceLock:
    """The lock as it was read. A failed read yields no object, so it is never taken as free."""

    keys: KvKeys
    entry: Entry = ABSENT
    slot_entry: Entry = ABSENT

    @classmethod
    def among(cls, keys: KvKeys, entries: Entries) -> MaintenanceLock:
        entry = entries.get(keys.restart_lock, ABSENT)
        return cls(keys, entry, entries.get(keys.update_slot, ABSENT))

    @property
    def holders(self) -> list[Holder]:
        """Two holders if a node restarts during its update."""
        holders = []
        if self.entry.session:
            found = _VALUE.fullmatch(self.entry.value[:300])
            parts = found.groupdict("") if found else {}
            purpose = parts.get("command") or RESTART
            node = parts.get("node", "a node")
            fix = command_to_finish(purpose, self.keys.cluster, node) if purpose in COMMANDS else ""
            holders.append(Holder(node, purpose, parts.get("owner", ""), fix))
        slot = UpdateSlot.parse(self.slot_entry.value)
        if slot.node and slot.phase != "failed":
            holders.append(Holder(slot.node, UPDATE, slot.problem))
        return holders

    @property
    def unchanged(self) -> tuple[Op, ...]:
        """The checks that begin the transaction in which the lock is taken.

        Consul lets a worker check that a key does not exist only if it may write that key.
        """
        check = self.entry.unchanged(self.keys.restart_lock)
        if not self.slot_entry.index:
            return (check,)
        return check, self.slot_entry.unchanged(self.keys.update_slot)

    @property
    def checks_for_slot(self) -> tuple[Op, ...]:
        """Like `unchanged`, but for taking the update slot.

        Nobody checks the slot's key before it exists, so in that case the other key is changed too.
        """
        if self.slot_entry.index or self.entry.session:
            return self.unchanged
        return *self.unchanged, Op("set", self.keys.restart_lock, f"{self.entry.value} ")


def command_to_finish(command: str, directory: str, node: str) -> str:
    """Return the command line that ends the drain and the lock which one of COMMANDS has left."""
    words = [] if command == "push" else [node]
    return shell_command("nodeagent", command, directory, *words)


def draining_command(marker: str) -> str:
    """Return the command that has written `paths.PUSH_DRAINED`; earlier releases leave it empty."""
    return marker.strip() if marker.strip() in COMMANDS else "push"


def describe_user(now: float) -> str:
    """Return who runs this command, where and when, for the value of a lock."""
    minute = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(now))
    return f"{user_and_host()}, {minute}"


def user_and_host() -> str:
    """Return who runs this command, and where. In CI, that is whoever has started the job."""
    variables = ("GITHUB_ACTOR", "GITLAB_USER_LOGIN", "SUDO_USER", "USER", "LOGNAME")
    user = next(filter(None, map(os.environ.get, variables)), "somebody")
    return one_line(f"{user} on {os.uname().nodename}")
