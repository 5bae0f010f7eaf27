"""`exec --new`: runs a command in a new container of a service, and removes that container.

one_off_spec.py describes the temporary service, and one_off_plan.py chooses its node. If this
process is killed, its session ends and so does the container; the servers then remove the service.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator, Sequence
from dataclasses import replace

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop import sessions
from nodeagent.laptop.applications import one_off_spec
from nodeagent.laptop.applications.one_off_plan import OneOffPlanner, may_run_on
from nodeagent.laptop.deploy.data.directories import mounted_paths
from nodeagent.laptop.deploy.on_node import ServiceRequest
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.services import find_manager
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.parallel import COMMAND_TIMEOUT_S
from nodeagent.machine import polling
from nodeagent.machine.docker import one_off_on_node
from nodeagent.machine.docker.image_names import registry_of
from nodeagent.machine.docker.logins import read_logins
from nodeagent.machine.docker.one_off_on_node import NodeOffer
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.backups import holds
from nodeagent.shared.findings import join_first
from nodeagent.shared.maintenance_lock import describe_user
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.service_names import MAX_NAMES, find_service
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import writers
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.locks import Claim, DataLock
from nodeagent.shared.volumes.mounts import has_data, local_mounts

POLL_S = 0.5
TIMEOUT_S = 900.0  # applies separately to the lock, to tasks that stop, and to pulling the image


@frozen_dataclass
class _Plan:
    service: SwarmService
    machine: Target
    offer: NodeOffer
    spec: JsonObject
    stopping: Sequence[SwarmTask]  # that have to end first


def run_in_new_container(
    cluster: RemoteCluster,
    word: str,
    node_name: str | None,
    command: Sequence[str],
    *,
    has_terminal: bool,
    options: Sequence[str] = (),  # of `docker exec`
) -> int:
    """Return the command's exit code; raises UsageError, RefusedError and HostError."""
    cluster = replace(cluster, say=cluster.say_aside or cluster.say)  # stdout is the command's
    wanted = cluster.machine(node_name) if node_name is not None else None
    server, swarm = find_manager(cluster)
    service = _named_service(word, swarm)
    name = one_off_spec.one_off_name(service, secrets.token_hex(3))
    one_off = _OneOff(DeployTarget(cluster, server), service.name, name, wanted)
    with one_off.container(swarm) as (task, environment):
        options = [*(f"--env={each}" for each in environment), *options]
        return sessions.run_in_task(
            cluster, task, command, has_terminal=has_terminal, options=options
        )


def _named_service(word: str, swarm: SwarmListing) -> SwarmService:
    services = [each for each in swarm.services if not each.is_one_off]
    if service := find_service(word, services):
        return service
    names = join_first(sorted(each.name for each in services), MAX_NAMES) or "none"
    raise UsageError(one_line(f"--new needs a service, and {word!r} is not one of these: {names}"))


