"""A database's history in memory: its machines, their volumes, and what restic would have.

The tags, the plan, the choice and the retention are the program's. restic and the exchange of
directories are not here; the campaigns `restore` and `volume_backups` have the real ones.
"""

from __future__ import annotations

import itertools
import shlex
from dataclasses import dataclass, field, replace
from typing import Any

from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords, LiveNode
from nodeagent.agent.operations.restore.volume_plan import (
    RestoreRequest,
    RestoreSubject,
    VolumePlanner,
)
from nodeagent.core import json_records
from nodeagent.core.quantities import HOUR_S, MIB, exact_time
from nodeagent.machine.model import Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.machine.volumes.restic import Snapshot
from nodeagent.shared.backups import backup_volumes, storage
from nodeagent.shared.backups.backup_names import repository_name
from nodeagent.shared.backups.choice import Selection
from nodeagent.shared.backups.storage import StoredBackups
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import (
    FORMAT,
    Location,
    LocationHistory,
    NodeVolumes,
    RepositoryRecord,
    VolumeBackup,
    VolumeReport,
    VolumeRestore,
    VolumeState,
    location_label,
)
from nodeagent.shared.swarm_listing import SwarmListing

KEYS = KvKeys("nodeagent/demo/")
NAMES = ("log", "tables")
FULL, EMPTY = 100 * MIB, 40 * MIB  # sizes
_numbers = itertools.count(1)


def service(name: str, *volumes: str, mode: Any = None, **mount: Any) -> SwarmService:
    mounts = [{"Type": "volume", "Source": each, **mount} for each in volumes]
    template = {"ContainerSpec": {"Mounts": mounts}}
    spec = {"Name": name, "TaskTemplate": template, "Mode": mode or {"Replicated": {"Replicas": 1}}}
    return SwarmService({"ID": name, "Spec": spec})


def task(service_name: str, node: str) -> SwarmTask:
    running = {"DesiredState": "running", "Status": {"State": "running"}}
    return SwarmTask({"ServiceID": service_name, "NodeID": node, **running})


@dataclass
class Data:
    """What both volumes of one machine have."""

    created: float
    version: int
    size: int
    is_good: bool  # False: it has been emptied, or is a rehearsal's
    is_restored: bool = False


@dataclass
class Stored:
    """A snapshot, and the truth about it."""

    snapshot: Snapshot
    data: Data
    run: int  # in the order of real time
    is_whole: bool  # its run has stored both volumes


@dataclass
class Machine:
    name: str
    secret: str = field(default_factory=lambda: str(next(_numbers)))
    clock_error_s: float = 0.0
    data: Data | None = None
    stored: list[Stored] = field(default_factory=list)

    @property
    def repository(self) -> str:
        return repository_name(self.name, self.secret)

    @property
    def backups(self) -> list[VolumeBackup]:
        return storage.volume_backups(self.repository, [each.snapshot for each in self.stored])


