"""Decides on which node each volume of a stack is, and pins its services there.

Locations are recorded as described in shared/volumes/locations.py. A volume without a record gets
one before its service is deployed: the node that has the volume, or a chosen node if it is new.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from nodeagent.core.errors import Problem
from nodeagent.laptop.deploy.stack import Stack
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups import backup_volumes, holds
from nodeagent.shared.records.volume_records import LOCATION_PREFIX, location_constraint
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.problems import find_problems, label_command


@dataclass
class Pins:
    """The plan for one stack, which `make` fills in. It changes nothing."""

    stack: Stack
    locations: Locations
    directory: ClusterDirectory
    unlisted: Collection[SwarmNode] = ()  # not in machines.txt, so an autoscaler may destroy them
    problems: list[Problem] = field(default_factory=list)
    constraints: list[tuple[SwarmService, str]] = field(default_factory=list)
    records: dict[str, SwarmNode] = field(default_factory=dict)  # to write, by the volume
    new_volumes: set[str] = field(default_factory=set)

    def make(self) -> Pins:
        services = list(self.stack.services.values())
        for service in services:
            self._check_present_state(service)
        pending = [each for each in services if self._volumes(each)]
        while pending:
            # A new volume follows the existing ones that share a service with it.
            service = min(pending, key=lambda each: not any(map(self._homes, self._volumes(each))))
            pending.remove(service)
            self._place(service)
            self.constraints += [(service, pin) for pin in self._missing_pins(service)]
        return self

    def _volumes(self, service: SwarmService) -> list[str]:
        return self.locations.volumes_of(service)

    def _missing_pins(self, service: SwarmService) -> list[str]:
        written = {each.replace(" ", "") for each in service.template.constraints}
        return [
            pin for pin in map(location_constraint, self._volumes(service)) if pin not in written
        ]

    def _refuse(self, service: SwarmService, message: str, hint: str) -> None:
        self.problems.append(self.stack.problem(service, message, hint))

    def _check_present_state(self, service: SwarmService) -> None:
        """A deployment must not end a restore's hold, or abandon the writes to a stray copy."""
        locations = self.locations
        present = next(
            (each for each in locations.swarm.services if each.name == service.name), None
        )
        sources = [mount.source for mount in backup_volumes.backed_up_mounts(service)]
        if (present and holds.is_held(present)) or any(map(locations.is_being_restored, sources)):
            hint = f"wait for its end; see {self.directory.command('status')}"
            self._refuse(service, "a restore or a move of its data has not finished", hint)
        elif present and locations.wrong_nodes(present) and self._missing_pins(service):
            hint = (
                f"choose the copy to keep; see {self.directory.command('diagnose', service.name)}"
            )
            for problem in find_problems(locations, str(self.directory.path)):
                if problem.service == service.name and problem.is_fault:
                    self._refuse(service, problem.message, hint)

    def _homes(self, volume: str) -> list[SwarmNode]:
        """Return the nodes that have a volume's record, or else a copy of it."""
        if volume in self.records:
            return [self.records[volume]]
        if self.locations.is_recorded(volume):
            return self.locations.nodes_of(volume)
        return self.locations.candidates(volume) or self.locations.nodes_with_copy(volume)

    def _place(self, service: SwarmService) -> None:
        locations, volumes = self.locations, self._volumes(service)
        if any(place and locations.is_lost(place) for place in map(locations.location_of, volumes)):
            return None  # it stays pending, and `diagnose` prints the command that restores it
        nodes = _allowed([service], locations.swarm.nodes)
        is_placed = False
        for volume in volumes:
            homes = self._homes(volume)
            possible = [node for node in nodes if node in homes]
            if not possible and (not homes or locations.was_never_created(volume)):
                self.new_volumes.add(volume)
                continue
            if not possible:
                return self._refuse_other_node(service, volume, homes, nodes)
            is_running = bool(locations.candidates(volume))
            if not locations.is_recorded(volume) and (homes if is_running else possible)[1:]:
                return self._refuse_ambiguous(service, volume, homes)
            nodes, is_placed = possible, True
        if not is_placed:
            users = self._sharing_with(service)
            nodes = [node for node in _allowed(users, nodes) if _is_available(node)]
            if not nodes:
                keys = " and ".join(map(self.stack.key_of, users))
                message = f"no ready, active node meets the constraints of {keys}"
                return self._refuse(
                    service, message, f"a node is needed for the volume {volumes[0]}"
                )
        node = min(nodes, key=self._preference)
        for volume in volumes:
            if volume in self.new_volumes or not locations.is_recorded(volume):
                self.records.setdefault(volume, node)
        return None

    def _sharing_with(self, service: SwarmService) -> list[SwarmService]:
        """Return the services that have to run on the same node, including this one."""
        group = [service]
        for member in group:
            own = set(self._volumes(member))
            others = [each for each in self.stack.services.values() if each not in group]
            group += [each for each in others if own.intersection(self._volumes(each))]
        return group

    def _preference(self, node: SwarmNode) -> tuple[bool, int, bool, str]:
        """Spread the volumes, and keep the load off the servers if possible."""
        count = sum(label.startswith(LOCATION_PREFIX) for label in node.labels)
        count += list(self.records.values()).count(node)
        return node in self.unlisted, count, node.role != "worker", node.name

    def _refuse_other_node(
        self, service: SwarmService, volume: str, homes: list[SwarmNode], nodes: list[SwarmNode]
    ) -> None:
        unmet = " and ".join(each.text for each in pins.unmet_constraints(service, homes[0]))
        reason = f"which the constraint {unmet} excludes" if unmet else "but not its other volumes"
        hints = ["remove that constraint, because deploy pins the service"] * bool(unmet)
        targets = [node.name for node in nodes if _is_available(node)]
        for user in self.locations.users.get(volume, [])[:1] if targets else ():
            move = self.directory.command("move", user.name, targets[0])
            hints.append(f"to move the volume, run: {move}")
        message = f"its volume {volume} is on {homes[0].name}, {reason}"
        self._refuse(service, message, "; or, ".join(hints))

    def _refuse_ambiguous(self, service: SwarmService, volume: str, homes: list[SwarmNode]) -> None:
        names = " and ".join(sorted(node.name for node in homes))
        ssh = self.directory.command("ssh")
        hints = [
            f"if it is on {node.name}, run: {ssh} -- {label_command('add', [volume], node)}"
            for node in homes[: pins.MAX_CHOICES]
        ]
        message = f"{names} each have a copy of {volume}, and it is not known which is the live one"
        self._refuse(service, message, "; ".join(hints))


def _allowed(services: Sequence[SwarmService], nodes: Sequence[SwarmNode]) -> list[SwarmNode]:
    return [node for node in nodes if not any(pins.unmet_constraints(s, node) for s in services)]


def _is_available(node: SwarmNode) -> bool:
    return node.state == "ready" and node.availability == "active"
