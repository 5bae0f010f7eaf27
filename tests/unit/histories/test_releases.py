"""A job runs once for each deployment, an exit code of 0 is true, and `rollback` goes back.

`Ledger` fails as soon as one of these promises is broken. The operators follow only the printed
commands. `SEEDS=17` repeats one history, and `-s` shows it.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from nodeagent.agent.operations.restore.waiting import ServicesNotUp
from nodeagent.core.errors import Exit
from nodeagent.laptop.deploy.apply.rollout import StackRollout
from nodeagent.laptop.deploy.deploy import Deployment
from nodeagent.laptop.deploy.releases import rollback
from nodeagent.laptop.deploy.releases.releases import UP, History, Release
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import jobs
from nodeagent.shared.volumes.locks import DataLock
from tests.unit.agent.operations.restore.moving_cluster import NODES
from tests.unit.branches import Killed
from tests.unit.histories.cluster import Cluster
from tests.unit.histories.ledger import ONE_TIME, Ledger
from tests.unit.histories.operators import Files, Operator, play
from tests.unit.histories.swarm import BROKEN_IMAGE, CHECK_THAT_PASSES_ONCE, Container, program
from tests.unit.histories.test_histories import SEEDS

EVENTS_PER_HISTORY = 7
ROLLBACK = "nodeagent rollback demo shop"
FAULTS = ("job fails", "seed fails", "app crashes", "app has no image")
STACKS = ("with data", "without data")
JOB_SECONDS = (0, 4, 20)
SEED_SECONDS = (0, 4)  # a service that runs for longer is up


def at_call(number: float) -> Callable[[], bool]:
    calls = itertools.count(1)
    return lambda: next(calls) == number


class Shop:
    """The stack `shop` has a job, a service with `restart: "no"` and an application.

    With data, it also has a database, and the other three share a volume.
    """

    def __init__(self, cluster: Cluster, generator: random.Random, *, has_data: bool) -> None:
        self.cluster, self.random, self.has_data = cluster, generator, has_data
        self.files: Files = {}
        self.ledger = Ledger(cluster, "shop", self.files)
        self.mishap_rate = 0.0  # of kills at each change, and of elections in each round
        self.moment = 0  # of the next interruption, in changes or steps; 0: a random one
        self.was_interrupted = False
        self.database = "first"
        self._check_data, cluster.swarm.on_start = cluster.swarm.on_start, self._check_start
        cluster.may_share = lambda *two: len({each.service for each in two}) == 2
        cluster.changed, cluster.before_round = self._kill_an_agent, self._elect
        self.good_release()

    def _check_start(self, container: Container) -> None:
        self._check_data(container)
        self.ledger.started(container)

    def _is_mishap(self) -> bool:
        return self.random.random() < self.mishap_rate

    def _kill_an_agent(self) -> None:
        if self._is_mishap():
            raise Killed("here")

    def _elect(self) -> None:
        if self._is_mishap():
            self.cluster.swarm.elect()

    # -- Files

    def new_file(self, fault: str = "", *, has_worker: bool | None = None) -> str:
        """Write the file of a new release, and return the command that deploys it."""
        name = f"v{len(self.files) + 1}"
        services = {key: self._service(key, name, "uploads") for key in (*ONE_TIME, "app")}
        migrate, seed, app = services.values()
        migrate["command"] = self._command(JOB_SECONDS, fails=fault == "job fails")
        migrate["healthcheck"] = {"test": CHECK_THAT_PASSES_ONCE}
        seed["command"] = self._command(SEED_SECONDS, fails=fault == "seed fails")
        seed["restart"] = "no"
        app["depends_on"] = {"migrate": {"condition": "service_completed_successfully"}}
        if fault == "app crashes":
            app["command"] = ["sh", "-c", program(1, 1)]
        if fault == "app has no image":
            app["image"] = BROKEN_IMAGE
        if self.random.random() < 0.3 if has_worker is None else has_worker:
            services["worker"] = self._service("worker", name)
        if self.has_data:
            self.database = self.random.choice([self.database, self.database, name])
            services["db"] = self._service("db", self.database, "tables")
            migrate["depends_on"] = seed["depends_on"] = ["db"]
        self.files[name] = {"services": services}
        print(f"  {name}: {fault or 'good'}")
        return self._deploy(name)

    def _service(self, key: str, version: str, volume: str = "") -> dict[str, Any]:
        mount = {"type": "volume", "source": volume, "target": "/data"}
        mounts = [mount] if volume and self.has_data else []
        return {"image": key, "environment": {"VERSION": version}, "volumes": mounts}

    def _command(self, seconds: Sequence[int], *, fails: bool) -> list[str]:
        return ["sh", "-c", program(self.random.choice(seconds), int(fails))]

    def _deploy(self, file: str) -> str:
        return f"nodeagent deploy demo {file}.yaml --name shop --prune"

    # -- Typing

    def operator(self, command: str, **options: Any) -> Operator:
        options = {"is_killed_now": self._is_mishap, **options}
        return Operator(self.cluster, self.files, command, witness=self.ledger, **options)

    def play(self, *operators: Operator) -> None:
        play(self.cluster, self.random, list(operators))
        for operator in operators:
            self.ledger.refused(operator)

    def type(self, command: str) -> Operator:
        operator = self.operator(command)
        self.play(operator)
        return operator

    def must(self, command: str) -> None:
        assert self.type(command).error is None

    def interrupt(self, command: str, how: str) -> Operator:
        """Type a command that is killed and not repeated, or that is suspended, at some moment."""
        is_due = at_call(self.moment or self.random.randint(1, 12 if how == "kill" else 30))

        def is_now() -> bool:
            self.was_interrupted |= (answer := is_due())
            return answer

        if how == "kill":
            operator = self.operator(command, is_killed_now=is_now, is_repeated=False)
        else:
            operator = self.operator(command, is_killed_now=lambda: False, is_suspended_now=is_now)
        self.play(operator)
        return operator

    def insist(self, operator: Operator) -> None:
        """Follow one of the printed commands, until a command succeeds."""
        for _ in range(8):
            if operator.error is None or "as before" in str(operator.error):
                return
            commands = operator.printed_commands
            if "run it again" in str(operator.error) or "run this again" in str(operator.error):
                commands.append(operator.command)
            assert commands, f"no way out of: {operator.error}"
            operator = self.type(self.random.choice(commands))
        raise AssertionError(f"the advice goes in circles: {operator.error}")

    def settle(self) -> None:
        """Let all that has been sent run to its end, and stay up for long enough."""
        self.cluster.rounds(3)
        while any(each.service[5:] in ONE_TIME for each in self.cluster.swarm.containers):
            self.cluster.round()
        self.cluster.rounds(6)
        self.ledger.see()
        self.ledger.is_seed_moved = False

    def check_job_is_retired(self) -> None:
        """The server's agent does that if the command was killed."""
        self.mishap_rate = self.cluster.jobs_due_at = 0.0
        self.cluster.round()
        assert self.cluster.swarm.service("shop_migrate").replicas == 0, "the job is not retired"

    def have_two_releases(self) -> None:
        if not self.ledger.previous or self.ledger.current.rollback_to:
            self.good_release()
        if not self.ledger.previous:
            self.good_release()

    # -- Deployments

    def good_release(self) -> None:
        self.must(self.new_file())

    def same_release_again(self) -> None:
        command = self.new_file()
        self.must(command)
        self.must(command)

    def bad_release(self, fault: str = "") -> Operator:
        failed = self.type(self.new_file(fault or self.random.choice(FAULTS)))
        assert failed.error
        return failed

    def bad_release_and_its_advice(self) -> None:
        self.insist(self.bad_release())

    def failed_job_and_an_election(self) -> None:
        self.insist(self.bad_release("job fails"))
        self.election()

    def deployment_times_out(self) -> None:
        operator = self.type(f"{self.new_file()} --timeout {self.random.choice([3, 6, 9])}")
        assert getattr(operator.error, "exit_code", Exit.WAITING) == Exit.WAITING
        self.cluster.rounds(self.random.choice([0, 10]))
        self.insist(operator)

    def deployment_is_killed(self) -> None:
        self.interrupt(self.new_file(self.random.choice(["", "", *FAULTS])), "kill")

    def two_deployments(self) -> None:
        operators = [self.operator(self.new_file()) for _ in range(2)]
        self.play(*operators)
        assert [each.error for each in operators] == [None, None]

    def deployment_is_suspended(self) -> Operator:
        """Its lock expires, and a colleague's release has a service that its file lacks."""
        suspended = self.interrupt(self.new_file(has_worker=False), "suspend")
        suspended.lose_locks()
        self.must(self.new_file(has_worker=True))
        self.play(suspended)
        return suspended

    def suspended_deployment_and_its_advice(self) -> None:
        self.insist(self.deployment_is_suspended())

    def scale(self) -> None:
        command = self.new_file(has_worker=True)
        for options in self.random.sample(["", "worker=2", "app=0", "migrate=0", "seed=0"], 2):
            self.must(f"{command} --scale {options}" if options else command)

    def stop_for_maintenance(self) -> None:
        """All services are stopped, with the file that runs or with a new one."""
        command = self.new_file()
        if self.random.random() < 0.5:
            self.must(command)
        keys = self.files[f"v{len(self.files)}"]["services"]
        self.must(" ".join([command, *(f"--scale {key}=0" for key in keys)]))

    # -- Rollbacks

    def rollback(self) -> None:
        operator = self.type(ROLLBACK)
        assert operator.error is None or "no earlier release" in str(operator.error)

    def rollback_twice(self) -> None:
        self.have_two_releases()
        self.must(ROLLBACK)
        self.must(ROLLBACK)

    def two_rollbacks(self) -> None:
        self.have_two_releases()
        operators = [self.operator(ROLLBACK) for _ in range(2)]
        self.play(*operators)
        for operator in operators:
            self.insist(operator)

    def rollback_times_out(self) -> None:
        self.have_two_releases()
        operator = self.type(f"{ROLLBACK} --timeout 3")
        if self.random.random() < 0.5:
            self.insist(operator)
        self.must(ROLLBACK)

    def rollback_is_killed(self) -> None:
        self.have_two_releases()
        self.interrupt(ROLLBACK, "kill")
        self.must(ROLLBACK)

    def rollback_is_suspended(self) -> None:
        self.have_two_releases()
        suspended = self.interrupt(ROLLBACK, "suspend")
        suspended.lose_locks()
        self.must(self.random.choice([ROLLBACK, self.new_file()]))
        self.play(suspended)
        self.insist(suspended)

    def rollback_to_any_release(self) -> None:
        releases = self.ledger.releases
        if good := [each for each in self.ledger.stored_numbers if releases[each].services]:
            self.must(f"{ROLLBACK} --to {self.random.choice(good)}")

    def rollback_during_a_job(self) -> None:
        self.have_two_releases()
        self.deployment_is_killed()
        self.rollback()

    def rollback_after_a_killed_deployment(self) -> None:
        """The release may come up without its command, and is then the previous one."""
        self.interrupt(self.new_file(), "kill")
        self.settle()
        self.bad_release()
        self.rollback()

    def rollback_after_maintenance(self) -> None:
        self.stop_for_maintenance()
        self.good_release()
        self.rollback()

    # -- The cluster

    def election(self) -> None:
        self.cluster.swarm.elect()

    def move(self) -> None:
        if self.has_data:
            self.good_release()
            self.must(self._move_command())

    def move_after_a_killed_deployment(self) -> None:
        if not self.has_data:
            return
        self.good_release()
        fault = self.random.choice(["", "job fails", "seed fails"])
        self.interrupt(self.new_file(fault), "kill")
        self.cluster.rounds(self.random.choice([0, 2, 10]))
        is_running = any(each.service == "shop_seed" for each in self.cluster.swarm.containers)
        is_unfinished = self.ledger.is_seed_moved = is_running or "seed" in self.ledger.due
        move = self.type(self._move_command())
        if "run this again when that has ended" in str(move.error):
            self.settle()
            move, is_unfinished = self.type(move.command), False
        if move.error and fault == "seed fails" and is_unfinished:
            assert isinstance(move.error, ServicesNotUp)  # it has failed during the move
        else:
            assert move.error is None
            assert self.cluster.node_of("shop_uploads") == move.command.split()[-1]

    def _move_command(self) -> str:
        others = [each for each in NODES if each != self.cluster.node_of("shop_uploads")]
        return f"nodeagent move demo shop_app {self.random.choice(others)}"

    def restore(self) -> None:
        if self.has_data:
            self.good_release()
            self.cluster.back_up()
            self.cluster.may_go_back = True
            self.must("nodeagent restore demo shop")
            self.cluster.may_go_back = False


