"""Commands that take a node out of service, beside moves, restores and the owner's drains."""

from __future__ import annotations

import contextlib
import copy
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from nodeagent.core import json_records
from nodeagent.core.errors import Exit, RefusedError
from nodeagent.laptop import maintenance, reboot
from nodeagent.machine.model import Op
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.records.volume_records import VolumeRestore, WantedVolume
from nodeagent.shared.volumes.locks import Claim
from tests.unit.fakes import FakeClock
from tests.unit.laptop.cluster_model import KEYS, Node, Service
from tests.unit.laptop.nodes import Killed, Laptop
from tests.unit.laptop.sequences import run_command, use_simulated_adapters

CLAIM = Claim("move db birch", "ann", nodes=("birch",))
RESTORE = VolumeRestore("r", 0, (WantedVolume("db", {}),), (), node="birch", state="downloading")
USES = {
    "move": Op("lock", f"{KEYS.data_locks}s", json_records.dump(CLAIM), session="s"),
    "restore": Op("set", KEYS.volume_restore("r"), json_records.dump(RESTORE)),
}
COMMANDS = ("reboot birch", "push", "remove birch")


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def laptop(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, clock: FakeClock) -> Laptop:
    """A push would restart the Engine of the worker birch."""
    use_simulated_adapters(monkeypatch, tmp_path)
    made = Laptop()
    made.write("engine: {log: {max_size: 1m}}\n", "nodes/birch.yaml")
    monkeypatch.setattr("nodeagent.machine.clock.SystemClock", lambda: clock)
    monkeypatch.setattr("nodeagent.machine.ssh.client.SshClient", lambda _file: made.shell)
    monkeypatch.setattr("nodeagent.machine.linux.files.LocalFiles", lambda: made.directory.files)
    return made


def typed(command: str, exit_code: int = Exit.OK) -> str:
    verb, *words = command.split()
    said, actual = run_command(verb, words)
    assert actual == exit_code, said
    return " ".join(said.split())


def was_taken_down(node: Node) -> bool:
    return bool(node.boots or node.restarts or not node.is_member or node.drained_by == "owner")


def is_held(laptop: Laptop) -> bool:
    holders = MaintenanceLock.among(KEYS, laptop.model.consul.kv).holders
    return bool(holders) or laptop["birch"].drained_by == "push"


def at_script(laptop: Laptop, script: str, event: Callable[[], object]) -> None:
    """Let something happen once, just before this script runs."""

    def before_change(_node: Node, running: str) -> None:
        if running == script:
            laptop.shell.before_change = lambda *_: None
            event()

    laptop.shell.before_change = before_change


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    ("command", "begins"),
    [*itertools.product(COMMANDS, ("before", "during-the-drain")), ("drain birch", "before")],
)
def test_a_node_in_use_is_waited_for_without_the_lock_or_a_drain(
    laptop: Laptop, clock: FakeClock, command: str, begins: str, use: str
) -> None:
    store, waits = laptop.model.consul, itertools.count()

    def end_use_when_it_can() -> None:
        if USES[use].key in store.kv:
            assert not was_taken_down(laptop["birch"])
            if not is_held(laptop) and next(waits) == 3:
                del store.kv[USES[use].key]

    clock.on_wait = end_use_when_it_can
    if begins == "before":
        store.transact(USES[use])
    else:
        at_script(laptop, "drain_for_command", lambda: store.transact(USES[use]))
    user = {"move": "`move db birch` (ann)", "restore": "the restore of db"}[use]
    assert f"Waiting, because {user} is using birch." in typed(command)
    assert (was_taken_down(laptop["birch"]), is_held(laptop)) == (True, False)


