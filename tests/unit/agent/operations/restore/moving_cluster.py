"""A simulated cluster with a database, whose volumes are real directories.

The steps, the nodes' jobs and the commands are the program's. restic, and what the Swarm does with
a service of one task, are stand-ins; the campaign `volume_moves` has the real ones.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import os
import shlex
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from nodeagent.agent.converge.cycle import apply_change, run_cycle
from nodeagent.agent.features.volumes import volumes
from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.agent.features.volumes.location import locations
from nodeagent.agent.features.volumes.location.ownership import Ownership
from nodeagent.agent.features.volumes.transfer import awaited, blocking
from nodeagent.agent.features.volumes.volume_job import VolumeJob
from nodeagent.agent.operations.move import Move
from nodeagent.agent.operations.restore.obstacles import DirectoryChecks
from nodeagent.agent.operations.restore.restore import RestoreOperation
from nodeagent.agent.operations.restore.volume_plan import RestoreRequest
from nodeagent.commands.restore import parse_subject
from nodeagent.core.errors import CommandFailed
from nodeagent.core.quantities import exact_time
from nodeagent.machine.linux import files as linux_files
from nodeagent.machine.model import Op
from nodeagent.machine.swarm.nodes import meets_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask, with_constraints
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.machine.volumes.restic import BackupResult, Snapshot
from nodeagent.shared.backups import storage
from nodeagent.shared.backups.choice import Selection
from nodeagent.shared.records.directory_records import DirectoryCheck
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.volumes.pins import LIMIT_OPTION
from nodeagent.shared.volumes.problems import DataProblem, find_problems
from tests.unit.agent.operations.restore.history import NAMES, service
from tests.unit.branches import Killed
from tests.unit.clusters.native import converge
from tests.unit.expect import Said
from tests.unit.fakes import World, made_once, make_spec

NODES = ("server11", "worker21", "worker22")
STEPS = [replace(step, requires=()) for step in (volumes.STEP, locations.STEP)]
KEYS = keys_of("demo")
FIRST_ROW = "first"


@made_once
def three_nodes() -> World:
    world = World()
    for name in NODES:
        backups = "{every: never, volumes: {repository: /mnt/away}}"
        world.machine(make_spec(name[:6], servers=1, backups=backups), f"10.10.0.{name[6:]}")
    converge(world)
    return world


class Waits(BaseException):
    """A node's job has nothing to do until the others have had a round."""


class Restic:
    """A repository in memory; a snapshot has the text of each file in one directory."""

    def __init__(self, cluster: MovingCluster, name: str) -> None:
        self.cluster, self.address = cluster, name
        self.stored = cluster.repositories.setdefault(name, {})

    def remove_stale_locks(self) -> None:
        if self.cluster.is_storage_down:
            raise CommandFailed("restic list", 1, "connection refused")

    try_reading = try_writing = remove_stale_locks

    def version(self):
        return self.cluster.restic_version

    def size(self, _snapshot_id):
        return 1

    def snapshots(self):
        return [Snapshot(entry) for entry, _ in self.stored.values()], []

    def back_up(self, path, _host, at, tags, _parent_id=""):
        self.try_writing()
        snapshot_id = f"{next(self.cluster.numbers):08x}"
        tags = [tag if not tag.startswith("size=") else "size=1" for tag in tags]
        entry = {"id": snapshot_id, "time": f"{exact_time(at)}Z", "tags": tags}
        self.stored[snapshot_id] = (entry, {file.name: file.read_text() for file in path.iterdir()})
        self.cluster.changed()
        return BackupResult({"snapshot_id": snapshot_id, "total_bytes_processed": 1}), True

    def add_tag(self, tag, snapshot_ids):
        for snapshot_id in snapshot_ids:
            self.stored[snapshot_id][0]["tags"].append(tag)

    def restore(self, snapshot_id, directory, *options):
        self.try_reading()
        (directory / "_data").mkdir(exist_ok="--delete" in options)
        self.cluster.changed()
        for name, text in self.stored[snapshot_id][1].items():
            (directory / "_data" / name).write_text(text)


