"""`recover demo` on machines in memory: killed at each change, a second run finishes.

The laptop's scripts run on the machines of `nodes.py`, and its tasks on those of the simulation,
whose agents make a round whenever the laptop waits.
"""

from __future__ import annotations

import io
import itertools
import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import Apply, apply_change, run_cycle
from nodeagent.agent.operations.recover import recovery_tasks
from nodeagent.agent.step_order import STEPS
from nodeagent.core import json_records, paths
from nodeagent.core.errors import Exit, HostError, NoAnswer, RefusedError
from nodeagent.laptop.push.push import Pusher
from nodeagent.laptop.recover import recover
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.volumes import pinning
from nodeagent.machine.model import Op, Raft, RaftPeer, SwarmObjects, SwarmSnapshot
from nodeagent.machine.protocols import Host
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.swarm.services import SwarmService, with_constraints
from nodeagent.shared.records.recovery_records import RecoveryTask
from nodeagent.shared.records.volume_records import location_constraint
from nodeagent.shared.swarm_listing import SwarmListing
from tests.unit.fakes import PKI, FakeClock, Machine, World, made_once, make_spec
from tests.unit.laptop.cluster_model import KEYS, Node, Service
from tests.unit.laptop.nodes import NEW_RELEASE, Killed, Laptop, Shell
from tests.unit.laptop.sequences import use_simulated_adapters
from tests.unit.shared.volumes.cluster import NO_STACK, service
from tests.unit.simulation.engine import EXPIRED, SWARM_LOG

CONSULS_LOG = paths.CONSUL_DATA / "raft/raft.db"
ADVICE = "on your computer: nodeagent recover demo"


