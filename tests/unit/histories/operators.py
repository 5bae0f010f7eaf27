"""People who type our commands into the simulated cluster, at the same time.

Each command runs in a thread, but only one thread runs at a time. It hands over at each change, at
each wait and at its confirmation, and a seeded generator chooses who continues.
"""

from __future__ import annotations

import json
import re
import shlex
import threading
from argparse import Namespace
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from nodeagent.agent.features.volumes.backup.backup_command import _list_all_volumes
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.location import locations
from nodeagent.agent.operations.move import Move
from nodeagent.agent.operations.restore.restore import RestoreOperation
from nodeagent.agent.operations.restore.volume_plan import RestoreRequest
from nodeagent.commands import deploy as deploy_command
from nodeagent.commands.parser import make_parser
from nodeagent.commands.restore import parse_subject
from nodeagent.core import json_records
from nodeagent.core.advice import Line
from nodeagent.core.errors import NodeagentError
from nodeagent.laptop.deploy.deploy import Deployment, DeployRequest
from nodeagent.laptop.deploy.on_node import EngineFacts, RegistryAnswer, SendResult
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.releases import rollback
from nodeagent.laptop.deploy.specs import StackSpecs
from nodeagent.laptop.deploy.target import NodeListings
from nodeagent.laptop.deploy.translate.stack import translate
from nodeagent.laptop.deploy.undeploy import Undeployment
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.docker.data_on_node import ImageContents, NodeImages
from nodeagent.machine.model import ABSENT, Entry
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService, with_constraints
from nodeagent.shared.backups.choice import Selection
from nodeagent.shared.swarm_listing import SwarmListing
from tests.unit.agent.operations.restore.moving_cluster import KEYS, NODES
from tests.unit.branches import Killed
from tests.unit.expect import Said
from tests.unit.histories.cluster import Cluster

Files = dict[str, dict[str, Any]]  # the content of each Compose file, by its name without .yaml
MAX_ROUNDS = 600  # of one group of commands


class Directory(ClusterDirectory):
    def cluster_name(self) -> str:
        return "demo"

    def storage_address(self) -> str:
        return ""


def run_docker(cluster: Cluster, command: str) -> None:
    """The commands of Docker's client that the program runs or prints."""
    swarm, words = cluster.swarm, shlex.split(command)[1:]
    if words[:2] == ["node", "update"]:
        engine = cluster.server.engine
        [node] = [each for each in engine.swarm_nodes() if words[-1] in (each.name, each.id)]
        labels = dict(node.labels)
        for option, label in zip(words[2:-1:2], words[3::2], strict=True):
            key, _, value = label.partition("=")
            labels.pop(key, None)
            labels.update({key: value} if option == "--label-add" else {})
        engine.swarm_set_node(node, node.availability, labels)
    elif words[:2] == ["service", "scale"]:
        name, _, replicas = words[-1].partition("=")
        swarm.scale(name, int(replicas))
    elif words[:2] == ["service", "rm"]:
        for name in words[2:]:
            swarm.remove(name)
    elif words[:2] == ["service", "update"]:
        _update_service(cluster, words[-1], words[2:-1])
    elif words[0] == "stop":
        swarm.end(next(each for each in swarm.containers if each.name == words[-1]))
    else:
        assert words[:2] == ["update", "--restart=no"], command


def _update_service(cluster: Cluster, name: str, options: list[str]) -> None:
    service = cluster.swarm.service(name)
    constraints = list(service.template.constraints)
    for option, value in pairwise(options):
        if option in ("--constraint-add", "--constraint-rm"):
            (constraints.append if option == "--constraint-add" else constraints.remove)(value)
    spec = with_constraints(service, constraints)
    if "--replicas-max-per-node=1" in options:
        spec["TaskTemplate"]["Placement"]["MaxReplicas"] = 1
    if "--replicas=1" in options:
        spec["Mode"] = {"Replicated": {"Replicas": 1}}
    if "--force" in options:
        spec["TaskTemplate"]["ForceUpdate"] = next(cluster.numbers)
    cluster.swarm.put(spec)


def only_about(swarm: SwarmListing, names: Sequence[str]) -> SwarmListing:
    """Leave out all tasks that a manager may leave out, if it is asked about these names."""
    ids = {each.id for each in swarm.services if each.name in names or each.stack in names}
    tasks = [
        task
        for task in swarm.tasks
        if task.service_id in ids or task.template.labels.get(STACK_LABEL) in names
    ]
    return replace(swarm, tasks=tasks) if names else swarm


