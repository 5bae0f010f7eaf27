"""Reaches the machines that a cluster's directory lists."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TypeVar

from nodeagent.core.errors import HostError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.ssh.install_and_wait import SshInstaller
from nodeagent.laptop.ssh.parallel import in_parallel
from nodeagent.laptop.ssh.refuse_wrong_machine import CheckedShell
from nodeagent.machine.protocols import Clock, RemoteShell

T = TypeVar("T")


@frozen_dataclass
class RemoteCluster:
    """A cluster as its owner's computer sees it; `say` prints a line of progress."""

    directory: ClusterDirectory
    machines: tuple[Target, ...]  # as in its list
    client: RemoteShell  # only for `shell`, which checks whom it reaches
    clock: Clock
    say: Callable[[str], None]
    say_aside: Callable[[str], None] | None = None  # where `say` would mix with JSON or a log

    @cached_property
    def shell(self) -> CheckedShell:
        return CheckedShell(self.client, self.directory, self.say_aside or self.say)

    @cached_property
    def installer(self) -> SshInstaller:
        return SshInstaller(self.shell, self.clock, self.say)

    @property
    def servers(self) -> list[Target]:
        return [machine for machine in self.machines if machine.role == "server"]

    def find_machine(self, name: str) -> Target | None:
        return next((each for each in self.machines if each.name.lower() == name.lower()), None)

    def machine(self, name: str) -> Target:
        """Return the machine of this name; raises UsageError if the list has none."""
        machine = self.find_machine(name)
        if machine is not None:
            return machine
        names = ", ".join(machine.name for machine in self.machines)
        raise UsageError(f"{self.directory.machines_file} has no {name}; it has {names}")

    def connect(self, left_out: Sequence[Target] = ()) -> None:
        """Log in to all other machines in parallel, for a verb that would reach them one by one."""
        machines = [machine for machine in self.machines if machine not in left_out]
        self.on_each(lambda machine: self.shell.connect(machine.ssh), machines)

    def on_each(
        self, action: Callable[[Target], T], machines: Sequence[Target]
    ) -> dict[Target, T | HostError]:
        """Call `action` for these machines in parallel; return its result or its error for each."""

        def attempt(machine: Target) -> T | HostError:
            try:
                return action(machine)
            except HostError as error:
                return error

        return dict(zip(machines, in_parallel(attempt, machines), strict=True))
