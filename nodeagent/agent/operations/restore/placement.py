"""Pins services to their volumes when a restore or a move takes the volumes to another node."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.transfer import pinning
from nodeagent.agent.features.volumes.transfer.restore_coordinator import UNBLOCK_TIMEOUT_S
from nodeagent.agent.operations.restore.waiting import POLL_S
from nodeagent.core.advice import Fix, Line
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.machine import polling
from nodeagent.machine.model import JsonObject
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import jobs
from nodeagent.shared.backups import backup_volumes
from nodeagent.shared.disruption import data_objection, find_anonymous_data, reported_anonymous
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.locations import Locations
from nodeagent.spec.spec import NodeSpec


def check_admitted(restore: VolumeRestore, swarm: SwarmListing) -> None:
    """Raise RefusedError unless the services can run on the target node once they are pinned."""
    node, commands = swarm.ready_node(restore.node), []
    for service in jobs.services_to_hold(swarm, restore):
        pinned = SwarmService.with_spec(pinning.pinned(service, restore))
        commands += pins.commands_to_admit(pinned, node) if node else []
    if commands:
        names = ", ".join(restore.services)
        heading = f"nothing was changed, because {names} cannot run on {restore.node}."
        lines: list[Line] = [f"{heading} To allow that, run this on a server first:"]
        raise RefusedError([*lines, *(Fix(each) for each in dict.fromkeys(commands))])


def check_anonymous_volumes(restore: VolumeRestore, locations: Locations) -> None:
    """Raise RefusedError if a task that would be replaced has data in an anonymous volume."""
    swarm = locations.swarm
    reported = reported_anonymous(locations.keys, locations.entries, swarm.nodes)
    found = find_anonymous_data(swarm, reported)
    replaced = []
    for data in found:
        is_on_its_nodes = data.node in (restore.node, restore.source)
        is_single = backup_volumes.is_single(swarm.by_name[data.service])
        if data.service in restore.services and (is_single or is_on_its_nodes):
            replaced.append(data)
    if objection := data_objection(replaced, found):
        raise RefusedError(objection.describe("Then run this again."))


def unpinned(restore: VolumeRestore, swarm: SwarmListing) -> list[tuple[SwarmService, JsonObject]]:
    """Return the services that lack their pin, each with the spec that has it."""
    specs = [
        (each, pinning.pinned(each, restore)) for each in jobs.services_to_hold(swarm, restore)
    ]
    return [(service, spec) for service, spec in specs if spec != service.spec]


def pin_services(spec: NodeSpec, host: Host, restore: VolumeRestore) -> None:
    """Pin the services; raises HostError. A task on the live copy keeps running."""
    for _ in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=UNBLOCK_TIMEOUT_S):
        records = ClusterRecords.read(spec, host)
        left = unpinned(restore, SwarmListing.read(host))
        if not left:
            return
        for service, pinned in left:
            if refusal := pinning.refusal_of(records, service):
                raise HostError("add a constraint to", service.name, refusal)
            for change in pinning.update(records, service, pinned, host.clock.now(), "pin it"):
                change.apply(host)
    raise HostError("add a constraint to", left[0][0].name, "something else keeps updating it")


def stack_file_lines(restore: VolumeRestore, swarm: SwarmListing) -> Iterator[str]:
    """Yield the edits that the stack files need, so that the next deployment finds the volumes."""
    for service in [swarm.by_name[name] for name in restore.services if name in swarm.by_name]:
        pinned = SwarmService.with_spec(pinning.pinned(service, restore))
        if pinned.template.constraints != service.template.constraints:
            replaced, pin = (
                pinning.single_node_constraints(service),
                pinning.pin_of(service, restore),
            )
            advice = pins.stack_file_advice(service.name, replaced, pin)
            yield f"{advice[0].upper()}{advice[1:]}"