INTERRUPTED_EVENTS = (
    *("deployment_is_killed", "suspended_deployment_and_its_advice", "rollback_is_killed"),
    *("rollback_is_suspended", "rollback_during_a_job", "rollback_after_a_killed_deployment"),
    "move_after_a_killed_deployment",
)
EVENTS = (
    *("good_release", "same_release_again", "bad_release", "bad_release_and_its_advice"),
    *("failed_job_and_an_election", "deployment_times_out", "two_deployments", "scale"),
    *("stop_for_maintenance", "rollback", "rollback_twice", "two_rollbacks", "rollback_times_out"),
    *("rollback_to_any_release", "rollback_after_maintenance", "election", "move", "restore"),
    *("deployment_is_suspended", *INTERRUPTED_EVENTS),
)


def play_history(top, seed, stack, events=None, *, mishap_rate=0.0, moment=0) -> Shop:
    generator = random.Random(seed)
    with pytest.MonkeyPatch.context() as monkeypatch:
        cluster = Cluster(top / str(seed), monkeypatch, generator)
        try:
            history = Shop(cluster, generator, has_data=stack == "with data")
            history.mishap_rate, history.moment = mishap_rate, moment
            for event in events or generator.choices(EVENTS, k=EVENTS_PER_HISTORY):
                print(f"-- {event}, with the seed {seed}")
                getattr(history, event)()
                history.settle()
            history.check_job_is_retired()
        finally:
            for container in list(cluster.swarm.containers):
                cluster.swarm.end(container)
    return history