class History:
    """The service `db` runs on `home`, and may run on any node."""

    def __init__(self) -> None:
        self.now = 1_800_000_000.0
        self.nodes = {name: Machine(name) for name in ("a", "b", "c")}
        self.lost: list[Machine] = []
        self.rehearsals: list[Machine] = []
        self.services = [service("db", *NAMES)]
        self.tasks: list[SwarmTask] = []  # of the other services
        self.home = self.nodes["a"]
        self.recorded: Machine | None = None  # None: the cluster has no record of the volumes
        self.home.data = Data(self.now - 1, 0, FULL, is_good=True)

    @property
    def machines(self) -> list[Machine]:
        return [*self.nodes.values(), *self.lost, *self.rehearsals]

    def time_on(self, machine: Machine) -> float:
        self.now += 1
        return self.now + machine.clock_error_s

    def start(self, machine: Machine) -> None:
        """The Swarm starts the task there, with whatever it finds."""
        self.home = machine
        machine.data = machine.data or Data(self.time_on(machine), next(_numbers), EMPTY, False)

    def write(self) -> None:
        assert self.home.data
        self.home.data.version = next(_numbers)

    def replace(self, machine: Machine) -> None:
        self.lost.append(machine)
        self.nodes[machine.name] = Machine(machine.name)
        if machine is self.home:
            self.start(self.nodes[machine.name])

    def back_up(
        self,
        machine: Machine,
        names: tuple[str, ...] = NAMES,
        *,
        is_old_release: bool = False,
        user: str = "db",
    ) -> None:
        """With fewer names, the job is killed in between."""
        if (data := machine.data) is None:
            return
        run, at = next(_numbers), self.time_on(machine)
        tags = [tag for each in machine.stored[-1:] for tag in each.snapshot.tags]
        serial = 1 + sum(int(tag[7:]) for tag in tags if tag.startswith("serial="))
        for name in names:
            others = tuple(set(NAMES) - {name})
            described = VolumeBackup(
                name, "", "", 0, data.size, "consistent", serial, f"{data.created:.9f}"
            )
            described = replace(described, is_restored=data.is_restored, services=(user,))
            tags = storage.volume_tags(replace(described, stored_with=others))
            if is_old_release:
                tags = [f"volume={name}", f"with={others[0]}", "consistent"]
            summary = {"total_bytes_processed": data.size}
            entry = {"id": f"{run}{name}", "time": f"{exact_time(at)}Z", "tags": tags}
            snapshot = Snapshot({**entry, "summary": summary})
            machine.stored.append(Stored(snapshot, replace(data), run, names == NAMES))

    def pass_hours(self, hours: int) -> None:
        for _ in range(hours):
            self.now += HOUR_S
            self.write()
            for machine in self.nodes.values():
                self.back_up(machine)

    def prune(self, machine: Machine) -> None:
        expired = set(
            repositories.expired_of_volumes(machine.backups, HOUR_S, self.time_on(machine))
        )
        machine.stored = [each for each in machine.stored if each.snapshot.id not in expired]

    def find(self, snapshot_id: str) -> Stored | None:
        stored = (each for machine in self.machines for each in machine.stored)
        return next((each for each in stored if each.snapshot.id == snapshot_id), None)

    def plan(self, command: str) -> list[VolumeRestore]:
        """Return what `nodeagent restore demo …` would record; raises RefusedError."""
        _, _, _, what, *words = shlex.split(command)
        options = list(zip(words[::2], words[1::2], strict=True))
        sources = [value for option, value in options if option == "--from"]
        selection = Selection.parse(dict(options).get("--at", ""), sources)
        kind, _, name = what.rpartition("/")
        keep = tuple(value for option, value in options if option == "--keep")
        node = dict(options).get("--node", "")
        request = RestoreRequest(kind, name, "demo", selection, node, keep=keep)
        subject = RestoreSubject([each for each in self.services if each.name == name])
        if kind == "volume":
            users = backup_volumes.users({each.name: each for each in self.services}, [name])
            subject = RestoreSubject(users, volumes=[name])
        labels = {location_label(name): "true" for name in NAMES}
        nodes = [
            SwarmNode(name, name, "worker", "ready", labels=labels if it is self.recorded else {})
            for name, it in self.nodes.items()
        ]
        swarm = SwarmListing(self.services, [task("db", self.home.name), *self.tasks], nodes)
        planner = VolumePlanner(request, subject, self._records(), swarm, self.now)
        stored = StoredBackups(
            volumes=[each for machine in self.machines for each in machine.backups]
        )
        return [each.restore for each in planner.choose(planner.wanted(), stored)]

    def carry_out(self, restore: VolumeRestore) -> list[Stored]:
        stored = [self.find(each.backup.snapshot_id) for each in restore.volumes if each.backup]
        found = list(filter(None, stored))
        machine = self.nodes[restore.node]
        created = self.time_on(machine)
        machine.data = replace(found[0].data, created=created, is_good=True, is_restored=True)
        self.start(machine)
        self.recorded = self.recorded and machine
        return found

    def _records(self) -> ClusterRecords:
        volumes = tuple(VolumeState(name, ("db",), 1.0, taken_at=1.0) for name in NAMES)
        records: dict[str, object] = {}
        for machine in (*self.lost, *self.nodes.values()):
            if machine.stored:
                record = RepositoryRecord(machine.repository, machine.name, volumes)
                records[KEYS.repository(machine.repository)] = record
        if self.recorded in self.lost:
            lost = Location(self.recorded.name, "gone", repository=self.recorded.repository)
            records[KEYS.volume_locations] = LocationHistory(dict.fromkeys(NAMES, lost), ())
        nodes = {}
        for name, machine in self.nodes.items():
            records[KEYS.node_volumes(name)] = NodeVolumes(machine.secret, VolumeReport(), FORMAT)
            nodes[name] = LiveNode(machine.secret, machine.repository, VolumeReport())
        entries = {key: Entry(json_records.dump(record), 1) for key, record in records.items()}
        return ClusterRecords(KEYS, entries, nodes)