@pytest.mark.parametrize("command", [*COMMANDS, "drain birch"])
def test_force_passes_a_stuck_restore_but_not_a_running_command(
    laptop: Laptop, command: str
) -> None:
    laptop.model.consul.transact(*USES.values())
    assert "end its command, and add --force" in typed(f"{command} --force", Exit.BLOCKED)
    laptop.model.consul.answer("session/destroy/s", None)
    assert "the restore of db is using birch" in typed(command, Exit.BLOCKED)
    assert (was_taken_down(laptop["birch"]), is_held(laptop)) == (False, False)
    typed(f"{command} --force")
    assert was_taken_down(laptop["birch"])


@pytest.mark.parametrize("command", [*COMMANDS, "drain birch"])
def test_only_force_interrupts_a_job_and_it_warns(laptop: Laptop, command: str) -> None:
    laptop.model.services.append(Service("migrate", "birch", has_data=False, is_job=True))
    said = typed(command, Exit.BLOCKED)
    assert "Waiting, because the job migrate is running on birch. To interrupt it, add" in said
    assert (was_taken_down(laptop["birch"]), is_held(laptop)) == (False, False)
    assert "Warning: the job migrate is running on birch." in typed(f"{command} --force")
    assert was_taken_down(laptop["birch"])


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("begins", ["before", "during the drain"])
def test_a_node_is_taken_down_once_its_job_has_ended(
    laptop: Laptop, clock: FakeClock, command: str, begins: str
) -> None:
    job = Service("migrate", "birch", has_data=False, is_pinned=True, is_job=True)
    services, waits = laptop.model.services, itertools.count()

    def end_job_later() -> None:
        if job in services:
            assert not was_taken_down(laptop["birch"])
            if not is_held(laptop) and next(waits) == 3:
                services.remove(job)

    clock.on_wait = end_job_later
    if begins == "before":
        services.append(job)
    else:
        at_script(laptop, "drain_for_command", lambda: services.append(job))
    assert "Waiting, because the job migrate" in typed(command)
    assert (was_taken_down(laptop["birch"]), is_held(laptop)) == (True, False)


@pytest.mark.parametrize("command", [*COMMANDS, "drain birch"])
def test_the_deployment_of_an_awaited_job_finishes_first(
    laptop: Laptop, clock: FakeClock, command: str
) -> None:
    job = Service("migrate", "birch", has_data=False, stack="shop", is_job=True)
    claim = json_records.dump(Claim("deploy shop", "ann", stacks=("shop",)))
    store, key, waits = laptop.model.consul, f"{KEYS.data_locks}s", itertools.count()
    store.transact(Op("lock", key, claim, session="s"))
    laptop.model.services.append(job)

    def end_job_and_then_deployment() -> None:
        if job in laptop.model.services:
            laptop.model.services.remove(job)
        elif key in store.kv:
            assert not was_taken_down(laptop["birch"])
            if next(waits) == 3:
                del store.kv[key]

    clock.on_wait = end_job_and_then_deployment
    assert "Waiting, because `deploy shop` (ann) has not finished." in typed(command)
    assert was_taken_down(laptop["birch"])


def test_a_push_that_stops_no_task_does_not_wait_for_a_job(laptop: Laptop) -> None:
    laptop.write("labels: {disk: ssd}\n", "nodes/birch.yaml")
    laptop.model.services.append(Service("migrate", "birch", has_data=False, is_job=True))
    assert "migrate" not in typed("push")


def test_a_restore_that_needs_the_end_of_an_earlier_drain_gets_it(
    laptop: Laptop, clock: FakeClock
) -> None:
    def kill() -> None:
        laptop.shell.commands_left = -1
        raise Killed

    at_script(laptop, "start_reboot", kill)
    typed("reboot birch", Exit.BUG)
    laptop.shell.commands_left = float("inf")
    store = laptop.model.consul
    store.transact(USES["restore"])

    def finish_restore() -> None:
        if not is_held(laptop):
            store.transact(Op("delete", USES["restore"].key))

    clock.on_wait = finish_restore
    assert "Waiting, because" in typed("reboot birch")