class Witness:
    """Is told what `deploy` and `rollback` do. This one ignores it."""

    def began(self, operator: Operator) -> None:
        """The command has been typed, for the first time or again."""

    def looked(self, operator: Operator) -> None:
        """It has listed the Swarm."""

    def changed(self, operator: Operator) -> None:
        """It has changed something in the Swarm."""

    def stored(self, operator: Operator, number: int) -> None:
        """It has stored a new release."""

    def sent(self, operator: Operator, service: SwarmService) -> None:
        """It has created or updated a service."""

    def succeeded(self, operator: Operator) -> None:
        """It has exited with 0."""


@dataclass(eq=False)
class Operator:
    """One command line. After a kill, it is typed again."""

    cluster: Cluster
    files: Files
    command: str
    is_killed_now: Callable[[], bool] = lambda: False
    is_repeated: bool = True
    is_suspended_now: Callable[[], bool] = lambda: False
    witness: Witness = field(default_factory=Witness)
    arguments: Namespace = field(default_factory=Namespace)  # of `deploy` and `rollback`
    said: Said = field(default_factory=Said)
    error: BaseException | None = None
    is_waiting: bool = False  # for time to pass
    is_asking: bool = False
    is_suspended: bool = False
    has_started: bool = False
    has_ended: bool = False
    _is_dead: bool = False
    _sessions: list[str] = field(default_factory=list)
    _turn: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))
    _handed_over: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))

    @property
    def printed_commands(self) -> list[str]:
        text = str(self.error) if self.error else "\n".join(self.said)
        return re.findall(r"^ +((?:nodeagent|docker) .*)$", text, re.MULTILINE)

    @property
    def has_lock(self) -> bool:
        return any(session in self.cluster.world.sessions for session in self._sessions)

    def lose_locks(self) -> None:
        for session in self._sessions:
            self.cluster.world.end_session(session)

    # -- Taking turns

    def start(self) -> None:
        self.has_started = True
        threading.Thread(target=self._type_until_it_ends, daemon=True).start()

    def take_turn(self) -> None:
        self.is_waiting = self.is_asking = False
        self._turn.release()
        self._handed_over.acquire()

    def _hand_over(self) -> None:
        self._handed_over.release()
        self._turn.acquire()

    def _type_until_it_ends(self) -> None:
        self._turn.acquire()
        while not self.has_ended:
            try:
                self._is_dead, self.said = False, Said()
                self._run(*shlex.split(self.command)[1:])
                self.has_ended = True
            except Killed:
                print(f"  killed: {self.command}")
                self._wait(0)  # its locks last for a while
                self.lose_locks()
                # After its last line, a restore that is typed again is a second one.
                self.has_ended = "To undo" in str(self.said) or not self.is_repeated
            except BaseException as error:  # noqa: BLE001  `play` raises it in the test's thread
                self.error, self.has_ended = error, True
        self._handed_over.release()

    def _wait(self, _timeout_s: float) -> None:
        self.is_waiting = True
        self._hand_over()
        self._may_be_suspended()

    def _may_be_suspended(self) -> None:
        """Only the laptop sleeps, so a script that it has sent to a server runs to its end."""
        if not self._is_dead and self.is_suspended_now():
            print(f"  suspended: {self.command}")
            self.is_suspended = True
            self._hand_over()

    def _confirm(self, _question: str) -> None:
        self.is_asking = True
        self._hand_over()

    def _changed(self) -> None:
        if self.is_killed_now():
            self._is_dead = True
            raise Killed("here")
        self._hand_over()

    def _changing(self, change: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments):
            if self._is_dead:  # no `finally` runs after SIGKILL
                raise Killed("before")
            result = change(*arguments)
            self._changed()
            return result

        return call

    def _say(self, line: Line) -> None:
        self.said.append(line)

    # -- The commands

    def _run(self, verb: str, directory: str, name: str, *words: str) -> None:
        cluster, host = self.cluster, self._host()
        options = dict(pairwise(words))
        target: Any = _Target(self, host)
        own = (target, Directory(Path(directory), Mock()), host.clock, self._say)
        if verb in ("deploy", "rollback"):
            typed = [verb, directory, name, *words]
            self.arguments = make_parser(typed).parse_args(typed)
            self.witness.began(self)
            if verb == "deploy":
                deployment = Deployment(self._deploy_request(), *own)
                swarm, listed_at = target.read_swarm(deployment.request.stack.name)
                if not deployment.report_if_up(swarm, listed_at):
                    deployment.run(swarm)
            else:
                swarm = only_about(SwarmListing.read(host), [name])
                Deployment(self._rollback_request(swarm, own[1]), *own).run(swarm, self._confirm)
            self.witness.succeeded(self)
        elif verb == "undeploy":
            swarm = only_about(SwarmListing.read(host), [name])
            Undeployment(name, "--volumes" in words, *own).run(swarm, self._confirm)
        elif verb == "move":
            Move(
                cluster.server.spec, host, name, words[0], directory, self._say, self._confirm
            ).run()
        else:
            assert verb == "restore", f"the advice is no way out: {self.command}"
            sources = [options["--from"]] if "--from" in options else []
            wanted = RestoreRequest(
                *parse_subject(name),
                directory,
                Selection.parse(options.get("--at", ""), sources),
                options.get("--node", ""),
                keep=tuple(b for a, b in pairwise(words) if a == "--keep"),
                is_empty="--empty" in words,
            )
            spec = cluster.server.spec
            RestoreOperation(spec, host, Mock(), wanted, self._say, self._confirm).run()

    def _deploy_request(self) -> DeployRequest:
        given = self.arguments
        stack = self._read_stack()
        return DeployRequest(
            stack,
            deploy_command._as_typed(given),
            given.prune,
            given.timeout,
            Mock(return_value=""),
            switching=deploy_command.switching_services(stack, given),
        )

    def _read_stack(self) -> StackSpecs:
        """Each volume that a service mounts is defined, unless the file does that."""
        [file] = self.arguments.files
        content, path = self.files[file.stem], self.cluster.top / file
        mounts = [mount for each in content["services"].values() for mount in each["volumes"]]
        volumes = {mount["source"]: {} for mount in mounts} | content.get("volumes", {})
        path.parent.mkdir(exist_ok=True)
        path.write_text(json.dumps(content | {"volumes": volumes}))
        project = read_project([path], {}, name=self.arguments.name or file.stem)
        return translate(project.scaled(dict(self.arguments.scale)))

    def _rollback_request(self, swarm: SwarmListing, directory: Directory) -> DeployRequest:
        given, name = self.arguments, self.arguments.stack
        history = rollback.known_history(name, self.cluster.swarm.releases.of(name), swarm)
        release = rollback.choose_release(history, given.to, directory)
        stack = rollback.specs_of(name, release, swarm)
        command = ["nodeagent", "rollback", str(directory.path), name, "--to", str(release.number)]
        return DeployRequest(
            stack,
            [*command, *deploy_command.switch_options(given)],
            True,
            given.timeout,
            Mock(return_value=""),
            switching=deploy_command.switching_services(stack, given),
            rollback_to=release,
        )

    def _host(self):
        host = self.cluster.hosts[NODES[0]]

        def create_session(*arguments):
            self._sessions.append(host.consul.create_session(*arguments))
            return self._sessions[-1]

        consul = _With(
            host.consul,
            transact=self._changing(host.consul.transact),
            create_session=self._changing(create_session),
            destroy_session=self._changing(host.consul.destroy_session),
        )
        engine = _With(
            host.engine, swarm_update_service=self._changing(host.engine.swarm_update_service)
        )
        return replace(host, clock=_With(host.clock, wait=self._wait), consul=consul, engine=engine)