class Files:
    """A machine's simulated files, but the real ones below the directory of the volumes."""

    def __init__(self, cluster: MovingCluster, simulated) -> None:
        self._cluster, self._simulated = cluster, simulated

    def __getattr__(self, name):
        def call(path, *arguments):
            is_real = path.is_relative_to(self._cluster.top)
            files = linux_files.LocalFiles() if is_real else self._simulated
            result = getattr(files, name)(path, *arguments)
            if name in ("write", "link", "move", "remove", "remove_tree"):
                self._cluster.changed()
            return result

        return call


@dataclass
class Engine:
    """Stands in for one node's `VolumeEngine`."""

    cluster: MovingCluster
    node: str

    def place(self, name: str) -> Path:
        return self.cluster.top / self.node / name / "_data"

    def volumes(self):
        names = [name for name in NAMES if self.place(name).parent.exists()]
        return [{"Name": n, "Driver": "local", "Mountpoint": str(self.place(n))} for n in names]

    def volumes_by_name(self):
        return {entry["Name"]: Volume(entry) for entry in self.volumes()}

    def create_volume(self, name, _mount=None):
        if not self.place(name).parent.exists():
            self.place(name).mkdir(parents=True)
        return self.volumes_by_name()[name]

    def remove_volume(self, name):
        if not self.containers():
            linux_files.LocalFiles().remove_tree(self.place(name).parent)

    def containers(self):
        mounts = [{"Type": "volume", "Name": name, "RW": True} for name in NAMES]
        labels = {"com.docker.swarm.service.name": "db"}
        entry = {"Id": "db", "State": "running", "Labels": labels, "Mounts": mounts}
        return [ListedContainer(entry)] if self.cluster.task_node == self.node else []

    def restart(self, _container):
        self.cluster.stop_task()


def answer_at_once(cluster, monkeypatch) -> None:
    """Stand in for the nodes' jobs that answer a command's questions about directories."""

    def ask(_self, asked):
        answers = {}
        for node, replacement in asked.items():
            found = Ownership.read(cluster.hosts[node], cluster.engines[node], replacement)
            answers[node] = DirectoryCheck(replacement, 0, True, tuple(found.obstacles()))
        return answers

    monkeypatch.setattr(DirectoryChecks, "_ask", ask)


