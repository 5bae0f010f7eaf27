"""The record of a service whose next task could start without its data, and how to pin it."""

from __future__ import annotations

from collections import Counter

from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.shared.records.kv_keys import Name, is_name
from nodeagent.shared.records.volume_records import AnonymousVolume
from nodeagent.shared.volumes import pins


@frozen_dataclass
class Pinning:
    """How to pin a service's tasks to their current nodes, without restarting any of them."""

    commands: tuple[str, ...]  # to run on a server
    stack_line: str  # for the service's `deploy`, or the next deployment would undo it
    constraint: str
    limit: int  # the new `max_replicas_per_node`; 0: unchanged
    label: str  # that the constraint requires of each of those nodes; "" if it names the node


@frozen_dataclass
class AnonymousData:
    """An anonymous volume with data, in the form that workers may read."""

    name: Name
    parts: tuple[Name, ...]  # of its target

    @classmethod
    def of(cls, volume: AnonymousVolume) -> AnonymousData:
        parts = volume.target.strip("/").split("/")
        return cls(volume.name, tuple(each if is_name(each) else "" for each in parts))

    @property
    def path(self) -> str:
        """Its target; "" if that has characters that such a record cannot hold."""
        return "/" + "/".join(self.parts) if all(self.parts) else ""

    def __str__(self) -> str:
        return "/" + "/".join(each or "…" for each in self.parts)


@frozen_dataclass
class LocalData:
    """A service that could start away from its data. It holds only names, as workers read it."""

    service: Name
    node: Name  # where the service has data
    # Of each task's node, spelled as a constraint needs it. With `is_stopped`, of `node`, and only
    # if the service could simply be pinned there.
    hostnames: tuple[Name, ...]
    label: Name = ""  # the node label that records where its volume is
    other_node: Name = ""  # another node on which it could run
    lacks_limit: bool = False  # once it is pinned, scaling it up would start a second writer
    anonymous: tuple[AnonymousData, ...] = ()  # if there are any, no new task has its data
    # These three are set only together with `anonymous`.
    stack: Name = ""
    is_global: bool = False
    tasks_with_data: int = 0  # on all nodes

    references: tuple[Name, ...] = ()  # of its nodes, if `docker node` would refuse a host name
    is_stopped: bool = False  # `anonymous` are the volumes of a task that no longer runs
    awaits_deploy: bool = False  # only then: `deploy` can start the service on these volumes

    @property
    def anonymous_place(self) -> str:
        """Complete "it has data" for a service with anonymous volumes."""
        noun = "anonymous volumes" if self.anonymous[1:] else "an anonymous volume"
        if self.is_stopped:
            noun += " of a stopped task"
        return f"in {noun} at {' and '.join(map(str, self.anonymous))} on {self.node}"

    @property
    def pinning(self) -> Pinning | None:
        """How to pin the service; None if its nodes run different numbers of its tasks."""
        tasks_by_node = Counter(self.hostnames)
        if len(set(tasks_by_node.values())) != 1:
            return None
        if len(tasks_by_node) == 1:
            constraint = f"node.hostname=={self.hostnames[0]}"
            if self.label:
                constraint = f"node.labels.{self.label}==true"
            options = [pins.LIMIT_OPTION] if self.lacks_limit else []
            stack_line = _placement(constraint, ", max_replicas_per_node: 1" if options else "")
            command = pins.update_command(self.service, "--constraint-add", constraint, *options)
            return Pinning((command,), stack_line, constraint, int(self.lacks_limit), self.label)
        label, limit = f"{self.service}.data", tasks_by_node[self.hostnames[0]]
        commands = [
            shell_command("docker", "node", "update", "--label-add", f"{label}=true", node)
            for node in self.references or tasks_by_node
        ]
        constraint = f"node.labels.{label}==true"
        options = ["--constraint-add", constraint, f"--replicas-max-per-node={limit}"]
        commands.append(pins.update_command(self.service, *options))
        stack_line = _placement(constraint, f", max_replicas_per_node: {limit}")
        return Pinning(tuple(commands), stack_line, constraint, limit, label)


def _placement(constraint: str, more_keys: str = "") -> str:
    return one_line(f"placement: {{constraints: [{constraint}]{more_keys}}}")
