"""Plans `undeploy`, without side effects: what belongs to a stack, and which of it has to stay."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import PurePosixPath

from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.laptop.deploy.observe import Observation
from nodeagent.laptop.deploy.plan.object_plan import used_files
from nodeagent.laptop.deploy.releases.releases import History
from nodeagent.laptop.deploy.target import NodeListings
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import STACK_LABEL, Mount, SwarmService
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.shared.backups.backup_volumes import is_source_of, mounts
from nodeagent.shared.records.release_records import RELEASE_LABEL
from nodeagent.shared.volumes.mounts import classify

Use = tuple[SwarmService, Mount]
Containers = Mapping[str, Sequence[str]]  # their names, by the source of a mount


@frozen_dataclass
class StackObject:
    """A network, config or secret, or one node's copy of a volume."""

    kind: str
    name: str
    node: str = ""
    stays_because: str = ""
    needs_backup: bool = False
    is_old_copy: bool = False  # a move has left it behind, and has backed it up

    def __str__(self) -> str:
        kind = "old copy of the volume" if self.is_old_copy else self.kind
        return f"{kind} {self.name}" + f" on {self.node}" * bool(self.node)


@frozen_dataclass
class Removal:
    """Everything that is left of a stack."""

    services: Sequence[SwarmService]
    objects: Sequence[StackObject]
    volumes: Sequence[StackObject]
    releases: Sequence[str]  # the names of their configs, the oldest first
    unasked: Sequence[str]  # the nodes whose volumes are not known

    @property
    def is_empty(self) -> bool:
        return not (self.services or self.objects or self.volumes or self.releases)

    @property
    def removed_volumes(self) -> list[StackObject]:
        return [each for each in self.volumes if not each.stays_because]

    def lines(self) -> Iterator[str]:
        yield from (one_line(f"service {each.name}: remove") for each in self.services)
        for each in (*self.objects, *self.volumes):
            outcome = f"stays, {each.stays_because}" if each.stays_because else "remove"
            yield one_line(f"{each}: {outcome}")
        if self.releases:
            yield "The stack's stored releases are removed too."
        if self.unasked:
            yield f"Warning: it is not known which volumes are on {', '.join(self.unasked)}."


def plan_removal(
    seen: Observation, nodes: Mapping[str, NodeListings], history: History, *, with_volumes: bool
) -> Removal:
    stack, services = history.stack, sorted(seen.swarm.services, key=lambda each: each.name)
    own = [each for each in services if each.stack == stack]
    others = [each for each in services if each.stack != stack]
    latest = history.current.content.swarm_services if history.current else []
    earlier = [service for each in history.releases for service in each.content.swarm_services]
    finder = _VolumeFinder(stack, _Users([*own, *latest]), _Users(earlier), _Users(others))
    volumes = []
    for node in sorted(nodes):
        for volume in finder.on_node(node, nodes[node]):
            reason = volume.stays_because or ("" if with_volumes else "without --volumes")
            volumes.append(replace(volume, stays_because=reason))
    releases = [
        (entry.get("CreatedAt", ""), entry["Spec"]["Name"])
        for entry in seen.engine.files.get("config", ())
        if _stack_of(entry["Spec"]) == stack and RELEASE_LABEL in entry["Spec"]["Labels"]
    ]
    unasked = sorted({node.name for node in seen.swarm.nodes} - nodes.keys())
    objects = list(_objects(stack, seen, others))
    return Removal(own, objects, volumes, [name for _, name in sorted(releases)], unasked)


def _stack_of(spec: JsonObject) -> str:
    return str(nested_object(spec, "Labels").get(STACK_LABEL, ""))


def _because_of(users: Sequence[str]) -> str:
    return f"because {users[0]} uses it" if users else ""


def _objects(
    stack: str, seen: Observation, others: Sequence[SwarmService]
) -> Iterator[StackObject]:
    users: dict[tuple[str, str], list[str]] = {}  # by a network's id, or by a file's name
    for service in others:
        networks = [("network", each.network_id) for each in service.networks]
        for key in (*networks, *used_files([service])):
            users.setdefault(key, []).append(service.name)
    for network in sorted(seen.engine.networks, key=lambda each: str(each["Name"])):
        if _stack_of(network) == stack and network.get("Scope") == "swarm":
            reason = _because_of(users.get(("network", network["Id"]), ()))
            yield StackObject("network", network["Name"], stays_because=reason)
    for kind, entries in seen.engine.files.items():
        for spec in sorted((each["Spec"] for each in entries), key=lambda each: each["Name"]):
            if _stack_of(spec) == stack and RELEASE_LABEL not in spec["Labels"]:
                reason = _because_of(users.get((kind, spec["Name"]), ()))
                yield StackObject(kind, spec["Name"], stays_because=reason)


