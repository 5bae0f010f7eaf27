"""Three nodes with the program's steps and jobs, and a ledger of the acknowledged rows."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import urllib.parse
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from nodeagent.agent.converge.cycle import apply_change, run_cycle
from nodeagent.agent.features import jobs
from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.agent.features.volumes.location import identity, locations
from nodeagent.agent.features.volumes.transfer import awaited, blocking
from nodeagent.agent.features.volumes.volume_job import VolumeJob
from nodeagent.machine.linux import files as linux_files
from nodeagent.machine.model import Op
from nodeagent.machine.volumes import directories
from nodeagent.shared.backups import storage
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.problems import DataProblem, find_problems
from tests.unit.agent.operations.restore.moving_cluster import (
    KEYS,
    NODES,
    STEPS,
    Files,
    Restic,
    Waits,
    answer_at_once,
    three_nodes,
)
from tests.unit.branches import Killed
from tests.unit.histories.swarm import Container, Engine, Swarm

ROUND_S = 3.0
JOBS_INTERVAL_S = 30.0  # at which a server runs the step `jobs`


class _ClockThatCannotWait:
    def __init__(self, clock) -> None:
        self._clock = clock

    def __getattr__(self, name):
        return getattr(self._clock, name)

    def wait(self, *_arguments):
        raise Waits


class Cluster:
    """Each container writes one row into each of its volumes in each tick."""

    def __init__(self, top: Path, monkeypatch, generator) -> None:
        self.top, self.world = top, three_nodes()
        self.server = self.world.machines[NODES[0]]
        self.numbers = itertools.count(1)
        self.repositories: dict[str, dict[str, Any]] = {}
        self.restic_version, self.is_storage_down = (0, 18), False
        self.changed: Callable[[], None] = lambda: None  # is called after each change of an agent
        self.before_round: Callable[[], None] = lambda: None
        self.rows: dict[str, list[str]] = {}  # acknowledged, by the volume
        self.jobs_due_at = 0.0
        self.paused = ""  # a node whose agent does nothing
        self.may_go_back = False  # a restore is meant to replace rows
        self.is_meddled_with = False  # by Docker's client, so that harm only has to be reported
        self.may_share: Callable[[Container, Container], bool] = lambda *_containers: False
        self.swarm = Swarm(
            top, self.server.engine.swarm_nodes, self.server.clock.now, generator, self._check_start
        )
        self.engines = {name: Engine(self.swarm, name) for name in NODES}
        self.hosts = {name: self._host(name) for name in NODES}
        self._use_stand_ins(monkeypatch)

    def _host(self, name):
        machine = self.world.machines[name]
        vars(machine.engine).update(
            volumes=self.engines[name].volumes,
            listed_containers=self.engines[name].containers,
            swarm_services=self.swarm.list_services,
            swarm_service_tasks=self.swarm.list_tasks,
            swarm_update_service=self._update_service,
            swarm_task_log=lambda *_: "",
            query=self._query,
        )
        machine.clock.on_wait = lambda: None
        return replace(machine.host, files=Files(self, machine.files))

    def _update_service(self, seen, spec) -> str:
        if self.swarm.services.get(seen.name, {}).get("Version") == seen.data["Version"]:
            self.swarm.put(spec or seen.previous)
        return ""

    def _query(self, path: str):
        """Answer the two requests of the step `jobs`."""
        if stack := re.match(r"/configs.*namespace=(\w+)", urllib.parse.unquote(path)):
            return self.swarm.releases.of(stack[1])
        assert path == "/services?status=true", path
        names = [each.service for each in self.swarm.containers]
        return [
            {**each.data, "ServiceStatus": {"RunningTasks": names.count(each.name)}}
            for each in self.swarm.list_services()
        ]

    def _use_stand_ins(self, monkeypatch) -> None:
        exchange = directories.exchange

        def created(path):
            """The file system's clock is too coarse for a simulation, and not the machines'."""
            status = path.stat()
            key = (status.st_ino, real_created(path))
            return births.setdefault(key, f"{int(self.server.clock.now())}.{next(self.numbers):09}")

        births: dict[object, str] = {}
        real_created = directories.created
        monkeypatch.setattr(directories, "created", created)
        answer_at_once(self, monkeypatch)
        monkeypatch.setattr(repositories, "restic_for", Mock())
        monkeypatch.setattr(storage, "repository_below", lambda _, name, __: Restic(self, name))
        monkeypatch.setattr(linux_files, "_fsync", lambda _path: None)
        monkeypatch.setattr(directories, "flush", lambda _path: None)
        monkeypatch.setattr(directories, "changes_since", lambda _top, _since: frozenset())
        monkeypatch.setattr(directories, "exchange", lambda *it: (exchange(*it), self.changed()))

    # -- The data

    def rows_on(self, node: str, volume: str) -> list[str]:
        file = self.engines[node].place(volume) / "rows"
        return file.read_text().split() if file.exists() else []

    def second_writers(self) -> list[tuple[Container, Container]]:
        """Return the pairs of containers that write to one directory, and are not meant to."""
        return [
            (first, second)
            for first, second in itertools.combinations(self.swarm.containers, 2)
            if _inodes(first) & _inodes(second) and not self.may_share(first, second)
        ]

    def _check_start(self, container: Container) -> None:
        if self.is_meddled_with:
            return
        assert not self.second_writers(), "a second writer has started"
        for volume in container.directories:
            found = self.rows_on(container.node, volume)
            if self.may_go_back and found:
                self.rows[volume] = found
            assert found == self.rows.setdefault(volume, []), f"{volume} lacks acknowledged rows"

    def _write(self) -> None:
        for container in self.swarm.containers:
            row = f"row{next(self.numbers)}"
            for volume, directory in container.directories.items():
                flags = os.O_RDWR | os.O_APPEND | os.O_CREAT
                with os.fdopen(os.open("rows", flags, dir_fd=directory), "r+") as file:
                    is_live = file.read().split() == self.rows.setdefault(volume, [])
                    file.write(f"{row}\n")
                if is_live:
                    self.rows[volume].append(row)

    # -- The nodes

    def round(self) -> None:
        self.before_round()
        now = max(machine.clock.t for machine in self.world.machines.values()) + ROUND_S
        for machine in self.world.machines.values():
            machine.clock.t = now
        for name, host in self.hosts.items():
            if name != self.paused:
                self._run_node(name, host)
            self.swarm.tick()
            self._write()

    def rounds(self, count: int = 5) -> None:
        for _ in range(count):
            self.round()

    def _run_node(self, name, host) -> None:
        def apply(change, changed_host):
            if change == identity.JOB:
                identity.identify_all(changed_host)
            else:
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
        if spec.is_server and host.clock.now() >= self.jobs_due_at:
            self.jobs_due_at = host.clock.now() + JOBS_INTERVAL_S
            with contextlib.suppress(Killed):
                for change in jobs.diff(spec, jobs.observe(spec, host)).changes:
                    apply(change, host)
        clock: Any = _ClockThatCannotWait(host.clock)
        with contextlib.suppress(Killed, Waits):
            VolumeJob(spec, replace(host, clock=clock), engine).run_due_tasks()

    # -- What the owner sees

    def back_up(self) -> None:
        """No agent is killed meanwhile, since the next attempt would come minutes later."""
        may_kill, self.changed = self.changed, lambda: None
        requested_at = str(int(self.server.clock.now()))
        self.server.host.consul.transact(Op("set", KEYS.volumes_requested, requested_at))
        self.rounds(3)
        self.changed = may_kill

    @property
    def locations(self) -> Locations:
        host = self.hosts[NODES[0]]
        return locations.read_locations(self.server.spec, host, host.consul.get(KEYS.prefix))

    @property
    def faults(self) -> list[DataProblem]:
        return [each for each in find_problems(self.locations, "demo") if each.is_fault]

    def node_of(self, volume: str) -> str:
        [node] = self.locations.nodes_of(volume)
        return node.name


def _inodes(container: Container) -> set[int]:
    return {os.fstat(descriptor).st_ino for descriptor in container.directories.values()}