def play_with_each_moment(top, stack, event) -> None:
    """The seed changes too. An election follows, which shows what is left for it to run."""
    for moment in itertools.count(1):
        history = play_history(top, moment, stack, [event, "election"], moment=moment)
        if not history.was_interrupted:
            return


@pytest.mark.parametrize(
    ("stack", "events"),
    [
        ("with data", ["failed_job_and_an_election", "move"]),
        ("without data", ["deployment_is_suspended", "rollback_times_out"]),
    ],
)
def test_a_short_history_keeps_the_promises(stack, events, tmp_path):
    play_history(tmp_path, 0, stack, events)


@pytest.mark.full
@pytest.mark.parametrize("stack", STACKS)
@pytest.mark.parametrize("seed", SEEDS)
def test_each_history_keeps_the_promises(seed, stack, tmp_path):
    play_history(tmp_path, seed, stack, mishap_rate=0.02)


@pytest.mark.full
@pytest.mark.parametrize("stack", STACKS)
@pytest.mark.parametrize("event", INTERRUPTED_EVENTS)
def test_a_command_can_be_interrupted_at_each_moment(event, stack, tmp_path):
    play_with_each_moment(tmp_path, stack, event)


def as_swarm_job(job: SwarmService, _node_count=1, as_service=jobs.as_service):
    return {**job.spec, "TaskTemplate": as_service(job)["TaskTemplate"]}