class _Users:
    """Finds the mounts of a volume among those of some services."""

    def __init__(self, services: Sequence[SwarmService]) -> None:
        self.names = {service.name for service in services}
        self._by_source: dict[str, list[Use]] = {}
        self._with_templates: list[Use] = []
        self._by_directory: dict[PurePosixPath, list[SwarmService]] = {}
        for service in services:
            for mount in service.template.mounts:
                if "{{" in mount.source:
                    self._with_templates.append((service, mount))
                else:
                    self._by_source.setdefault(mount.source.rstrip("/"), []).append(
                        (service, mount)
                    )
                path = PurePosixPath(mount.source)
                for directory in (path, *path.parents) if path.is_absolute() else ():
                    self._by_directory.setdefault(directory, []).append(service)

    @property
    def names_by_source(self) -> dict[str, list[str]]:
        return {source: [it.name for it, _ in uses] for source, uses in self._by_source.items()}

    def mounts_of(self, volume: Volume) -> list[Use]:
        uses = (*self._by_source.get(volume.name, ()), *self._with_templates)
        return [(user, mount) for user, mount in uses if is_source_of(mount.source, volume.name)]

    def names_for(self, volume: Volume) -> list[str]:
        """Include the services that mount the volume's directory by its path."""
        by_path = self._by_directory.get(PurePosixPath(volume.mount_point or "/dev/null"), ())
        return sorted(each.name for each in (*by_path, *(it for it, _ in self.mounts_of(volume))))


@frozen_dataclass
class _VolumeFinder:
    """Finds a stack's volumes by their label, and by the mounts of its services and releases.

    A volume that existed before the stack, such as one from Compose, does not have the label.
    """

    stack: str
    current: _Users  # the stack's services, and those of its last release
    earlier: _Users
    others: _Users  # of the cluster

    def on_node(self, node: str, listed: NodeListings) -> Iterator[StackObject]:
        containers = self._foreign_containers(listed)
        by_path = self._users_by_path(listed, containers)
        for volume in sorted(map(Volume, listed.volumes), key=lambda each: each.name):
            # The last release decides whether a volume is external or disposable.
            users = self.current if self.current.names_for(volume) else self.earlier
            is_used = bool(users.names_for(volume))
            if volume.is_anonymous or not (is_used or _stack_of(volume.data) == self.stack):
                continue
            uses = users.mounts_of(volume)
            reason = self._why_it_stays(
                volume, uses, [*containers.get(volume.name, ()), *by_path.get(volume.name, ())]
            )
            needs_backup = any(classify(*use) == "data" for use in uses)
            if not is_used:
                needs_backup = mounts(_mounting(volume), volume.name)
            is_old = volume.name in listed.blocked
            yield StackObject(
                "volume", volume.name, node, reason, needs_backup and not is_old, is_old
            )

    def _foreign_containers(self, listed: NodeListings) -> dict[str, list[str]]:
        """Return the names of the containers that are not the stack's, by each of their volumes."""
        own = self.current.names | self.earlier.names
        names: dict[str, list[str]] = {}
        for container in map(ListedContainer, listed.containers):
            if container.service not in own and _stack_of(container.data) != self.stack:
                for mount in container.mounts:
                    names.setdefault(mount.source, []).append(container.name)
        return names

    def _users_by_path(self, listed: NodeListings, containers: Containers) -> Containers:
        """Return the others that mount a volume's directory, by whichever path and link."""
        node, found = listed.paths, dict[str, list[str]]()
        own = {node.directory(name): name for name, it in node.volumes.items() if not it.is_bind}
        for source, users in (*self.others.names_by_source.items(), *containers.items()):
            directory = PurePosixPath(node.directory(source))
            for name in filter(None, map(own.get, map(str, (directory, *directory.parents)))):
                found.setdefault(name, []).extend(users)
        return found

    def _why_it_stays(self, volume: Volume, uses: Sequence[Use], containers: Sequence[str]) -> str:
        if any(mount.volume_labels.get(STACK_LABEL) != self.stack for _, mount in uses):
            return "because it is external"
        if _stack_of(volume.data) not in ("", self.stack):
            return f"because the stack {_stack_of(volume.data)} has created it"
        if volume.driver != "local":
            return "because its plugin might delete data that has no backup"
        return _because_of([*self.others.names_for(volume), *containers])


def _mounting(volume: Volume) -> SwarmService:
    """Return a service that mounts a volume as it is, to apply the rules for backups to it."""
    options = {"Labels": volume.labels, "DriverConfig": {"Options": volume.options}}
    mount = {"Type": "volume", "Source": volume.name, "VolumeOptions": options}
    return SwarmService.with_spec({"TaskTemplate": {"ContainerSpec": {"Mounts": [mount]}}})
