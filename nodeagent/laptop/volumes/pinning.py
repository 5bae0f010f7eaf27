"""Connects shared/volumes/pin_plan.py to a cluster over SSH, for `adopt` and `recover`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nodeagent.core.errors import HostError
from nodeagent.laptop.disruption import read_data
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import ShellAccess
from nodeagent.laptop.ssh.parallel import CHANGE_TIMEOUT_S, in_parallel
from nodeagent.laptop.ssh.swarm_report import read_swarm
from nodeagent.laptop.volumes import pins_on_node
from nodeagent.machine.model import Pin
from nodeagent.machine.protocols import Clock
from nodeagent.shared.records.volume_records import AnonymousVolume
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import NOTHING_SHARED, SharedStorage
from nodeagent.shared.volumes.pin_plan import PinPlan, ensure_pins, plan_pins


def plan(cluster: ShellAccess, swarm: SwarmListing, machines: Mapping[str, Target]) -> PinPlan:
    """Ask these machines, by their nodes' names, for their storage, and return the plan."""
    if not swarm.services:
        return PinPlan()

    def ask(machine: Target) -> tuple[SharedStorage, Sequence[AnonymousVolume]]:
        try:
            return read_data(cluster, machine)
        except HostError:  # all its data then counts as local
            return NOTHING_SHARED, ()

    answers = dict(zip(machines, in_parallel(ask, list(machines.values())), strict=True))
    shared = [storage for storage, _ in answers.values()]
    anonymous = {name: volumes for name, (_, volumes) in answers.items()}
    return plan_pins(swarm, SharedStorage.union(shared), anonymous)


def list_swarm(cluster: ShellAccess, manager: Target) -> SwarmListing:
    """Raises HostError if the manager has no leader."""
    swarm = read_swarm(cluster, manager).listing
    if not swarm.nodes:
        raise HostError("list the services on", manager.name, "its Swarm has no leader")
    return swarm


def ensure(cluster: ShellAccess, manager: Target, pins: Sequence[Pin], clock: Clock) -> None:
    node = cluster.shell.node(manager, timeout_s=CHANGE_TIMEOUT_S)

    def add(_swarm: SwarmListing, pin: Pin) -> None:
        node.call(pins_on_node.add_pin, pin)

    ensure_pins(pins, clock, lambda: list_swarm(cluster, manager), add)