class MovingCluster:
    """The database writes one row into both of its volumes in each round."""

    def __init__(self, top: Path, monkeypatch, pick: Callable[..., Any] = min) -> None:
        self.top, self.pick = top, pick
        self.world = three_nodes()
        self.numbers = itertools.count(1)
        self.repositories: dict[str, dict[str, Any]] = {}
        self.restic_version, self.is_storage_down = (0, 18), False
        self.changed: Callable[[], None] = lambda: None  # is called after each change
        self.before_round: Callable[[], None] = lambda: None
        self.confirm: Callable[[str], None] = lambda _question: None
        self.idle_nodes: list[str] = []  # whose agents do nothing
        self.said = Said()
        self.service = service("db", *NAMES)
        self.others: dict[str, SwarmService] = {}  # further services, which get no tasks
        self.task_node = ""
        self._task: Any = None
        self._directories: list[int] = []
        self.rows = [FIRST_ROW]  # that the live copy has acknowledged
        self.is_on_live_copy = False
        self.is_broken = False  # no new task starts
        self.may_go_back = False  # a restore is meant to replace the rows
        self.engines = {name: Engine(self, name) for name in NODES}
        self.hosts = {name: self._host(name) for name in NODES}
        self.server = self.world.machines[NODES[0]]
        self._use_stand_ins(monkeypatch)
        for name in NAMES:
            self.engines["worker21"].create_volume(name)
            (self.engines["worker21"].place(name) / "rows").write_text(f"{FIRST_ROW}\n")
        self.deploy("node.hostname==worker21")
        self.rounds()

    def _host(self, name):
        machine = self.world.machines[name]
        vars(machine.engine).update(
            volumes=self.engines[name].volumes,
            swarm_services=lambda: [self.service, *self.others.values()],
            swarm_service_tasks=lambda: [SwarmTask(self._task)] if self._task else [],
            swarm_update_service=self._update_service,
        )
        machine.clock.on_wait = lambda: None
        return replace(machine.host, files=Files(self, machine.files))

    def _use_stand_ins(self, monkeypatch) -> None:
        exchange = directories.exchange
        answer_at_once(self, monkeypatch)
        monkeypatch.setattr(repositories, "restic_for", Mock())
        monkeypatch.setattr(storage, "repository_below", lambda _, name, __: Restic(self, name))
        monkeypatch.setattr(linux_files, "_fsync", lambda _path: None)
        monkeypatch.setattr(directories, "flush", lambda _path: None)
        monkeypatch.setattr(directories, "changes_since", lambda _top, _since: frozenset())
        monkeypatch.setattr(directories, "exchange", lambda *it: (exchange(*it), self.changed()))

    # -- the Swarm

    def deploy(self, *constraints: str) -> None:
        """As `docker stack deploy`, which removes all other constraints."""
        self._update_service(self.service, with_constraints(self.service, [*constraints]), False)

    def _update_service(self, seen, spec, is_by_nodeagent=True) -> str:
        if seen.version == self.others.get(seen.name, self.service).version:
            entry = {
                "ID": seen.id,
                "Version": {"Index": seen.version + 1},
                "PreviousSpec": seen.spec,
            }
            updated = SwarmService({**entry, "Spec": copy.deepcopy(spec)})
            if seen.name in self.others:
                self.others[seen.name] = updated
            else:
                self.service = updated
            if is_by_nodeagent:
                self.changed()
        return ""

    def stop_task(self) -> None:
        for descriptor in self._directories:
            os.close(descriptor)
        self.task_node, self._task, self._directories = "", None, []

    def _schedule(self) -> None:
        nodes = [n for n in self.server.engine.swarm_nodes() if n.state == "ready"]
        suitable = {n.name: n for n in nodes if meets_constraints(self.service.template, n)}
        if self.task_node not in suitable:
            self.stop_task()
        if self.task_node or not (suitable and self.service.template.mounts):
            return
        node = suitable[self.pick(sorted(suitable))]
        places = [self.engines[node.name].create_volume(name).path for name in NAMES]
        if self.is_broken or not all(place.exists() for place in places):
            return  # the Engine fails to start it
        self._directories = [os.open(place, os.O_RDONLY) for place in places]
        now = f"{exact_time(self.server.clock.now())}Z"
        self.task_node = node.name
        self._task = {
            "ServiceID": "db",
            "NodeID": node.id,
            "DesiredState": "running",
            "Spec": self.service.template.data,
            "Status": {"State": "running", "Timestamp": now},
        }
        self._check_rows(places)

    def _check_rows(self, places) -> None:
        """A stray copy begins empty. Any other has to have every row, in both volumes."""
        texts = [(place / "rows").read_text() if any(place.iterdir()) else "" for place in places]
        log, tables = map(str.split, texts)
        assert log == tables, "its volumes are from two times"
        self.is_on_live_copy = FIRST_ROW in log
        if self.is_on_live_copy and self.may_go_back:
            self.rows = log
        assert log == self.rows or not self.is_on_live_copy, "it runs on a copy that was replaced"

    def _write(self) -> None:
        row = f"row{next(self.numbers)}"
        for directory in self._directories:
            file = os.open("rows", os.O_WRONLY | os.O_APPEND | os.O_CREAT, dir_fd=directory)
            os.write(file, f"{row}\n".encode())
            os.close(file)
        if self.task_node and self.is_on_live_copy:
            self.rows.append(row)

    # -- the nodes

    def round(self) -> None:
        self.before_round()
        now = max(machine.clock.t for machine in self.world.machines.values()) + 2
        for machine in self.world.machines.values():
            machine.clock.t = now
        for name, host in self.hosts.items():
            if self.world.machines[name].consul_is_up and name not in self.idle_nodes:
                self._run_node(name, host)
            self._schedule()
            self._write()

    def rounds(self, count: int = 5) -> None:
        for _ in range(count):
            self.round()

    def _run_node(self, name, host) -> None:
        def apply(change, changed_host):
            apply_change(change, changed_host)
            self.changed()

        spec = self.world.machines[name].spec
        engine: Any = self.engines[name]
        with contextlib.suppress(Killed):
            cycle = run_cycle(spec, host, STEPS, lambda _: None, apply)
            assert {result.state for result in cycle.results} == {"done"}, cycle.results
        with contextlib.suppress(Killed):
            blocks = awaited.observe(spec, host)
            if awaited.diff(spec, blocks).changes:
                blocking.update_blocks(host, engine, blocks.awaited)
        clock = Mock(wraps=host.clock, wait=Mock(side_effect=Waits))
        with contextlib.suppress(Killed, Waits):
            VolumeJob(spec, replace(host, clock=clock), engine).run_due_tasks()

    # -- the owner

    def back_up(self) -> None:
        requested_at = str(int(self.server.clock.now()))
        self.server.host.consul.transact(Op("set", KEYS.volumes_requested, requested_at))
        self.rounds(3)

    @property
    def problems(self) -> list[DataProblem]:
        host = self.hosts[NODES[0]]
        read = locations.read_locations(self.server.spec, host, host.consul.get(KEYS.prefix))
        return find_problems(read, "demo")

    @property
    def nodes(self):
        return {node.name: node for node in self.server.engine.swarm_nodes()}

    @property
    def recorded_nodes(self) -> list[str]:
        nodes = self.nodes.values()
        return [n.name for n in nodes for name in NAMES if f"nodeagent.data.{name}" in n.labels]

    def type(self, command: str) -> None:
        """Run a command of nodeagent or of Docker. One that is killed is typed again."""
        program, *words = shlex.split(command)
        if program == "docker":
            self._docker(words)
            return None
        while True:
            with contextlib.suppress(Killed):
                return self._nodeagent(*words)

    def _docker(self, words) -> None:
        assert words[:3] == ["service", "update", "--detach"], words
        constraints = list(self.service.template.constraints)
        words = [word for word in words if word != LIMIT_OPTION]
        for option, value in zip(words[3:-1:2], words[4::2], strict=True):
            (constraints.append if option == "--constraint-add" else constraints.remove)(value)
        self.deploy(*constraints)

    def _nodeagent(self, verb, directory, name, *words) -> None:
        host, waits = self.hosts[NODES[0]], itertools.count()

        def wait(timeout_s):
            assert next(waits) < 400, "the command does not end"
            self.server.clock.t += timeout_s
            self.round()

        def transact(*ops):
            is_applied = host.consul.transact(*ops)
            self.changed()
            return is_applied

        clock, consul = (
            Mock(wraps=host.clock, wait=wait),
            Mock(wraps=host.consul, transact=transact),
        )
        spec, own_host = self.server.spec, replace(host, clock=clock, consul=consul)
        if verb == "move":
            Move(spec, own_host, name, words[0], directory, self.said.append, self.confirm).run()
            return
        assert verb == "restore"
        options = dict(zip(words[::2], words[1::2], strict=False))
        sources = [options["--from"]] if "--from" in options else []
        selection = Selection.parse(options.get("--at", ""), sources)
        request = RestoreRequest(*parse_subject(name), directory, selection)
        keep = tuple(value for option, value in itertools.pairwise(words) if option == "--keep")
        request = replace(request, node=options.get("--node", ""), new_name=options.get("--as", ""))
        request = replace(request, keep=keep, is_empty="--empty" in words)
        request = replace(request, is_backed_up_first="--backup-first" in words)
        RestoreOperation(spec, own_host, Mock(), request, self.said.append, self.confirm).run()
