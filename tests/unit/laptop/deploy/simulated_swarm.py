"""A stand-in for `DeployTarget`, with one node. A task runs or ends after one listing.

The campaign `deploy` shows on real Engines which tasks restart.
"""

from __future__ import annotations

import copy
import itertools
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import yaml

from nodeagent.laptop.deploy.deploy import Deployment, DeployRequest
from nodeagent.laptop.deploy.target import EngineFacts, SendResult
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.swarm_listing import SwarmListing
from tests.unit.fakes import FakeClock
from tests.unit.histories.operators import Directory
from tests.unit.histories.swarm import StoredReleases
from tests.unit.laptop.cluster_model import ConsulStore
from tests.unit.laptop.deploy.stacks import stack_of

NODE = SwarmNode("alder", "alder", "manager", "ready")


class SimulatedSwarm:
    server = NODE

    def __init__(self) -> None:
        self.clock, self.numbers = FakeClock(), itertools.count(1)
        self.services: dict[str, dict[str, Any]] = {}
        self.tasks: list[dict[str, Any]] = []
        self.networks: list[dict[str, Any]] = []
        self.files: dict[str, list[Any]] = {"config": [], "secret": []}
        self.volumes: list[dict[str, Any]] = []
        self.digests: dict[str, str] = {}  # in the registry
        self.api_version = "1.45"
        self.changes: list[list[str]] = []  # of the last deployment, by the request
        self.logins: dict[str, str] = {}  # by the service
        self.said: list[str] = []
        self.releases = StoredReleases()

    def deployment(self, text, *, name="shop", prune=False, overrides=(), **more) -> Deployment:
        stack, typed = (
            stack_of(name, yaml.safe_load(text), *overrides),
            ["nodeagent", "deploy", "demo", "f"],
        )
        request = DeployRequest(stack, typed, prune, 120, Mock(), **more)
        this: Any = self
        self.changes, self.said = [], []
        return Deployment(
            request, this, Directory(Path("demo"), Mock()), self.clock, self.said.append
        )

    def plan(self, text, **options):
        return self.deployment(text, **options).plan(self.listing)

    def deploy(self, text, **options) -> list[list[str]]:
        self.deployment(text, **options).run(self.listing)
        return self.changes

    @property
    def listing(self) -> SwarmListing:
        services, tasks = copy.deepcopy((list(self.services.values()), self.tasks))
        return SwarmListing(list(map(SwarmService, services)), list(map(SwarmTask, tasks)), [NODE])

    # -- What `deploy` calls

    def consul(self, **_options):
        store = ConsulStore()
        return Mock(transact=store.transact, get=lambda _: store.kv, create_session=lambda *_: "s")

    def read_swarm(self):
        listing = self.listing
        for task in self.tasks:
            if task["Status"]["State"] == "starting":
                is_broken = "broken" in task["Spec"]["ContainerSpec"]["Image"]
                state = "failed" if is_broken else task["DesiredState"]
                task["Status"] = {"State": state, "Err": "exit (1)" * is_broken}
        return listing, self.clock.now()

    def read_records(self, locations):
        return locations

    def ask_nodes(self, locations, _nodes):
        return locations, {NODE.name: self.volumes}

    def unlisted(self, _nodes):
        return []

    def read_engine(self, logins, _network_ids):
        known = [image for image in logins if image in self.digests]
        images = {image: {"Descriptor": {"digest": self.digests[image]}} for image in known}
        files = {kind: tuple(entries) for kind, entries in self.files.items()}
        files["config"] += tuple(self.releases.entries.values())
        networks = tuple(self.networks)
        return EngineFacts("key", self.api_version, networks, files, images, self.clock.now())

    def read_releases(self, stack):
        return self.releases.of(stack)

    def read_log(self, _task_id):
        return []

    def run_docker(self, *words):
        if self.releases.remove(words):
            return
        self.changes.append([" ".join(words)])
        for name in words[2:] if words[:2] == ("service", "rm") else ():
            del self.services[name]
            self.tasks = [task for task in self.tasks if task["ServiceID"] != name]

    def send(self, objects, services):
        if self.releases.store(objects):
            return SendResult(len(objects), "")
        names = [each.name for each in (*objects, *services)]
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
        iteration = {"JobIteration": {"Index": next(self.numbers) * service.is_job}}
        self.services[name] = {"ID": name, "Spec": request.spec, "JobStatus": iteration}
        own = [task for task in self.tasks if task["ServiceID"] == name]
        templates = [SwarmTask(task).template for task in own if not service.is_job]
        if any(each.is_same_as(service.template, but_for="Placement") for each in templates):
            return
        self.tasks = [task for task in self.tasks if task not in own]
        for slot in range(service.replicas):
            task = {"ID": f"task{next(self.numbers)}", "ServiceID": name, "NodeID": NODE.id}
            task |= {"Slot": slot + 1, "Spec": service.template.data, **iteration}
            task |= {"DesiredState": "complete" if service.is_job else "running"}
            self.tasks.append(task | {"Status": {"State": "starting"}})
