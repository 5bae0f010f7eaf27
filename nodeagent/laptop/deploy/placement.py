"""Decides on which node each volume of a stack is, so that its services can be pinned there.

A volume without a record gets one before its service is deployed: the node that has the volume, or
a chosen node if it is new. This module has no side effects.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.backup_volumes import is_pinned, named_volumes
from nodeagent.shared.records.volume_records import LOCATION_PREFIX
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.judge import VolumeFacts
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import tasks_per_node
from nodeagent.shared.volumes.problems import label_command

Records = Mapping[str, SwarmNode]  # the labels to write, by the volume


@frozen_dataclass
class VolumeRefusal:
    """Why a service cannot be deployed. A line of `advice` that is indented is a command."""

    service: SwarmService
    message: str
    advice: Sequence[str] = ()


@frozen_dataclass
class Placement:
    """Places the volumes of one stack file."""

    services: Sequence[SwarmService]
    facts: Mapping[str, VolumeFacts]
    locations: Locations
    directory: ClusterDirectory
    unlisted: Collection[SwarmNode]  # not in machines.txt, so an autoscaler may destroy them

    def decide(self) -> tuple[Records, list[VolumeRefusal]]:
        records: dict[str, SwarmNode] = {}
        refusals = []
        pending = [service for service in self.services if self.pinned_volumes(service)]
        while pending:
            # A new volume follows the existing ones that share a service with it.
            service = max(pending, key=lambda each: self._has_home(each, records))
            pending.remove(service)
            decision = self._place(service, records)
            if isinstance(decision, VolumeRefusal):
                refusals.append(decision)
            else:
                records |= decision
        return records, refusals

    def pinned_volumes(self, service: SwarmService) -> list[str]:
        """Return the volumes to which a service is pinned, because they have one live copy."""
        if service.is_global:
            return []
        volumes = named_volumes(service, self.locations.shared)
        if service.replicas == 1 or is_pinned(service):
            return volumes
        return [each for each in volumes if self._has_one_copy(self.facts[each], service)]

    def _has_one_copy(self, volume: VolumeFacts, service: SwarmService) -> bool:
        """Decide for a service with several replicas, or none. New replicas each get a copy."""
        users = [each for each in self.services if volume.name in named_volumes(each)]
        if any(each.replicas == 1 and not each.is_global for each in users):
            return True
        is_spread = service.replicas > 1 and tasks_per_node(service) > 0
        if self.locations.is_per_node(volume.name):
            return volume.location is not None and not is_spread and bool(volume.users)
        if volume.status == "unrecorded":
            return service.replicas == 0 or (len(volume.homes) == 1 and not is_spread)
        return service.replicas == 0 or volume.status != "new" or bool(volume.homes)

    # -- One service

    def _place(self, service: SwarmService, decided: Records) -> Records | VolumeRefusal:
        """Return the records that a service's volumes still need, given those of other services."""
        volumes = [self.facts[name] for name in self.pinned_volumes(service)]
        if any(volume.status == "lost" for volume in volumes):
            return {}  # it stays pending, and `diagnose` prints the command that restores it
        nodes = _allowed([service], self.locations.swarm.nodes)
        is_placed = False
        for volume in volumes:
            homes = _homes(volume, decided)
            possible = [node for node in nodes if node in homes]
            if not possible and volume.status == "new" and volume.name not in decided:
                continue
            if not possible:
                return self._on_other_node(service, volume, homes, nodes)
            if volume.name not in decided and self._is_ambiguous(volume, possible):
                return self._ambiguous(service, volume)
            nodes, is_placed = possible, True
        if not is_placed:
            users = self._sharing_with(service)
            nodes = list(filter(_is_available, _allowed(users, nodes)))
            if not nodes:
                names = " and ".join(each.name for each in users)
                message = f"no ready, active node meets the constraints of {names}"
                return VolumeRefusal(service, f"{message}, and one is needed for {volumes[0].name}")
        node = min(nodes, key=lambda each: self._preference(each, decided))
        unrecorded = [each for each in volumes if each.status in ("new", "unrecorded", "per-node")]
        homes = [node] if unrecorded else nodes
        if 0 < tasks_per_node(service) * len(homes) < service.replicas:
            return self._too_few_copies(service, volumes, homes)
        return {each.name: node for each in unrecorded if each.name not in decided}

    def _has_home(self, service: SwarmService, decided: Records) -> bool:
        return any(_homes(self.facts[name], decided) for name in self.pinned_volumes(service))

    def _is_ambiguous(self, volume: VolumeFacts, possible: Sequence[SwarmNode]) -> bool:
        """Constraints may select one of several copies, unless a task has used another one."""
        if volume.status not in ("unrecorded", "per-node"):
            return False
        is_in_use = bool(self.locations.candidates(volume.name))
        return len(volume.homes if is_in_use else possible) > 1

    def _sharing_with(self, service: SwarmService) -> list[SwarmService]:
        """Return the services that have to run on the same node, including this one."""
        group = [service]
        for member in group:
            own = set(self.pinned_volumes(member))
            others = [each for each in self.services if each not in group]
            group += [each for each in others if own.intersection(self.pinned_volumes(each))]
        return group

    def _preference(self, node: SwarmNode, decided: Records) -> tuple[bool, int, bool, str]:
        """Spread the volumes, and keep the load off the servers if possible."""
        count = sum(label.startswith(LOCATION_PREFIX) for label in node.labels)
        count += list(decided.values()).count(node)
        return node in self.unlisted, count, node.role != "worker", node.name

    # -- Refusals

    def _on_other_node(
        self,
        service: SwarmService,
        volume: VolumeFacts,
        homes: Sequence[SwarmNode],
        allowed: Sequence[SwarmNode],
    ) -> VolumeRefusal:
        if not homes:  # a restore has yet to choose its node
            return VolumeRefusal(service, f"its volume {volume.name} is not on any node yet")
        unmet = " and ".join(each.text for each in pins.unmet_constraints(service, homes[0]))
        reason = f"which the constraint {unmet} excludes" if unmet else "but not its other volumes"
        advice = ["Remove that constraint, because deploy pins the service."] if unmet else []
        targets = list(filter(_is_available, allowed))
        if targets and volume.location:
            subject = volume.users[0].name if volume.users else f"volume/{volume.name}"
            advice.append(f"{'Or move' if advice else 'Move'} the volume first:")
            advice.append(f"  {self.directory.command('move', subject, targets[0].name)}")
        return VolumeRefusal(
            service, f"its volume {volume.name} is on {homes[0].name}, {reason}", advice
        )

    def _ambiguous(self, service: SwarmService, volume: VolumeFacts) -> VolumeRefusal:
        names = " and ".join(sorted(node.name for node in volume.homes))
        advice = []
        for node in volume.homes[: pins.MAX_CHOICES]:
            advice += [f"If it is on {node.name}:", self._label_command([volume], node)]
        message = f"{names} each have a copy of {volume.name}"
        return VolumeRefusal(
            service, f"{message}, and it is not known which is the live one", advice
        )

    def _too_few_copies(
        self, service: SwarmService, volumes: Sequence[VolumeFacts], homes: Sequence[SwarmNode]
    ) -> VolumeRefusal:
        limit, names = tasks_per_node(service), " and ".join(node.name for node in homes)
        others = _allowed([service], self.locations.swarm.nodes)
        others = [each for each in others if _is_available(each) and each not in homes]
        missing = -(-service.replicas // limit) - len(homes)
        advice = [f"Write `replicas: {limit * len(homes)}`."]
        if len(others) >= missing:
            advice.append("Or give the other replicas their own copies, which start empty:")
            advice += [self._label_command(volumes, node) for node in (*homes, *others[:missing])]
        message = f"its volume {volumes[0].name} is only on {names}"
        return VolumeRefusal(
            service, f"{message}, so not all {service.replicas} replicas can run", advice
        )

    def _label_command(self, volumes: Sequence[VolumeFacts], node: SwarmNode) -> str:
        command = label_command("add", [volume.name for volume in volumes], node)
        return f"  {self.directory.command('ssh')} -- {command}"


def _homes(volume: VolumeFacts, decided: Records) -> Sequence[SwarmNode]:
    return [decided[volume.name]] if volume.name in decided else volume.homes


def _allowed(services: Sequence[SwarmService], nodes: Sequence[SwarmNode]) -> list[SwarmNode]:
    return [node for node in nodes if not any(pins.unmet_constraints(s, node) for s in services)]


def _is_available(node: SwarmNode) -> bool:
    return node.state == "ready" and node.availability == "active"