def _With(wrapped, **methods) -> Any:
    """Return an object with these methods, and all other attributes of `wrapped`."""
    attributes = {name: staticmethod(method) for name, method in methods.items()}
    return type("With", (), {"__getattr__": lambda _, name: getattr(wrapped, name), **attributes})()


class _Target:
    """Stands in for `DeployTarget`, without SSH."""

    server = SimpleNamespace(name=NODES[0])

    def __init__(self, operator: Operator, host) -> None:
        self.cluster, self.host = operator.cluster, host
        self.operator, self.witness = operator, operator.witness

    def changed(self) -> None:
        self.witness.changed(self.operator)
        self.operator._changed()

    def consul(self, *, is_patient):
        del is_patient
        return self.host.consul

    def read_swarm(self, *about):
        self.witness.looked(self.operator)
        answer = only_about(SwarmListing.read(self.host), about), self.host.clock.now()
        self.operator._may_be_suspended()
        return answer

    def read_records(self, known):
        return replace(known, entries=self.host.consul.get(KEYS.prefix))

    def ask_nodes(self, known, nodes, _sources):
        entries = dict(known.entries)
        for node in nodes:
            state = locations.LocationsState(node.name, ABSENT)
            report = locations._with_own_volumes(
                state, self.cluster.hosts[node.name], KEYS, {}
            ).report
            entries[KEYS.local_volumes(node.name)] = Entry(json_records.dump(report), 0)
        return replace(known, entries=entries), {}

    def unlisted(self, _nodes):
        return []

    def listening_tasks(self, nodes):
        return {node.name: [] for node in nodes}

    def address_of(self, _node):
        return NODES[0]

    def login_ports(self):
        return set()

    def ask_registries(self, logins):
        return dict.fromkeys(logins, RegistryAnswer(error="EOF"))

    def examine_images(self, _nodes, requests, _timeout_s):
        return {
            node: NodeImages(dict.fromkeys(own, ImageContents()), {})
            for node, own in requests.items()
        }

    def read_engine(self, _network_ids):
        swarm = self.cluster.swarm
        networks, files = tuple(swarm.networks.values()), tuple(swarm.releases.entries.values())
        return EngineFacts("key", networks, {"config": files}, self.host.clock.now())

    def read_releases(self, stack):
        return self.cluster.swarm.releases.of(stack)

    def list_nodes(self, nodes, *_):
        listings = {}
        for node in nodes:
            engine = self.cluster.engines[node.name]
            containers = tuple(each.data for each in engine.containers())
            volumes = tuple(engine.volumes())
            blocked = tuple(v["Name"] for v in volumes if not engine.place(v["Name"]).exists())
            listings[node.name] = NodeListings("", volumes, containers, blocked, {}, {})
        return listings

    def back_up(self):
        def listing():
            records = ClusterRecords.read(self.cluster.server.spec, self.host)
            backups = [SimpleNamespace(name=next(self.cluster.numbers))]
            return SimpleNamespace(backups=backups, stored_volumes=[*_list_all_volumes(records)])

        before = listing()
        self.cluster.back_up()
        self.changed()
        return before, listing(), True

    def read_log(self, _task_id):
        return ""

    def label_nodes(self, updates):
        engine = self.cluster.server.engine
        for update in updates:
            [node] = [each for each in engine.swarm_nodes() if each.id == update.node_id]
            labels = {key: it for key, it in {**node.labels, **update.labels}.items() if it}
            engine.swarm_set_node(node, node.availability, labels)
            self.changed()
        self.operator._may_be_suspended()
        return SendResult(len(updates), "")

    def remove(self, kind, names, node=None):
        """A volume is a batch of its own, as if it took long."""
        names = names[:1] if node else names
        for name in names:
            if node:
                self.cluster.engines[node.name].remove_volume(name)
            elif kind == "network":
                del self.cluster.swarm.networks[name]
            elif not self.cluster.swarm.releases.remove([name]):
                run_docker(self.cluster, f"docker {kind} rm {name}")
            self.changed()
        self.operator._may_be_suspended()
        return SendResult(len(names), "")

    def scale_to_zero(self, service):
        self.cluster.swarm.scale(service, 0)
        self.changed()
        self.operator._may_be_suspended()

    def send(self, objects, services):
        result = self._send(objects, services)
        self.operator._may_be_suspended()
        return result

    def _send(self, objects, services):
        swarm = self.cluster.swarm
        for request in objects:
            if not swarm.releases.store([request]):
                swarm.networks[request.name] = request.body | {"Id": request.name, "Scope": "swarm"}
            elif request.path == "/configs/create":
                self.witness.stored(self.operator, int(request.name.rpartition("-")[2]))
            self.changed()
        for count, request in enumerate(services, len(objects)):
            present = swarm.services.get(request.name, {"ID": "", "Spec": None})
            if present["ID"] != request.id or request.expected not in (None, present["Spec"]):
                return SendResult(count, "something else has changed it")
            swarm.put(request.spec)
            self.witness.sent(self.operator, swarm.service(request.name))
            self.changed()
        return SendResult(len(objects) + len(services), "")


def play(cluster: Cluster, generator, operators: list[Operator]) -> None:
    """Let the commands run to their ends; raises what none of them would report as a message.

    A command that is suspended stays so until it is played again.
    Somebody who is asked for confirmation may answer only after the other command has ended.
    """
    for operator in operators:
        print(f"$ {operator.command}")
        operator.is_suspended = False
        if not operator.has_started:
            operator.start()
    is_slow_to_answer, rounds = generator.random() < 0.5, 0
    while running := [each for each in operators if not (each.has_ended or each.is_suspended)]:
        ready = [each for each in running if not each.is_waiting]
        if is_slow_to_answer and not all(each.is_asking for each in running):
            ready = [each for each in ready if not each.is_asking]
        if ready and generator.random() < 0.9:
            generator.choice(ready).take_turn()
            continue
        rounds += 1
        assert rounds < MAX_ROUNDS, f"a command does not end: {running[0].said[-3:]}"
        cluster.round()
        for operator in running:
            operator.is_waiting = False
    for operator in (each for each in operators if each.has_ended):
        print(f"  {operator.command}: {operator.error or 'done'}")
        if operator.error and not isinstance(operator.error, NodeagentError):
            raise operator.error
