"""Checks the promises about jobs and releases, from the files and the simulated containers alone.

It reads none of the program's records, except to see which releases are still stored.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from nodeagent.machine.swarm.services import SwarmService
from tests.unit.histories.cluster import Cluster
from tests.unit.histories.operators import Files, Operator, Witness
from tests.unit.histories.swarm import Container

ONE_TIME = ("migrate", "seed")  # the job, and the service with `restart: "no"`
STABLE_TICKS = 15
Running = Counter[tuple[str, str]]  # containers, by their service's key and their VERSION


@dataclass
class StoredRelease:
    file: str
    rollback_to: int = 0
    services: set[str] = field(default_factory=set)  # that have run while it was up
    ran_at_its_end: bool = False  # all its services, even if for less than STABLE_TICKS


@dataclass
class Ledger(Witness):
    """Follows the stack that has this name. Each release is a file of its own."""

    cluster: Cluster
    stack: str
    files: Files
    releases: dict[int, StoredRelease] = field(default_factory=dict)  # by the number
    left: set[str] = field(default_factory=set)  # the files that a rollback has left
    passed: set[str] = field(default_factory=set)  # those, and the others that it went past
    runs: dict[str, list[Container]] = field(default_factory=lambda: {key: [] for key in ONE_TIME})
    due: set[str] = field(default_factory=set)  # what a deployment has sent, and has not run yet
    is_seed_moved: bool = False  # it had not finished, so a move starts it again as any service
    _sent: dict[Operator, set[str]] = field(default_factory=dict)
    _ended_before: dict[Operator, list[Container]] = field(default_factory=dict)
    _last_seen: dict[Operator, Running] = field(default_factory=dict)
    _ran_before: dict[Operator, set[tuple[str, str]]] = field(default_factory=dict)
    _oldest_choice: dict[Operator, int] = field(default_factory=dict)
    _left_before: dict[Operator, set[str]] = field(default_factory=dict)

    @property
    def current(self) -> StoredRelease:
        return self.releases[max(self.releases)]

    @property
    def stored_numbers(self) -> list[int]:
        return self.cluster.swarm.releases.numbers(self.stack)

    @property
    def previous(self) -> int:
        """The release that a plain `rollback` must not skip; 0 if there is none."""
        if self.current.rollback_to:
            return self.current.rollback_to
        for number in reversed(self.stored_numbers):
            release = self.releases[number]
            has_run = release.services == {key for key, _ in self._wanted(release.file, {})}
            if has_run and release.file not in (self.current.file, *self.passed):
                return number
        return 0

    # -- Jobs

    def started(self, container: Container) -> None:
        key = self._key(container.service)
        if key not in ONE_TIME:
            return
        print(f"  {key} of {_version(container)} runs")
        self.runs[key].append(container)
        if key in self.due:
            self.due.remove(key)
        elif key == "seed" and self.is_seed_moved:
            self.is_seed_moved = False
        else:
            raise AssertionError(f"{key} has run, although no deployment has started it")

    def sent(self, operator: Operator, service: SwarmService) -> None:
        key = self._key(service.name)
        if key not in ONE_TIME:
            return
        self.due.discard(key)
        if service.replicas and _is_deploy(operator):
            assert key not in self._sent[operator], f"one deployment has sent {key} twice"
            self._sent[operator].add(key)
            self.due.add(key)

    def _check_runs(self, operator: Operator, file: str) -> None:
        """A deployment may also wait for the run that an interrupted one has started."""
        for key in (key for key in ONE_TIME if dict(operator.arguments.scale).get(key, 1)):
            runs = [each for each in self.runs[key] if each not in self._ended_before[operator]]
            results = [(_version(each), each.exit_code) for each in runs]
            assert (file, 0) in results, f"exit code 0, although {key} has not run to its end"

    # -- Commands

    def began(self, operator: Operator) -> None:
        running = self.cluster.swarm.containers
        self._sent[operator], self._ran_before[operator] = set(), set(self._running())
        self._ended_before[operator] = [
            each for runs in self.runs.values() for each in runs if each not in running
        ]
        if not _is_deploy(operator):
            self._oldest_choice[operator] = self.previous
            self._left_before[operator] = set(self.left)

    def looked(self, operator: Operator) -> None:
        self._last_seen[operator] = self._running()

    def changed(self, operator: Operator) -> None:
        assert operator.has_lock, "a command has made a change without its lock"
        self.looked(operator)

    def stored(self, operator: Operator, number: int) -> None:
        file = self._named_file(operator)
        target = 0 if _is_deploy(operator) else _named_number(operator)
        if target:
            self._check_choice(operator)
            self.left.add(self.current.file)
            self.passed |= {each.file for own, each in self.releases.items() if own > target}
        self.left.discard(file)
        if self.releases and (running := self._running()):
            self.current.ran_at_its_end = running == self._wanted(self.current.file, {})
        self.releases[number] = StoredRelease(file, target)

    def succeeded(self, operator: Operator) -> None:
        """What counts is its last contact with the Swarm, since it may be suspended afterwards."""
        file, running = self._named_file(operator), self._last_seen[operator]
        if _is_deploy(operator):
            wanted = self._wanted(file, dict(operator.arguments.scale))
            self._check_runs(operator, file)
        else:
            self._check_choice(operator)
            wanted = self._wanted(file, {})
            release = self.releases[_named_number(operator)]
            has_run = release.services or release.ran_at_its_end or operator.arguments.to
            assert has_run, "a rollback to a release in which nothing runs"
        assert running == wanted, f"exit code 0 for {file}, although this runs: {sorted(running)}"
        if self.current.file == file:
            self._note_as_up(running)

    def refused(self, operator: Operator) -> None:
        if "no earlier release" in str(operator.error):
            assert not self._oldest_choice[operator], "a rollback has skipped a release that was up"
        if found := re.search(r"runs release (\d+), as before", str(operator.error)):
            self._check_taken_back(operator, self.releases[int(found[1])].file)

    def _check_taken_back(self, operator: Operator, file: str) -> None:
        """A service that was stopped stays so, and the database may be the same in both."""
        running, wanted = set(self._last_seen[operator]), set(self._wanted(file, {}))
        needed = self._ran_before[operator] & wanted
        assert needed <= running <= wanted, f"taken back, but this runs: {sorted(running)}"

    def _check_choice(self, operator: Operator) -> None:
        number = _named_number(operator)
        if operator.arguments.to is not None:
            assert number == operator.arguments.to
            return
        file, oldest = self.releases[number].file, self._oldest_choice[operator]
        assert file not in self._left_before[operator], f"a rollback has left {file}"
        if oldest and file != self.releases[oldest].file:
            assert number > oldest, "a rollback has skipped a release that was up"

    # -- What runs

    def see(self) -> None:
        """Note the current release as up if it has come up, whatever has become of its command."""
        if any(each.age < STABLE_TICKS for each in self.cluster.swarm.containers):
            return  # it may be about to crash
        file, running = self.current.file, self._running()
        has_run = all(
            [(_version(each), each.exit_code) for each in runs[-1:]] == [(file, 0)]
            for runs in self.runs.values()
        )
        if running == self._wanted(file, {}) and (has_run or self.current.rollback_to):
            self._note_as_up(running)

    def _note_as_up(self, running: Running) -> None:
        self.current.services |= {key for key, _ in running}
        if running:
            self.passed.discard(self.current.file)

    def _named_file(self, operator: Operator) -> str:
        if _is_deploy(operator):
            return str(operator.arguments.files[0].stem)
        return self.releases[_named_number(operator)].file

    def _wanted(self, file: str, scale: Mapping[str, int]) -> Running:
        wanted: Running = Counter()
        for key, service in self.files[file]["services"].items():
            if key not in ONE_TIME:
                wanted[key, service["environment"]["VERSION"]] = scale.get(key, 1)
        return +wanted

    def _running(self) -> Running:
        """The containers of a removed service may still be stopping."""
        swarm = self.cluster.swarm
        own = [each for each in swarm.containers if each.service in swarm.services]
        found = [(self._key(each.service), _version(each)) for each in own]
        return Counter(each for each in found if each[0] not in ONE_TIME)

    def _key(self, service: str) -> str:
        return service.removeprefix(f"{self.stack}_")


def _is_deploy(operator: Operator) -> bool:
    return bool(operator.arguments.command_name == "deploy")


def _named_number(operator: Operator) -> int:
    [number] = re.findall(r"This returns stack \S+ to release (\d+)", "\n".join(operator.said))
    return int(number)


def _version(container: Container) -> str:
    [variable] = container.template.environment
    return variable.removeprefix("VERSION=")