def with_health_check(job: SwarmService, _node_count=1, as_service=jobs.as_service):
    spec = as_service(job)
    spec["TaskTemplate"]["ContainerSpec"] = job.template.container
    return spec


def last_other_release(history: History, number, _directory):
    *earlier, current = history.releases
    if number is not None:
        return next(each for each in history.releases if each.number == number)
    others = [each for each in earlier if not each.content.is_same_as(current.content)]
    return [each for each in others if each.result == UP][-1]


def is_finished_service(swarm, service: SwarmService, can_be_retired=jobs.can_be_retired) -> bool:
    return not service.is_job and can_be_retired(swarm, service)


SWARM_JOBS = [(jobs, "as_service", as_swarm_job), (jobs, "can_be_retired", is_finished_service)]
NO_CONFIRMATION = (DataLock, "confirm", lambda _: None)
UNWANTED_RUN = "has run, although no deployment has started it"
#: The event that needs a safeguard, the failure, and what behaves like 0.6.0 in its place.
SAFEGUARDS: dict[str, Any] = {
    "jobs that no leader starts": (
        "failed_job_and_an_election",
        f"migrate {UNWANTED_RUN}",
        SWARM_JOBS,
    ),
    "jobs that need no label": ("move", f"migrate {UNWANTED_RUN}", SWARM_JOBS),
    "a move that leaves finished services alone": (
        "move",
        f"seed {UNWANTED_RUN}",
        [(jobs, "has_ended", lambda *_: False), (jobs, "can_be_retired", lambda *_: False)],
    ),
    "jobs without health checks": (
        "good_release",
        "migrate has not run to its end",
        [(jobs, "as_service", with_health_check)],
    ),
    "a rollback that can be repeated": (
        "rollback_times_out",
        "a rollback has left",
        [(rollback, "choose_release", last_other_release)],
    ),
    "a result that is what ran": (
        "rollback_after_a_killed_deployment",
        "skipped a release that was up",
        [(History, "as_seen", lambda history, _: history)],
    ),
    "skipping a release in which nothing runs": (
        "rollback_after_maintenance",
        "a release in which nothing runs",
        [(Release, "has_run_anything", True), (Release, "not_run", set())],
    ),
    "taking back all that a failed release has changed": (
        "bad_release",
        "taken back, but this runs",
        [(Deployment, "_take_back", lambda *_, **__: None)],
    ),
    "the confirmation of the lock": (
        "deployment_is_suspended",
        "a change without its lock",
        [NO_CONFIRMATION],
    ),
    "an exit code that is about the command's own release": (
        "deployment_is_suspended",
        "exit code 0 for v2, although this runs",
        [
            NO_CONFIRMATION,
            (StackRollout, "_judge_definition", lambda *_: None),
            (Operator, "has_lock", True),  # or else the first change would end the history
            (Ledger, "_check_taken_back", lambda *_: None),  # likewise
        ],
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("safeguard", SAFEGUARDS)
def test_an_event_fails_without(safeguard, tmp_path, monkeypatch):
    event, failure, replacements = SAFEGUARDS[safeguard]
    for replacement in replacements:
        monkeypatch.setattr(*replacement)
    stack = "with data" if event == "move" else "without data"
    with pytest.raises(AssertionError, match=failure):
        play_with_many_seeds(tmp_path, stack, event)


def play_with_many_seeds(top, stack, event) -> None:
    for seed in range(1, 30):
        play_history(top, seed, stack, [event, "election"], moment=seed)