@pytest.mark.parametrize("command", COMMANDS)
def test_after_a_kill_at_any_call_the_advice_ends_the_lock_and_the_drain(
    laptop: Laptop, command: str
) -> None:
    """The edit is taken back first, so that only what the push has left can give it work."""
    model, files = copy.deepcopy(vars(laptop.model)), copy.deepcopy(vars(laptop.directory.files))
    advised = 0
    for last_call in itertools.count():
        vars(laptop.model).update(copy.deepcopy(model))
        vars(laptop.directory.files).update(copy.deepcopy(files))
        calls = itertools.count()

        def kill(*_call: object, calls: Iterator[int] = calls, last: int = last_call) -> None:
            if next(calls) >= last:
                raise Killed

        laptop.shell.before_call = kill
        if run_command(command.split()[0], command.split()[1:])[1] == Exit.OK:
            break
        laptop.shell.before_call = lambda *_: None
        for holder in MaintenanceLock.among(KEYS, laptop.model.consul.kv).holders:
            laptop.directory.files.remove(Path("demo/nodes/birch.yaml"))
            if laptop["birch"].drained_by:
                assert f"this ends it: {holder.fix}" in typed("push --plan")
            typed(holder.fix.removeprefix("nodeagent ").replace(" demo", ""))
            advised += 1
        assert not is_held(laptop)
    assert advised > 5


@pytest.mark.parametrize("when", ["confirmation", "drain"])
def test_remove_keeps_a_node_to_which_a_volume_has_moved_meanwhile(
    laptop: Laptop, when: str
) -> None:
    def move(*_question: str) -> None:
        laptop.model.services.append(Service("db", "birch", is_pinned=True))
        laptop["birch"].labels["nodeagent.data.db"] = "true"

    at_script(laptop, "drain_for_command", move if when == "drain" else pytest.fail)
    with pytest.raises(RefusedError, match="db has data on birch"):
        laptop.remove("birch", confirm=move if when == "confirmation" else lambda _: None)
    assert (laptop["birch"].is_member, is_held(laptop)) == (True, False)


def test_the_lock_is_renewed_during_a_step_that_outlasts_it(
    laptop: Laptop, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, renewals = laptop.model.consul, [clock.t]
    answer = store.answer

    def note_renewal(path: str, body: object) -> object:
        renewals.extend([clock.t] if path.startswith("session/renew") else [])
        return answer(path, body)

    @contextlib.contextmanager
    def repeating(work: Callable[[], None], interval_s: float) -> Iterator[None]:
        clock.on_wait = lambda: work() if clock.t - renewals[-1] >= interval_s else None
        yield

    monkeypatch.setattr(store, "answer", note_renewal)
    monkeypatch.setattr("nodeagent.machine.process.threads.repeating", repeating)
    laptop.model.boot_ticks = int(2 * maintenance.LOCK_TTL_S / reboot.POLL_S)
    typed("reboot birch --timeout=9999")
    gaps = [later - earlier for earlier, later in itertools.pairwise([*renewals, clock.t])]
    assert max(gaps) < maintenance.LOCK_TTL_S < sum(gaps)


@pytest.mark.parametrize("continued", ["push", "reboot alder", "push --without=cedar"])
def test_a_service_that_the_owner_has_since_left_without_a_node_is_not_waited_for(
    laptop: Laptop, continued: str
) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    laptop.model.services.append(Service("db", "cedar", is_pinned=True))
    at_script(laptop, "install_spec", interrupt)
    typed("push", Exit.BUG)
    if continued.startswith("reboot"):  # it still has to wait for the services of that push
        laptop.model.undrain(laptop["birch"], "push")
    if "--without" in continued:
        laptop["cedar"].is_up = False
        assert "it needs cedar, which is down." in typed(continued)
        return
    typed("drain cedar")
    said = typed(continued)
    assert "which is drained. To end that, run: nodeagent drain demo cedar --back" in said
    assert not is_held(laptop)
