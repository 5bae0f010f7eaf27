"""A stand-in for `DeployTarget`. A task runs or ends after one listing.

Its nodes have volumes and directories, each of which is a set of words. The campaigns `deploy` and
`compose_behaviour` show on real Engines which tasks restart, and which files they find.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import yaml

from nodeagent.core import json_records
from nodeagent.core.errors import RefusedError
from nodeagent.laptop.deploy.deploy import Deployment, DeployRequest
from nodeagent.laptop.deploy.on_node import EngineFacts, RegistryAnswer, SendResult, ServiceRequest
from nodeagent.laptop.deploy.target import NodeListings
from nodeagent.machine.docker.data_on_node import AnonymousVolume, Disk, ImageContents, NodeImages
from nodeagent.machine.model import Entry
from nodeagent.machine.swarm.nodes import NodeDescription, SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.port_filter import PortFilter
from nodeagent.shared.records.volume_records import LocalVolumes, LocationHistory
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import classify_source, real_mounts
from tests.unit.expect import Said
from tests.unit.fakes import FakeClock
from tests.unit.histories.operators import Directory, only_about
from tests.unit.histories.swarm import StoredReleases
from tests.unit.laptop.cluster_model import ConsulStore
from tests.unit.laptop.deploy.stacks import stack_of

NODE = SwarmNode("alder", "alder", "manager", "ready")
WORKERS = [SwarmNode(name, name, "worker", "ready") for name in ("birch", "cedar")]


class SimulatedSwarm:
    server = NODE

    def __init__(self, *workers: SwarmNode) -> None:
        self.nodes = {node.name: node for node in (NODE, *workers)}
        #: By the node, and then by the volume or the path.
        self.disks: dict[str, dict[str, set[str]]] = {name: {} for name in self.nodes}
        self.space: dict[str, dict[str, Disk]] = {name: {} for name in self.nodes}  # likewise
        self.held: list[tuple[str, AnonymousVolume]] = []
        self.stopped: list[tuple[str, AnonymousVolume]] = []  # of the tasks that have crashed
        self.silent: set[str] = set()  # the nodes that do not answer over SSH
        self.taken_ports: dict[str, dict[str, str]] = {}  # by the node, and then by `80/tcp`
        self.port_filter = PortFilter()
        self.clock, self.numbers = FakeClock(), itertools.count(1)
        self.services: dict[str, dict[str, Any]] = {}
        self.tasks: list[dict[str, Any]] = []
        self.networks: list[dict[str, Any]] = []
        self.files: dict[str, list[Any]] = {"config": [], "secret": []}
        self.volumes: list[dict[str, Any]] = []
        self.digests: dict[str, str] = {}  # in the registry
        self.answers: dict[str, RegistryAnswer] = {}  # in place of a digest, or of silence
        self.contents: dict[str, ImageContents] = {}  # by the image, with or without a digest
        self.recorded = LocationHistory({}, ())  # which the agents keep
        self.full_disks: dict[str, str] = {}  # the mount point, by the node
        self.unloaded: dict[str, Collection[str]] = {}  # the nodes that lack an image
        self.retagged: set[tuple[str, str]] = set()  # nodes, each with a service
        self.examined: list[str] = []  # the nodes that the last deployment has asked about images
        self.changes: list[list[str]] = []  # of the last deployment, by the request
        self.runs: list[str] = []  # the service of each task that has started
        self.retired: list[str] = []  # by the last deployment; not among its `changes`
        self.has_lock = True
        self.logins: dict[str, str] = {}  # by the service
        self.said = Said()
        self.releases = StoredReleases()

    def deployment(self, text, *, name="shop", prune=False, overrides=(), **more) -> Deployment:
        stack, typed = (
            stack_of(name, yaml.safe_load(text), *overrides),
            ["nodeagent", "deploy", "demo", "f"],
        )
        stack = stack.pulling() if more.pop("pull", False) else stack
        request = DeployRequest(stack, typed, prune, 120, Mock(return_value=""), **more)
        self.changes, self.said, self.examined, self.retired = [], Said(), [], []
        return Deployment(
            request, self, Directory(Path("demo"), Mock()), self.clock, self.said.append
        )

    def plan(self, text, **options):
        deployment = self.deployment(text, **options)
        return deployment.plan(only_about(self.listing, [deployment.request.stack.name]))

    def deploy(self, text, **options) -> list[list[str]]:
        deployment = self.deployment(text, **options)
        swarm = only_about(self.listing, [deployment.request.stack.name])
        if not deployment.report_if_up(swarm, self.clock.now()):
            deployment.run(swarm)
        return self.changes

    @property
    def listing(self) -> SwarmListing:
        services, tasks = copy.deepcopy((list(self.services.values()), self.tasks))
        nodes = list(self.nodes.values())
        return SwarmListing(list(map(SwarmService, services)), list(map(SwarmTask, tasks)), nodes)

    def set_engine(self, node: str, version: str) -> None:
        description = NodeDescription({"Engine": {"EngineVersion": version}})
        self.nodes[node] = replace(self.nodes[node], description=description)

    def crash(self, service: str) -> None:
        """Replace a service's task. Its container stays, with its anonymous volumes."""
        [task] = [each for each in self.tasks if each["ServiceID"] == service]
        for path, source in task["Sources"].items():
            if source.startswith("anonymous"):
                volume = AnonymousVolume(service, source, path, "id", is_stopped=True)
                self.stopped.append((task["NodeID"], volume))
        task["Sources"] = self._mount(SwarmService(self.services[service]), task["NodeID"])

    def nodes_of(self, service: str) -> list[str]:
        return sorted(task["NodeID"] for task in self.tasks if task["ServiceID"] == service)

    def files_of(self, service: str, path: str) -> list[set[str]]:
        """What each task of a service finds at a path; a test writes by adding to it."""
        tasks = [task for task in self.tasks if task["ServiceID"] == service]
        return [self.disks[task["NodeID"]][task["Sources"][path]] for task in tasks]

    # -- What `deploy` calls

    def consul(self, **_options):
        store = ConsulStore()
        consul = Mock(transact=store.transact)
        consul.get = lambda prefix: {k: it for k, it in store.kv.items() if k.startswith(prefix)}
        consul.create_session, consul.renew_session = lambda *_: "s", lambda _: self.has_lock
        return consul

    def read_swarm(self, *about):
        listing = only_about(self.listing, about)
        for task in self.tasks:
            if task["Status"]["State"] == "starting":
                self._advance(task)
        return listing, self.clock.now()

    def read_records(self, locations):
        entry = Entry(json_records.dump(self.recorded), 0)
        return replace(locations, entries={locations.keys.volume_locations: entry})

    def ask_nodes(self, locations, nodes, sources):
        listings, entries = self.list_nodes(nodes, sources), {}
        for name in listings:
            names = [each for each in self.disks[name] if not each.startswith(("/", "anonymous"))]
            report = json_records.dump(LocalVolumes(tuple(names)))
            entries[locations.keys.local_volumes(name)] = Entry(report, 0)
        return replace(locations, entries=entries), listings

    def list_nodes(self, nodes, sources=(), _paths=()):
        listings = {}
        for name in {node.name for node in nodes} - self.silent:
            anonymous = [volume for node, volume in (*self.held, *self.stopped) if node == name]
            for task in (each for each in self.tasks if each["NodeID"] == name):
                for path, source in task["Sources"].items():
                    if source.startswith("anonymous"):
                        anonymous.append(AnonymousVolume(task["ServiceID"], source, path, "id"))
            disk = self.disks[name]
            contents: dict[str, Any] = dict.fromkeys(sources, "missing")
            for each in disk.keys() & {*sources, *(each.volume for each in anonymous)}:
                contents[each] = "files" if disk[each] else "empty"
            volumes = tuple(self.volumes)
            containers = tuple(
                {"State": "running", "Labels": {"com.docker.swarm.service.name": task["ServiceID"]}}
                for task in self.tasks
                if task["NodeID"] == name and task["Status"]["State"] == "running"
            )
            listings[name] = NodeListings(
                "", volumes, containers, (), {}, {}, contents, tuple(anonymous), self.space[name]
            )
        return listings

    def unlisted(self, _nodes):
        return []

    def read_taken_ports(self, nodes):
        return {node.name: self.taken_ports.get(node.name, {}) for node in nodes}

    def listening_tasks(self, nodes):
        """The program of an image with `server` in its name accepts connections."""
        servers = [e["ID"] for e in self.tasks if "server" in SwarmTask(e).template.image]
        return {node.name: servers for node in nodes if node.name not in self.silent}

    def address_of(self, node):
        return f"{(node or self.server).name}.example"

    def login_ports(self):
        return set()

    def ask_registries(self, logins):
        answers = {}
        for image in logins:
            found = {"Descriptor": {"digest": self.digests.get(image)}}
            known = RegistryAnswer(found) if image in self.digests else RegistryAnswer(error="EOF")
            answers[image] = self.answers.get(image, known)
        return answers

    def examine_images(self, _nodes, requests, _timeout_s):
        answers = {}
        for node in requests.keys() - self.silent:
            self.examined.append(node)
            found = {
                service: replace(
                    self._contents_of(request.image),
                    is_retagged=(node, request.compared_service) in self.retagged,
                )
                for service, request in requests[node].items()
                if request.may_pull or node not in self.unloaded.get(request.image, ())
            }
            answers[node] = NodeImages(found, {})
            if node in self.full_disks:  # it can neither pull, nor create a container
                errors = dict.fromkeys(found, "mkdir /x: no space left on device")
                answers[node] = NodeImages({}, errors, self.full_disks[node] if errors else "")
        return answers

    def read_engine(self, _network_ids):
        files = {kind: tuple(entries) for kind, entries in self.files.items()}
        files["config"] += tuple(self.releases.entries.values())
        facts = EngineFacts("key", tuple(self.networks), files, self.clock.now(), ssh_ports=(2222,))
        return replace(facts, port_filter=self.port_filter)

    def make_directories(self, node, paths):
        self.changes.append([f"mkdir {node.name}:{path}" for path in paths])
        self.disks[node.name] |= {path: set() for path in paths}

    def hold_volume(self, node, volume):
        assert volume.volume in self.disks[node.name]
        self.held = [each for each in self.held if each[1].volume != volume.volume]
        self.held.append((node.name, replace(volume, is_held=True)))

    def carry_volume(self, node, volume, name, _labels):
        disk = self.disks[node.name]
        if name:
            assert not disk.get(name)
            assert self.nodes_of(volume.service) == []
            disk[name], disk[volume.volume] = disk[volume.volume], set()
        self.held = [each for each in self.held if each[1].volume != volume.volume]

    def label_nodes(self, updates):
        for update in updates:
            node = self.nodes[update.node_id]
            labels = {key: it for key, it in {**node.labels, **update.labels}.items() if it}
            self.nodes[node.id] = replace(node, labels=labels)
        return SendResult(len(updates), "")

    def read_releases(self, stack):
        return self.releases.of(stack)

    def read_log(self, task_id):
        return f"2030-01-01T00:00:00.5Z the log of {task_id}\n"

    def remove(self, kind, names, _node=None):
        if not self.releases.remove(names):
            self.changes.append([f"{kind} rm {' '.join(names)}"])
        for name in names if kind == "service" else ():
            del self.services[name]
            self._remove_tasks(name)
        return SendResult(len(names), "")

    def scale_to_zero(self, name):
        self.changes.append([f"service scale --detach {name}=0"])
        self.services[name]["Spec"] |= {"Mode": {"Replicated": {"Replicas": 0}}}
        self._remove_tasks(name)

    def send(self, objects, services):
        if self.releases.store(objects):
            return SendResult(len(objects), "")
        names = [each.name for each in (*objects, *services)]
        if any(SwarmService.with_spec(each.spec).is_retired for each in services):
            self.retired += names
        else:
            self.changes.append(sorted(names))
        for request in objects:
            kind = request.path.split("/")[1].removesuffix("s")
            if kind == "network":
                self.networks.append(request.body | {"Id": request.name, "Scope": "swarm"})
            else:
                digest = request.body["Labels"].get("nodeagent.digest", "")
                self.files[kind].append({"Spec": request.body, "Digest": digest})
        for request in services:
            self._put(request)
        return SendResult(len(names), "")

    def _put(self, request) -> None:
        name, service = request.name, SwarmService.with_spec(request.spec)
        assert (name in self.services) == bool(request.id)
        self.logins[name] = request.login or self.logins.get(name, "")
        iteration = {"JobIteration": {"Index": next(self.numbers) * service.is_swarm_job}}
        self.services[name] = {"ID": name, "Spec": request.spec, "JobStatus": iteration}
        own = [task for task in self.tasks if task["ServiceID"] == name]
        templates = [SwarmTask(task).template for task in own if not service.is_swarm_job]
        allowed = [n.id for n in self.nodes.values() if meets_constraints(service.template, n)]
        is_placed = all(task["NodeID"] in allowed for task in own)
        is_placed &= service.is_global or len(own) == service.replicas
        if is_placed and any(
            it.is_same_as(service.template, but_for="Placement") for it in templates
        ):
            return
        self._remove_tasks(name)
        # As in a Swarm, a new task need not start where the old one was.
        allowed.sort(key=lambda node: [task["NodeID"] for task in (*self.tasks, *own)].count(node))
        for slot in range(len(allowed) if service.is_global else service.replicas):
            node = allowed[slot % len(allowed)] if allowed else NODE.id
            task = {"ID": f"task{next(self.numbers)}", "ServiceID": name, "NodeID": node}
            task |= {"Slot": slot + 1, "Spec": service.template.data, **iteration}
            task |= {"DesiredState": "complete" if service.is_swarm_job else "running"}
            task |= {"Sources": self._mount(service, node), "Status": {"State": "starting"}}
            self.tasks.append(task)

    def _advance(self, task) -> None:
        """An image's name says what its program does. A job succeeds unless it says otherwise."""
        service = SwarmService(self.services[task["ServiceID"]])
        image, state = service.template.image, "running"
        if "broken" in image:
            state = "failed"
        elif "once" in image or (service.is_job and "slow" not in image):
            state = "complete"
        task["Status"] = {"State": state, "Err": "exit (1)" * (state == "failed")}
        task["Status"]["ContainerStatus"] = {"ContainerID": task["ID"]}
        if state != "running" and service.template.restart_condition != "any":
            task["DesiredState"] = "complete" if service.is_swarm_job else "shutdown"
        self.runs.append(service.name)

    def put_with_dockers_client(self, text: str) -> None:
        """Start the services as they are in the file."""
        for each in stack_of("shop", yaml.safe_load(text)).services:
            self._put(
                ServiceRequest(each.name, each.spec, id=each.name * (each.name in self.services))
            )
        self.read_swarm()

    def _mount(self, service: SwarmService, node: str) -> dict[str, str]:
        sources = {}
        for mount in real_mounts(service, self._contents_of(service.template.image).volumes):
            source = sources[mount.path] = mount.source or f"anonymous{next(self.numbers)}"
            is_machines = classify_source(mount) == "machine"
            assert mount.kind != "bind" or is_machines or source in self.disks[node], "no such path"
            self.disks[node].setdefault(source, set())
        return sources

    def _remove_tasks(self, service: str) -> None:
        held = {volume.volume for _, volume in self.held}
        for task in [each for each in self.tasks if each["ServiceID"] == service]:
            self.tasks.remove(task)
            for source in set(task["Sources"].values()) - held:
                if source.startswith("anonymous"):
                    del self.disks[task["NodeID"]][source]

    def _contents_of(self, image: str) -> ImageContents:
        of_tag = self.contents.get(image.partition("@")[0], ImageContents())
        return self.contents.get(image, of_tag)


def refusal(swarm, text, **options):
    with pytest.raises(RefusedError) as raised:
        swarm.deploy(text, **options)
    assert swarm.changes == []
    return str(raised.value)
