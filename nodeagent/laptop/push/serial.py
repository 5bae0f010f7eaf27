"""Prevents an outdated copy of the cluster directory from undoing later pushes.

As with Terraform's state, each push that changes something has a serial number. It is written to
the servers, and then to the directory's file `serial`, which is committed to git together with the
settings. Each node records which push last changed each of its settings. A copy of the directory
may change a setting only if it has seen that push.

A copy that has the same settings, and lacks only the serial, is therefore not refused. This lets
any copy resume a push that was killed.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import field
from pathlib import Path

from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.push.lock import PushLock
from nodeagent.laptop.push.plan import NodePlan, describe_change
from nodeagent.laptop.push.push_on_node import record_serials
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.parallel import in_parallel
from nodeagent.spec import editing

FILE_HEADER = "# The last push that this directory has seen. nodeagent writes this; commit it.\n"
MAX_SERIAL = 10**9  # a higher serial from a node is ignored
_ID = "[0-9a-f]{1,32}"


@frozen_dataclass
class Push:
    """One push. Two copies that reach different servers can assign the same serial."""

    serial: int = 0
    id: str = ""  # tells such pushes apart; in the directory, "" stands for all with this serial
    owner: str = ""

    def follows(self, other: Push) -> bool:
        """Whether a directory whose last push is this one has seen `other`."""
        if self.serial == other.serial:
            return self.id in ("", other.id)
        return self.serial > other.serial

    def __str__(self) -> str:
        return f"push {self.serial} by {one_line(self.owner[:100])}"


@frozen_dataclass
class _LastPushes:
    """paths.PUSH_CHANGED, by the settings' dotted keys; and paths.PUSH_SERIALS, by nodes' names."""

    pushes: Mapping[str, Push] = field(default_factory=dict)


def refuse_outdated_copy(cluster: RemoteCluster, plans: Sequence[NodePlan]) -> None:
    """Raise RefusedError if the directory would undo a push that it has not seen."""
    directory = cluster.directory
    seen = read(directory)
    undone: dict[tuple[Push, str], list[str]] = {}  # the names of the nodes
    for push, node, change in _overridden_pushes(cluster, plans):
        if not seen.follows(push):
            undone.setdefault((push, change), []).append(node)
    if not undone:
        return
    lines = "".join(
        f"  {', '.join(nodes)}: {change} ({push})\n" for (push, change), nodes in undone.items()
    )
    newest = max(push.serial for push, _ in undone)
    overwrite = f"echo {newest} >{shell_command(_file(directory))}"
    raise RefusedError(
        f"{directory.path} is an older copy of the cluster's directory, and would undo this:\n"
        f"{lines}"
        "To keep that, update this copy and run this again: git pull, once the one who pushed has "
        "committed.\n"
        f"To undo it on purpose, as after git revert, first run:",
        overwrite,
    )


def _overridden_pushes(
    cluster: RemoteCluster, plans: Sequence[NodePlan]
) -> Iterator[tuple[Push, str, str]]:
    """Yield each earlier push that the directory disagrees with, the node, and the difference.

    This includes settings that are not changed now: with a new serial, this copy could change them
    later.
    """
    for plan in plans:
        last_pushes = _parse(plan.state.changed_json)
        for change in (*plan.merge.changes, *plan.merge.postponed):
            push = last_pushes.get(editing.dotted(change.key))
            if push is not None:
                yield push, plan.machine.name, describe_change(change)
    planned = {plan.machine for plan in plans}
    by_node = _servers_record(plans)
    for machine in cluster.machines:
        if machine not in planned and machine.name in by_node:
            yield by_node[machine.name], machine.name, "any of its settings, since it is left out"


def begin_serial(cluster: RemoteCluster, plans: Sequence[NodePlan], lock: PushLock) -> Push:
    """Assign a serial to this push, and return it; raises HostError.

    Call `refuse_outdated_copy` first. If no setting changes, the directory only receives the serial
    of the last push.
    """
    directory = cluster.directory
    by_node = _servers_record(plans)
    last = _newest([read(directory), *by_node.values()])
    changing = [plan.machine.name for plan in plans if pushed_keys(directory, plan)]
    if not changing:
        _write(directory, last)
        return last
    push = Push(last.serial + 1, lock.id, lock.owner)
    text = json_records.dump(_LastPushes(by_node | dict.fromkeys(changing, push)))
    lock.confirm()
    in_parallel(
        lambda server: cluster.shell.node(server, operation="set up").call(record_serials, text),
        [plan.machine for plan in plans if plan.machine.role == "server"],
    )
    _write(directory, push)
    cluster.say(f"This is push {push.serial}. If you use git, commit {_file(directory)}, too.")
    return push


def pushed_keys(directory: ClusterDirectory, plan: NodePlan) -> list[str]:
    """Return the dotted keys of the settings that this push sets on a node.

    A new machine was installed with the settings in its own file, so the first push records those
    too.
    """
    merge = plan.merge
    keys = [editing.dotted(key) for key in merge.pushed_keys]
    own_keys = directory.node_yaml(plan.machine.name).dotted_keys
    own_sections = tuple(f"{key}." for key in own_keys)
    differing = {each.key for each in (*merge.local_edits, *merge.postponed)}
    recorded = _parse(plan.state.changed_json)
    for key in merge.merged:
        name = editing.dotted(key)
        if f"{name}.".startswith(own_sections) and key not in differing and name not in recorded:
            keys.append(name)
    return keys


def changed_text(directory: ClusterDirectory, plan: NodePlan, push: Push) -> str:
    """Return the new content of paths.PUSH_CHANGED for a node that this push has changed."""
    pushed = dict.fromkeys(pushed_keys(directory, plan), push)
    return json_records.dump(_LastPushes(_parse(plan.state.changed_json) | pushed))


def read(directory: ClusterDirectory) -> Push:
    """Return the last push that the directory has seen; raises UsageError."""
    text = re.sub("#.*", "", directory.files.read(_file(directory)) or "").strip()
    found = re.fullmatch(f"([0-9]{{1,10}})(?: +({_ID}))?", text or "0")
    if found is None:
        raise UsageError(
            f"{_file(directory)} has no serial: after a merge in git, leave only the highest "
            "number in it; otherwise remove the file"
        )
    return Push(int(found[1]), found[2] or "")


def _write(directory: ClusterDirectory, push: Push) -> None:
    if push.serial > read(directory).serial:
        directory.files.write(_file(directory), f"{FILE_HEADER}{push.serial} {push.id}\n", 0o644)


def _file(directory: ClusterDirectory) -> Path:
    return directory.path / "serial"


def _servers_record(plans: Sequence[NodePlan]) -> dict[str, Push]:
    """Return the last push for each node, from all servers: one that was down may lack some."""
    merged: dict[str, Push] = {}
    for plan in plans:
        if plan.machine.role == "server":
            for name, push in _parse(plan.state.serials_json).items():
                merged[name] = _newest([merged.get(name, push), push])
    return merged


def _newest(pushes: Iterable[Push]) -> Push:
    return max(pushes, key=lambda push: push.serial)


def _parse(text: str) -> dict[str, Push]:
    record = json_records.parse(_LastPushes, text) or _LastPushes()
    return {
        name: push
        for name, push in record.pushes.items()
        if 0 < push.serial < MAX_SERIAL and re.fullmatch(_ID, push.id)
    }