def merge_lines(producers: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    return ((name, producer(io.BytesIO())) for name, producer in producers.items())


@pytest.fixture(autouse=True)
def _in_one_thread(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    use_simulated_adapters(monkeypatch, tmp_path)
    monkeypatch.setattr(recover, "merge_lines", merge_lines)


def make_rounds(world: World) -> dict[str, str]:
    """Have each agent make a round; return the messages of those that are not ready."""
    running = [machine for machine in world.machines.values() if not machine.is_off]
    cycles = {each.name: run_cycle(each.spec, each.host, STEPS, lambda _: None) for each in running}
    return {name: cycle.message for name, cycle in cycles.items() if not cycle.is_ready}


@made_once
def running_world(servers: int) -> World:
    world = World()
    join = ", ".join(f"10.0.0.{number + 1}" for number in range(servers))
    for number in range(servers + 1):
        role = "server" if number < servers else "worker"
        spec = make_spec(role, servers=servers, join=f"[{join}]", address="10.0.0.0/16")
        world.machine(spec, f"10.0.0.{number + 1}")
    assert not all(make_rounds(world) for _ in range(12))
    for machine in list(world.machines.values())[:servers]:
        machine.files.texts[SWARM_LOG] = f"the Swarm's log of {machine.name}"
    return world


@dataclass
class ShellToWorld(Shell):
    """Passes tasks and specs on to the simulated machines, and takes their status from there."""

    world: World = field(default_factory=World)
    apply: Apply = apply_change

    def node_status(self, node):
        message = make_rounds(self.world).get(self.world.machines[node.hostname].name, "")
        state = "waiting" if message else "ready"
        return json.dumps({"state": state, "sentence": message, "is_running": True})

    def swarm_listing(self, server, about):
        if self.model.has_quorum("engine"):
            return super().swarm_listing(server, about)
        # The model regains its quorum only when the lost servers are forgotten.
        info = self.world.machines[server.hostname].engine.info()
        has_leader = info is not None and not info.swarm.error
        return {"nodes": [server.swarm_node()] * has_leader}

    def run_survey(self, node, task_json, _release):
        machine = self.world.machines[node.hostname]
        action = json_records.load(RecoveryTask, task_json).action
        survey = recovery_tasks.survey(machine.spec, machine.host, action)
        return RemoteResult(0, json_records.dump(survey), "")

    def run_task(self, node, task_json, _release):
        there, task = self.world.machines[node.hostname], json_records.load(RecoveryTask, task_json)
        self.before_change(node, "run_task")
        there.clock.t += 1
        recovery_tasks.carry_out(there.spec, there.host, task, print, self._apply)
        for name in task.servers if task.action == "forget" else ():
            self.nodes[name].is_member = False
        return RemoteResult(0, "", "")

    def _apply(self, change: Change, host: Host) -> None:
        self.commands_left -= 1
        if self.commands_left < 0:
            raise Killed
        self.apply(change, host)

    def install_spec(self, node, *arguments):
        result = super().install_spec(node, *arguments)
        machine, new = self.world.machines[node.hostname], node.settings
        machine.spec = replace(
            machine.spec, servers=new["servers"], join=tuple(new["join"]), address=new["address"]
        )
        return result


class Site:
    """A running cluster with one worker, and its owner's laptop."""

    def __init__(self, servers: int) -> None:
        self.world = running_world(servers)
        self.laptop = Laptop(tuple(self.world.machines), servers=servers)
        self.laptop.shell = self.shell = ShellToWorld(self.laptop.model, world=self.world)
        self.laptop.model.services.clear()
        [self.swarm] = self.world.swarms.values()
        self.worker = list(self.world.machines)[-1]

    def __getitem__(self, name: str) -> Machine:
        return self.world.machines[name]

    @property
    def survivors(self) -> list[Machine]:
        return [machine for machine in self.world.machines.values() if not machine.is_off]

    def lose(self, *names: str) -> None:
        for name in names:
            self[name].lose_power()
            self.laptop[name].is_up = False

    def reboot(self) -> None:
        for machine in self.survivors:
            machine.lose_power()
            machine.boot()

    def recover(self, *gone: str, **options: Any) -> Exit:
        clock, directory = FakeClock(), self.laptop.directory
        clock.on_wait = self.pass_time
        say = self.laptop.said.append
        cluster = RemoteCluster(directory, directory.machines(), self.shell, clock, say)
        request = recover.RecoverRequest(lambda _: NEW_RELEASE, gone, **options)
        return recover.run(Pusher(cluster, PKI), request)

    def pass_time(self) -> None:
        make_rounds(self.world)

    def follow_plan(self) -> None:
        """Type the command that the plan ends with."""
        self.recover(is_plan=True)
        self.recover(*re.findall(r"--gone (\S+)", self.laptop.said[-1]), is_confirmed=True)

    def texts(self) -> dict[str, dict[Path, str]]:
        return {each.name: dict(each.files.texts) for each in self.survivors}


def two_of_three() -> Site:
    site = Site(3)
    site.lose("server1", "server3")
    return site


def three_of_five() -> Site:
    site = Site(5)
    site["server2"].files.texts[SWARM_LOG] += ", which is the newest"
    site.lose("server3", "server4", "server5")
    return site


def only_the_swarm() -> Site:
    site = Site(1)
    worker = site[site.worker].engine
    site["server1"].engine.swarm_update_node(worker.node_id, role="manager")
    worker.swarm_leave()
    assert make_rounds(site.world)["server1"].endswith(ADVICE)
    return site


def renumbered(servers: int = 3) -> Site:
    site = Site(servers)
    for machine in site.survivors:
        machine.address = site.laptop[machine.name].address = f"10.9.0.{machine.name[-1]}"
    site.reboot()
    assert make_rounds(site.world)["server1"].endswith(ADVICE)
    site.laptop.edit("cluster.yaml", "10.0.0.0/16", "10.9.0.0/16")
    return site


def all_expired() -> Site:
    site = Site(3)
    for machine in site.survivors:
        machine.files.texts[EXPIRED] = ""
    site.reboot()
    for _ in range(3):  # the unit that would renew a certificate does nothing here
        messages = make_rounds(site.world)
    assert messages["server1"].endswith(ADVICE)
    return site


def assert_recovered(site: Site, before: dict[str, dict[Path, str]]) -> None:
    assert not all(make_rounds(site.world) for _ in range(3))
    names = [machine.name for machine in site.survivors]
    assert list(site.world.swarms.values()) == [site.swarm]
    assert (site.world.duplicate_starts, len(site.swarm.continued_from)) == ([], 1)
    assert (site.swarm.managers, site.swarm.workers) == (set(names[:-1]), {site.worker})
    assert (site.world.voters, site.swarm.voters) == (set(names[:-1]), len(names) - 1)
    listed = {each.name: each.address for each in site.laptop.directory.machines()}
    assert listed == {machine.name: machine.address for machine in site.survivors}
    for name in names[:-1]:
        kept = site[name].files.texts.values()
        assert before[name][SWARM_LOG] in kept
        assert any(path.name == CONSULS_LOG.name for path in site[name].files.texts)


FAULTS = (two_of_three, three_of_five, only_the_swarm, renumbered, all_expired)


@pytest.mark.parametrize("fault", FAULTS)
def test_the_plan_changes_nothing_and_its_command_recovers(fault: Callable[[], Site]) -> None:
    site = fault()
    before = site.texts()
    assert (site.recover(is_plan=True), site.recover()) == (Exit.OK, Exit.BLOCKED)
    assert site.texts() == before
    site.follow_plan()
    assert_recovered(site, before)
    assert site.recover(is_confirmed=True) == Exit.OK
    assert site.laptop.said[-1].endswith("there is nothing to recover.")


def test_a_leader_that_has_not_noticed_the_loss_does_not_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    site = two_of_three()
    monkeypatch.setattr(site["server2"].engine, "_has_leader", lambda _: True)
    site.recover(is_plan=True)
    assert "The Swarm continues from server2, which has its newest log." in site.laptop.said


def test_the_survey_outlasts_consuls_first_minute_without_a_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    site = two_of_three()
    before, call = site.texts(), site.shell.run_survey
    timeout = RemoteResult(Exit.WAITING, "", f"nodeagent: {NoAnswer('ask', 'Consul', 10)}")
    timeouts = iter([timeout] * int(60 / recover.POLL_S))
    monkeypatch.setattr(site.shell, "run_survey", lambda *given: next(timeouts, call(*given)))
    site.follow_plan()
    assert_recovered(site, before)
    assert sum("no answer within 10 s" in line for line in site.laptop.said) == 1


def test_a_consul_that_restarts_for_its_new_spec_is_not_taken_for_unreachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    site = three_of_five()
    before, consul = site.texts(), site["server2"].consul
    is_open, refusals = consul.is_rpc_port_open, iter([False])

    def refuse_once(address: str) -> bool:
        is_restarting = address == "10.0.0.1" and site["server1"].spec.servers == 2
        return next(refusals, is_open(address)) if is_restarting else is_open(address)

    monkeypatch.setattr(consul, "is_rpc_port_open", refuse_once)
    site.follow_plan()
    assert_recovered(site, before)


def test_a_task_begins_again_when_consul_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    site = two_of_three()
    before, apply = site.texts(), site.shell._apply

    def fail_once(change: Change, host: Host) -> None:
        apply(change, host)
        raise NoAnswer("ask", "Consul", 10)

    failures = iter([fail_once])
    monkeypatch.setattr(site.shell, "_apply", lambda *change: next(failures, apply)(*change))
    site.follow_plan()
    assert_recovered(site, before)


@pytest.mark.full
@pytest.mark.parametrize("between", ["a round", "a power cut"])
@pytest.mark.parametrize("fault", FAULTS)
def test_killed_at_each_change_a_second_run_finishes(
    fault: Callable[[], Site], between: str
) -> None:
    for changes in itertools.count():
        site = fault()
        before = site.texts()
        site.shell.commands_left = changes
        try:
            site.follow_plan()
            break
        except Killed:
            site.shell.commands_left = float("inf")
        if between == "a power cut":
            site.reboot()
        make_rounds(site.world)
        site.follow_plan()
        assert_recovered(site, before)
    print(f"{fault.__name__}: killed at each of {changes} changes")
    assert changes > 4


def with_database_on(name: str) -> SwarmObjects:
    nodes = [{"ID": each, "Description": {"Hostname": each}} for each in ("server2", name)]
    listed, tasks = service("db", on=[name], labels=NO_STACK, Type="bind", Source="/srv/db")
    return SwarmObjects(tuple(nodes), (listed.data,), tuple(task.data for task in tasks))


@pytest.mark.parametrize("has_effect", [True, False])
def test_the_data_of_a_lost_server_is_pinned_in_the_log_before_the_swarm_has_a_leader(
    monkeypatch: pytest.MonkeyPatch, has_effect: bool
) -> None:
    site, objects = two_of_three(), with_database_on("server3")
    program = site["server2"].program  # it rewrites only the log of a stopped Engine
    program.logged_objects = objects

    def list_swarm(*_arguments: object) -> SwarmListing:
        constraints = [pin.constraint for pin in program.logged_pins if has_effect]
        spec = with_constraints(SwarmService(objects.services[0]), constraints)
        return SwarmListing([SwarmService.with_spec(spec)], (), ())

    monkeypatch.setattr(pinning, "list_swarm", list_swarm)
    if has_effect:
        site.follow_plan()
        assert make_rounds(site.world) == {}
    else:
        site.shell.add_pin = lambda *_arguments: None
        with pytest.raises(HostError, match="could not pin db"):
            site.follow_plan()
    [pin] = program.logged_pins
    assert (pin.constraint, pin.unlabelled_ids) == (location_constraint("/srv/db"), ("server3",))


def test_it_says_what_is_left_and_why_it_continues_from_there() -> None:
    site = three_of_five()
    site["server2"].program.logged_objects = with_database_on("server3")
    assert site.recover("server3", is_confirmed=True) == Exit.BLOCKED
    assert site.laptop.said[2:] == [
        *(f"server{number}: does not answer: Connection timed out" for number in (3, 4, 5)),
        "Consul continues from server1, which has its newest log.",
        "The Swarm continues from server2, which has its newest log.",
        "Docker restarts on server1, server2, with the containers there.",
        "db is pinned to its data on server3: /srv/db.",
        "These servers are removed permanently: server3, server4, server5.",
        "What is replaced on a node is kept there, in /var/lib/nodeagent/cold.",
        "Nothing was changed. Once those servers are permanently off, run: nodeagent recover demo "
        "--gone server3 --gone server4 --gone server5 --yes",
    ]


def test_a_rebuilt_server_needs_no_host_key_and_its_replacement_is_printed() -> None:
    site = two_of_three()
    vars(site.laptop["server1"]).update(is_up=True, has_other_host_key=True)
    site.follow_plan()
    add = "  nodeagent add demo server1 server1 10.0.0.1 --role server --replace"
    assert (add in site.laptop.said, site.laptop.said[-1]) == (True, "The cluster is recovered.")


def test_a_broken_worker_that_the_list_lacks_is_named() -> None:
    site = two_of_three()
    site.laptop.model.nodes["auto1"] = Node("auto1", "10.0.0.9", is_up=False)
    assert site.recover("server1", "server3", is_confirmed=True) == Exit.BLOCKED
    assert site.laptop.said[-3].endswith("are not in demo/machines.txt: auto1")


def test_it_has_not_recovered_while_a_service_is_down() -> None:
    site = two_of_three()
    site.laptop.model.services.append(Service("db", "server1", is_pinned=True))
    with pytest.raises(RefusedError, match="db: no ready node meets its constraints"):
        site.follow_plan()


def without_login(site: Site) -> None:
    site.lose("server3")
    site.laptop["server2"].is_up = False
    site["server2"].systemd.stop(paths.ENGINE_UNIT)


def without_docker(site: Site) -> None:
    site.lose("server3")
    site["server2"].systemd.stop(paths.ENGINE_UNIT)
    site["server2"].systemd.failing_units[paths.ENGINE_UNIT] = ("no space left on device",)


def without_swarm(site: Site) -> None:
    site.lose("server2", "server3")
    site["server1"].engine.swarm_leave()


@pytest.mark.parametrize(
    ("fault", "refusal"),
    [
        (without_login, "server2 answers server1 at 10.0.0.2:8300, so it is not gone"),
        (without_docker, "Docker does not run on server2"),
        (without_swarm, "has the Swarm's log: .* nodeagent restore demo --machines FILE"),
        (lambda site: site.lose("server1", "server2", "server3"), "nodeagent restore demo"),
    ],
)
def test_it_refuses_and_changes_nothing(fault: Callable[[Site], None], refusal: str) -> None:
    site = Site(3)
    fault(site)
    site.shell.commands_left = 0
    gone = [name for name, node in site.shell.nodes.items() if not node.is_up]
    with pytest.raises(RefusedError, match=refusal):
        site.recover(*gone, is_confirmed=True)


def test_the_only_server_gets_its_new_address_in_consuls_raft(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It leads all the same, but under its old address it is not found among the voters."""
    site = renumbered(1)
    server = site["server1"]
    raft = server.consul.raft
    old = Raft(2, 9, (RaftPeer(server.consul.node_id, "server1", "10.0.0.1"),))

    def is_rewritten() -> bool:
        return any(path.match("cold/*/consul/raft/*") for path in server.files.texts)

    monkeypatch.setattr(server.consul, "raft", lambda: raft() if is_rewritten() else old)
    site.follow_plan()
    assert is_rewritten()


def test_it_ends_after_consuls_leader_has_corrected_its_own_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As in Consul 1.8.7: a minute after its election, it gives up its vote for 20 s to do that."""
    site = renumbered()
    leader = site["server1"]
    raft = leader.consul.raft
    old = RaftPeer(leader.consul.node_id, "server1", "10.0.0.1")
    own_entries = [(old,)] * int(60 / recover.POLL_S) + [()] * int(20 / recover.POLL_S)

    def present_raft() -> Raft:
        found = raft()
        if not own_entries:
            return found
        others = [peer for peer in found.peers if peer.id != old.id]
        return replace(found, peers=(*own_entries[0], *others))

    def pass_time() -> None:
        make_rounds(site.world)
        if site.world.leader():
            del own_entries[:1]

    monkeypatch.setattr(leader.consul, "raft", present_raft)
    monkeypatch.setattr(site, "pass_time", pass_time)
    assert site.recover(is_confirmed=True) == Exit.OK
    assert own_entries == []


def test_one_lost_server_of_three_is_for_remove() -> None:
    site = Site(3)
    site.lose("server3")
    site.shell.commands_left = 0
    assert site.recover("server3", is_confirmed=True) == Exit.BLOCKED
    assert site.laptop.said[-1].endswith("nodeagent remove demo server3 --destroyed")


def test_a_worker_whose_certificate_has_expired_joins_again_by_itself() -> None:
    site = Site(1)
    worker = site[site.worker]
    worker.files.texts[EXPIRED] = ""
    site.reboot()
    assert not all(make_rounds(site.world) for _ in range(5))
    assert (worker.engine.joins, site.swarm.workers) == (2, {worker.name})


def test_a_manager_whose_certificate_has_expired_renews_it_and_never_leaves() -> None:
    site = all_expired()
    server = site["server1"]
    [command] = [each for each in server.systemd.executed if "recovery-task" in each]
    for machine in site.survivors[:3]:
        task = json_records.load(RecoveryTask, command[-1])
        recovery_tasks.carry_out(machine.spec, machine.host, task, print, apply_change)
    assert not all(make_rounds(site.world) for _ in range(5))
    assert (site.swarm.continued_from, server.files.exists(paths.RENEWAL_STARTED)) == (set(), False)


@pytest.mark.parametrize("days", [1, 90])
def test_the_life_of_certificates_is_set_once(days: int) -> None:
    site = Site(1)
    assert site.swarm.certificate_life_s == 6 * 365 * 86400
    site.swarm.certificate_life_s = days * 86400
    assert make_rounds(site.world) == {}
    assert site.swarm.certificate_life_s == days * 86400


def test_lost_servers_are_reported_until_others_have_replaced_them() -> None:
    site = two_of_three()
    site.follow_plan()
    key, server = KEYS.lost_servers, site["server2"]
    server.host.consul.transact(Op("set", key, site.laptop.model.consul.kv[key].value))

    def status() -> str:
        assert not all(make_rounds(site.world) for _ in range(12))
        return run_cycle(server.spec, server.host, STEPS, lambda _: None).message

    assert "`recover` has left 1 of 3 servers, missing: server1, server3" in status()
    site.world.machine(server.spec, "10.0.0.7")
    assert "has left 2 of 3 servers" in status()
    site.world.machine(server.spec, "10.0.0.8")
    assert ("has left" in status(), key in site.world.kv) == (False, False)


def test_the_swarm_continues_from_an_older_log_if_the_newest_copy_is_damaged() -> None:
    site = three_of_five()
    before = site.texts()
    site["server2"].program.snapshot = SwarmSnapshot("damaged", 9000, "incomplete")
    site.follow_plan()
    assert site.swarm.continued_from == {"server1"}
    assert_recovered(site, before)


def test_the_swarm_does_not_continue_from_a_damaged_copy() -> None:
    site = two_of_three()
    site["server2"].program.snapshot = SwarmSnapshot("damaged", 9000, "incomplete")
    before = site.texts()
    with pytest.raises(RefusedError, match="nodeagent restore"):
        site.recover("server1", "server3", is_confirmed=True)
    assert site.texts() == before


def test_a_snapshot_that_the_engine_cannot_send_is_rewritten() -> None:
    site = three_of_five()
    before, program = site.texts(), site["server2"].program
    program.installed_version = "29.1.3"
    program.snapshot = SwarmSnapshot("large", 6 << 20, "intact")
    site.follow_plan()
    assert program.snapshot is None
    assert_recovered(site, before)