@frozen_dataclass
class _OneOff:
    """One run of the command."""

    target: DeployTarget
    service_name: str
    name: str  # of the temporary service
    wanted: Target | None  # by --node

    @property
    def _cluster(self) -> RemoteCluster:
        return self.target.cluster

    @contextlib.contextmanager
    def container(self, swarm: SwarmListing) -> Iterator[tuple[sessions.ChosenTask, list[str]]]:
        """Yield the running container, and the variables that the command needs in addition."""
        service = swarm.by_name[self.service_name]
        login = self._login(service.template.image)
        if holds.is_held(service):  # at once, instead of waiting for the lock of that restore
            self._planner(swarm).refuse_missing_data()
        with contextlib.ExitStack() as cleanup:
            with self._locked(service) as lock:
                plan = self._wait_for_plan()
                self._keep_container(plan.machine, cleanup)
                if lock:
                    lock.confirm()
                request = ServiceRequest(self.name, plan.spec, login=login)
                if error := self.target.send([], [request]).error:
                    raise self._start_error(error)
            task = self._wait_for_task(plan)
            offer = plan.offer if plan.offer.has_image else self._ask(plan.machine, plan.service)
            environment = one_off_spec.preload_setting(plan.service, offer)
            yield sessions.ChosenTask(plan.machine, task.container_id), environment

    def _login(self, image: str) -> str:
        """Return the user's login, unless it is expired and the image is public."""
        registry = registry_of(image)
        login = read_logins([registry], self._cluster.say).get(registry, "")
        if login and self.target.ask_registries({image: login})[image].login_error:
            return ""
        return login

    # -- Planning

    @contextlib.contextmanager
    def _locked(self, service: SwarmService) -> Iterator[DataLock | None]:
        """A service without data needs no lock, so its commands work while Consul is down."""
        if not has_data(service):
            yield None
            return
        volumes = set()
        for mount in local_mounts(service):
            volumes.add(mount.data_name)
            volumes.add(writers.directory_of(mount.data_name, mount.driver_options, {}))
        cluster, stack = self._cluster, service.stack or service.name
        owner = describe_user(cluster.clock.now())
        claim = Claim(f"exec {service.name} --new", owner, (stack,), tuple(sorted(volumes)))
        keys = keys_of(cluster.directory.cluster_name())
        lock = DataLock(self.target.consul(), keys, cluster.clock, claim)
        with lock.held(cluster.say, TIMEOUT_S):
            yield lock

    def _wait_for_plan(self) -> _Plan:
        """Return a plan that nothing is in the way of. A service takes a while to stop."""
        shown = ""
        for _ in polling.attempts(self._cluster.clock, interval_s=POLL_S, timeout_s=TIMEOUT_S):
            swarm = self.target.read_swarm()[0]
            plan = self._plan(swarm)
            if not plan.stopping:
                return plan
            obstacle = one_line(f"service {swarm.service_of(plan.stopping[0]).name} is stopping")
            if obstacle != shown:
                self._cluster.say(f"Waiting, because {obstacle}.")
            shown = obstacle
        raise self._start_error(f"{shown}, and still writes to its data")

    def _planner(self, swarm: SwarmListing) -> OneOffPlanner:
        service = swarm.by_name.get(self.service_name)
        if service is None:
            raise self._start_error("the service has been removed")
        directory = self._cluster.directory
        locations = Locations(swarm, keys_of(directory.cluster_name()), {})
        if has_data(service) or holds.is_held(service):
            locations = self.target.read_records(locations)
        sources = {path for path, _ in mounted_paths(service)}
        sources.update(mount.source for mount in local_mounts(service))
        if not sources:
            return OneOffPlanner(service, locations, directory)
        nodes = [node for node in swarm.nodes if may_run_on(service, node)]
        locations, listings = self.target.ask_nodes(locations, nodes, sources)
        return OneOffPlanner(service, locations, directory, listings)

    def _plan(self, swarm: SwarmListing) -> _Plan:
        planner = self._planner(swarm)
        planner.refuse_missing_data()
        service, nodes = planner.service, swarm.nodes
        if self.wanted:
            nodes = [node for node in nodes if self._cluster.machine_of(node) == self.wanted]
            if not nodes:
                raise self._start_error(f"{self.wanted.name} is not a node of the Swarm")
        offers = self._offers([node for node in nodes if not planner.obstacle(node)], service)
        node = planner.choose_node(nodes, offers)
        machine, offer = self._cluster.machine_of(node), offers[node.id]
        assert machine is not None
        assert isinstance(offer, NodeOffer)
        plan = planner.plan(self.name, node, offer)
        return _Plan(service, machine, offer, plan.spec, plan.stopping)

    def _offers(
        self, nodes: Sequence[SwarmNode], service: SwarmService
    ) -> dict[str, NodeOffer | str]:
        """Return each node's answer, or why it has given none, by the node's id."""
        cluster = self._cluster
        unlisted = f"{cluster.directory.machines_file} lacks it"
        offers: dict[str, NodeOffer | str] = {node.id: unlisted for node in nodes}
        ids = {machine: node.id for node in nodes if (machine := cluster.machine_of(node))}
        answers = cluster.on_each(lambda machine: self._ask(machine, service), list(ids))
        for machine, answer in answers.items():
            offers[ids[machine]] = answer.cause if isinstance(answer, HostError) else answer
        return offers

    def _ask(self, machine: Target, service: SwarmService) -> NodeOffer:
        node = self._cluster.shell.node(machine)
        return node.call(one_off_on_node.examine, service.template.image)

    # -- Starting and removing

    def _keep_container(self, machine: Target, cleanup: contextlib.ExitStack) -> None:
        """Take the lock that the container waits for; `cleanup` ends it and removes the service."""
        node = self._cluster.shell.node(machine, operation="run a command on")
        holder = node.stream(one_off_on_node.hold_lock, one_off_spec.lock_file(self.name))
        cleanup.callback(self._remove, machine)
        cleanup.callback(holder.close)
        holder.ask(timeout_s=COMMAND_TIMEOUT_S)

    def _wait_for_task(self, plan: _Plan) -> SwarmTask:
        if not plan.offer.has_image:
            self._cluster.say(f"Waiting for {plan.machine.name} to pull the image.")
        state = "new"
        for _ in polling.attempts(self._cluster.clock, interval_s=POLL_S, timeout_s=TIMEOUT_S):
            swarm = self.target.read_swarm()[0]
            if self.name not in swarm.by_name:
                raise self._start_error(f"its temporary service {self.name} has been removed")
            for task in swarm.all_tasks_of(swarm.by_name[self.name]):
                state = task.state
                if task.is_running and task.container_id:
                    return task
                if task.error or not task.is_active:
                    reason = task.error or f"its task is {state}"
                    raise self._start_error(f"on {plan.machine.name}: {reason}")
        raise self._start_error(f"its task is still {state} after {TIMEOUT_S:.0f} s")

    def _remove(self, machine: Target) -> None:
        """A failure must not replace the command's exit code."""
        shell = self._cluster.shell
        try:
            shell.node(self.target.server).call(one_off_on_node.remove_service, self.name)
            shell.node(machine).call(one_off_on_node.wait_for_removal, self.name)
        except HostError as error:
            warning = f"Warning: the cluster has yet to remove {self.name}: {error.cause}"
            self._cluster.say(one_line(warning))

    def _start_error(self, reason: str) -> RefusedError:
        return RefusedError(one_line(f"no container of {self.service_name} was started: {reason}"))
