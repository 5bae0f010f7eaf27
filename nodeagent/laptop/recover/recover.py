"""Recovers a cluster that has lost a quorum, its addresses or Consul's data.

`run` surveys all machines, prints what plan.py concludes, and asks for confirmation.
`Recovery.carry_out` defines the order of the work. No progress is recorded: an interrupted run
leaves a state like any other, and the next run continues from its own survey. The list of machines
is written last.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import BinaryIO

from nodeagent.core import json_records, paths
from nodeagent.core.advice import Fix, Line, advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import Exit, HostError, LoginError, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Done, Progress
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push.lock import PushLock, hold_lock
from nodeagent.laptop.push.plan import PLAN_ENDING, Release, desired_specs
from nodeagent.laptop.push.push import Pusher, Rollout
from nodeagent.laptop.recover import on_node
from nodeagent.laptop.recover.plan import Situation, Tasks
from nodeagent.laptop.services import RemoteServices
from nodeagent.laptop.ssh.cluster import RemoteCluster, refuse_too_old
from nodeagent.laptop.ssh.consul import RemoteConsul
from nodeagent.laptop.ssh.messages import failure_cause, relayed_line
from nodeagent.laptop.ssh.node_state import NodeState, read_states, refuse_paused
from nodeagent.laptop.status import ask_cluster_state
from nodeagent.laptop.volumes import pinning, volumes
from nodeagent.machine import polling
from nodeagent.machine.model import ABSENT, Op, short_hostname
from nodeagent.machine.process.command_output import merge_lines
from nodeagent.machine.ssh import remote_node
from nodeagent.machine.ssh.client import HostKeyMismatch
from nodeagent.machine.terminal import can_ask, confirm
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.records.recovery_records import (
    ANSWER_TIMEOUT_S,
    MIN_SELF_CORRECTING_SERVERS,
    Action,
    LostServers,
    RecoveryTask,
    Survey,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.pin_plan import UNREADABLE_LOG, PinPlan
from nodeagent.spec.address import IPV4, NoAddress, cluster_address

ELECTION_TIMEOUT_S = 30.0  # managers start an election 10 to 20 s after losing their leader
TIMEOUT_S = 180.0  # for a daemon to have a leader after its task, or for gossip to converge
UNLISTED_TIMEOUT_S = 60.0  # for nodes that are not in the list to return without help
POLL_S = 3.0
SURVEY_TIMEOUT_S = 120.0


@frozen_dataclass
class RecoverRequest:
    """The arguments of one `nodeagent recover CLUSTER`."""

    find_release: Callable[[str], Release]  # this computer's release, by architecture
    gone: Sequence[str] = ()  # names of servers
    is_plan: bool = False
    is_confirmed: bool = False  # --yes


class _WaitTimedOut(HostError):
    """A node has not reached the expected state in time."""

    def __init__(self, machine: Target, awaited: str, diagnose: str) -> None:
        cause = f"it has waited {TIMEOUT_S:.0f} s for {awaited}"
        super().__init__(
            "wait for", machine.name, cause, advise("see", diagnose).then(", and run this again")
        )
        self.machine = machine


def run(pusher: Pusher, request: RecoverRequest) -> Exit:
    """Describe what is left, ask for confirmation, and recover; raises RefusedError and HostError.

    The owner confirms which servers are lost with `--gone`, or by answering on a terminal.
    """
    cluster = pusher.cluster
    cluster.directory.check_files()
    is_asked = not request.is_confirmed and can_ask()
    is_plan = request.is_plan or not (is_asked or request.is_confirmed)
    gone = list(filter(None, map(cluster.find_machine, request.gone)))
    with hold_lock(cluster, gone, is_plan=is_plan) as lock:
        return _recover(pusher, request, lock, is_asked=is_asked)


def _recover(pusher: Pusher, request: RecoverRequest, lock: PushLock, *, is_asked: bool) -> Exit:
    cluster = pusher.cluster
    recovery = Recovery.begin(pusher, request.find_release)
    situation = recovery.survey_settled()
    for line in situation.describe_machines():
        cluster.say(line)
    _check_gone(situation, request.gone)
    if situation.servers and not situation.has_work:
        return _end_without_work(recovery, situation, is_plan=request.is_plan)
    situation.check()
    recovery.plan_specs(situation)
    for line in situation.describe_plan(recovery.plan_pins(situation).lines):
        cluster.say(line)

    lost = list(situation.lost)
    are_all_named = set(lost) <= set(map(short_hostname, request.gone))
    if request.is_plan or not (is_asked or (request.is_confirmed and are_all_named)):
        options = [word for name in lost for word in ("--gone", name)]
        command = shell_command("nodeagent", "recover", cluster.directory.path, *options, "--yes")
        if lost:
            cluster.say(
                advise("Nothing was changed. Once those servers are permanently off, run:", command)
            )
        else:
            cluster.say(
                PLAN_ENDING if is_asked else advise("Nothing was changed. To do it:", command)
            )
        return Exit.OK if request.is_plan else Exit.BLOCKED
    question = f"Recover cluster {cluster.directory.cluster_name()}?"
    if lost:
        question = f"Answer yes only if {' and '.join(lost)} will never run again. {question}"
    confirm(question, is_confirmed=request.is_confirmed)

    if is_asked:  # the answer may have taken hours
        recovery = Recovery.begin(pusher, request.find_release)
        situation = recovery.survey_settled()
        if list(situation.lost) != lost:
            raise RefusedError("other servers answer now than before: run this again")
        situation.check()
    recovery.carry_out(situation, lock)
    return _finish(recovery, situation)


def _check_gone(situation: Situation, gone: Sequence[str]) -> None:
    answering = {short_hostname(machine.name) for machine in situation.surveys}
    for name in gone:
        if short_hostname(name) in answering:
            raise RefusedError(f"{name} answers, so it is not gone: leave out --gone {name}")
        if situation.lost and short_hostname(name) not in situation.lost:
            names = ", ".join(situation.lost)
            raise UsageError(f"{name} is not among the servers that do not answer: {names}")


def _end_without_work(recovery: Recovery, situation: Situation, *, is_plan: bool) -> Exit:
    cluster = recovery.cluster
    cluster.say("The cluster has its quorum, and there is nothing to recover.")
    left = recovery.describe_left_nodes(situation, timeout_s=0)
    left += recovery.describe_lost_volumes(situation)
    states = recovery.states
    if waiting := [each.name for each in states if states[each].status.state != "ready"]:
        diagnose = shell_command("nodeagent", "diagnose", cluster.directory.path)
        left.append(advise(f"Not ready: {', '.join(waiting)}; see", diagnose))
    for line in left:
        cluster.say(line)
    if situation.is_native and not (left or is_plan):  # an earlier run may have stopped for them
        RemoteServices(cluster, situation.servers).wait(None, "the nodes are ready")
    return Exit.BLOCKED if left else Exit.OK


def _finish(recovery: Recovery, situation: Situation) -> Exit:
    """Print what remains to do. The cluster is recovered only if all nodes and services are."""
    cluster = recovery.cluster
    cluster.say(f"These nodes are ready: {', '.join(each.name for each in situation.surveys)}.")
    lost = _lost_servers(cluster, situation)
    if lost.logins:
        count = len(situation.servers)
        cluster.say(f"{count} of {lost.servers} servers are left. To add the others:")
    for name in lost.logins:
        cluster.say(Fix(lost.add_command(str(cluster.directory.path), name)))
    left = recovery.describe_left_nodes(situation, timeout_s=UNLISTED_TIMEOUT_S)
    left += recovery.describe_lost_volumes(situation)
    for line in left:
        cluster.say(line)
    if left:
        return Exit.BLOCKED
    if situation.is_native:
        RemoteServices(cluster, situation.servers).wait(None, "the quorum is back")
    cluster.say(Done("The cluster is recovered."))
    return Exit.OK


def _lost_servers(cluster: RemoteCluster, situation: Situation) -> LostServers:
    logins: dict[str, tuple[str, ...]] = {}
    for name in situation.lost:
        machine = cluster.find_machine(name)
        logins[name] = (machine.ssh if machine else "LOGIN",)
        if machine and machine.has_separate_address:
            logins[name] += (machine.address,)
    return LostServers(len(situation.servers) + len(logins), logins)


# -- Work on the nodes


@dataclass
class Recovery:
    """The machines that answered at the start, and the work on them."""

    pusher: Pusher
    find_release: Callable[[str], Release]
    states: Mapping[Target, NodeState]
    silent: Mapping[Target, str]
    # Uploaded to nodes of 0.7.0, which lack `survey-log` and would ignore the pins in `lead-swarm`.
    _releases: dict[Target, str] = field(default_factory=dict)

    @classmethod
    def begin(cls, pusher: Pusher, find_release: Callable[[str], Release]) -> Recovery:
        """Log in to all machines. Raises if one is paused, or answers but cannot be read."""
        states, silent = {}, {}
        for machine, answer in read_states(pusher.cluster, pusher.cluster.machines).items():
            if isinstance(answer, (LoginError, HostKeyMismatch)):  # or it was rebuilt
                silent[machine] = answer.cause
            elif isinstance(answer, HostError):
                raise answer
            elif not answer.is_node:
                silent[machine] = "the machine at its login is not a node"
            else:
                refuse_paused(pusher.cluster, machine, answer)
                refuse_too_old(pusher.cluster, machine.name, answer.version)
                states[machine] = answer
        return cls(pusher, find_release, states, silent)

    @property
    def cluster(self) -> RemoteCluster:
        return self.pusher.cluster

    def plan_pins(self, situation: Situation) -> PinPlan:
        """Plan the pins, if the recovery restarts an Engine or removes a server."""
        source = situation.swarm_source
        moves_tasks = situation.lead_tasks() or situation.follow_tasks() or situation.lost
        if source is None or not moves_tasks:
            return PinPlan()
        if situation.swarm_leader:
            swarm = pinning.list_swarm(self.cluster, source)
        elif objects := self._ask("survey-log", source).objects:
            swarm = SwarmListing.of(objects)
        else:
            return UNREADABLE_LOG
        running = [each for each in situation.surveys if situation.swarm(each).is_running]
        machines = {situation.surveys[each].name: each for each in running}
        return pinning.plan(self.cluster, swarm, machines)

    def describe_left_nodes(self, situation: Situation, timeout_s: float) -> list[Line]:
        """Return lines about the nodes that could not be recovered, with the commands for them."""
        cluster = self.cluster
        recover = shell_command("nodeagent", "recover", cluster.directory.path)
        listed = {each.name for each in self.cluster.directory.machines()}
        lines: list[Line] = []
        for name in (machine.name for machine in situation.silent if machine.name in listed):
            remove = shell_command(
                "nodeagent", "remove", cluster.directory.path, name, "--destroyed"
            )
            lines.append(
                advise(f"When {name} is back, run:", recover).below(
                    advise("If it is permanently lost, run:", remove)
                )
            )
        for _ in polling.attempts(cluster.clock, interval_s=POLL_S, timeout_s=timeout_s):
            broken = self._broken_unlisted_nodes(situation)
            if not broken:
                return lines
        machines_file = cluster.directory.machines_file
        remove = shell_command(
            "nodeagent", "remove", cluster.directory.path, broken[0], "--destroyed"
        )
        return [
            *lines,
            f"These nodes are not back, and are not in {machines_file}: {', '.join(broken)}",
            advise("Add a line for each to that file, and run:", recover),
            advise("For a node that is permanently lost, run:", remove),
        ]

    def describe_lost_volumes(self, situation: Situation) -> list[Line]:
        """Return lines about the volumes lost with the servers, with the restore commands."""
        if not situation.is_native:
            return []
        servers = situation.servers
        listing, _ = RemoteServices(self.cluster, servers).read()
        locations = volumes.read_locations(self.cluster, servers, listing)
        onto = situation.surveys[servers[0]].name
        return list(volumes.describe_lost_volumes(self.cluster, locations, situation.lost, onto))

    def _broken_unlisted_nodes(self, before: Situation) -> list[str]:
        """Return the unlisted nodes that are not ready in Consul or in the Swarm."""
        in_consul = ask_cluster_state(self.cluster, before.servers[0]).nodes
        broken = {node.name for node in in_consul if node.state != "ready"}
        if before.is_native:
            nodes = RemoteServices(self.cluster, before.servers).read()[0].nodes
            ready = {node.name for node in nodes if node.state == "ready"}
            if not (before.consul_leader or before.consul_source):  # Consul has lost all members
                ready &= {node.name for node in in_consul}
            broken |= {node.name for node in nodes} - ready
        handled = {short_hostname(machine.name) for machine in self.cluster.machines}
        handled |= {survey.name for survey in before.surveys.values()} | before.lost.keys()
        return sorted(one_line(name[:64]) for name in broken - handled)

    def carry_out(self, situation: Situation, lock: PushLock) -> None:
        """Recover until all answering nodes are ready, and update the cluster directory.

        The Engines are pointed at the new leader before it is elected, because a Swarm gives up the
        tasks of any node that it does not hear from within 30 s.
        """
        run_tasks = partial(self._run_tasks, lock)
        if situation.set_aside:
            run_tasks(situation.put_back_tasks())
            situation = self.survey_settled()  # the managers may elect a leader on their own
            situation.check()
        rollout = self.plan_specs(situation)
        pins = self.plan_pins(situation).pins
        if situation.swarm_leader:
            lock.confirm()
            pinning.ensure(self.cluster, situation.swarm_leader, pins, self.cluster.clock)
        followers = situation.follow_tasks()
        run_tasks(followers)
        self.pusher.install_without_waiting(rollout, lock)

        present = self._survey_consul(situation)
        if present.consul_source is None:  # a server in no Swarm would then begin another one
            run_tasks(situation.lead_tasks(pins))
        for stage in present.consul_stages():
            run_tasks(stage)
        self._wait("Consul to have a leader", "survey-consul", _servers_without_consul)
        run_tasks(situation.lead_tasks(pins))
        managers = [each for each in situation.servers if each in followers]
        joining = [each for each in managers if followers[each].action == "follow-swarm"]
        run_tasks(dict.fromkeys(joining, RecoveryTask("restart-engine")))

        present = self._wait("the Swarm to have a leader", "survey", _servers_without_swarm)
        pinning.ensure(self.cluster, present.servers[0], pins, self.cluster.clock)
        run_tasks(present.forget_tasks(situation.lost))
        run_tasks(present.token_tasks())
        run_tasks(present.gossip_tasks(situation.lost.values()))
        # The lock's holder may be lost, and agents may need the lock now.
        if not situation.has_leaders:
            key = keys_of(self.cluster.directory.cluster_name()).restart_lock
            RemoteConsul(self.cluster, list(situation.servers)).transact(Op("delete", key))
        if situation.lost:
            self._record_lost_servers(situation)
        if situation.moved:
            self._wait("a vote in Consul at its address", "survey-consul", _servers_without_vote)
        self.cluster.watcher.wait_ready(list(self.states))
        self._wait_for_gossip()
        self._write_directory(situation, rollout)

    def _record_lost_servers(self, situation: Situation) -> None:
        """Record them for `status` and `diagnose`, together with those of an earlier recovery."""
        key = keys_of(self.cluster.directory.cluster_name()).lost_servers
        consul = RemoteConsul(
            self.cluster, list(situation.servers), purpose="record the lost servers in"
        )
        lost = _lost_servers(self.cluster, situation)
        if earlier := json_records.parse(LostServers, consul.get(key).get(key, ABSENT).value):
            logins = {**earlier.logins, **lost.logins}
            lost = LostServers(max(earlier.servers, lost.servers), logins)
        consul.transact(Op("set", key, json_records.dump(lost)))

    def plan_specs(self, situation: Situation) -> Rollout:
        """Return the checked plans that give all nodes the current servers and addresses."""
        written = self.pusher.read_cluster_yaml(self.states)
        servers = [situation.addresses[server] for server in situation.servers]
        join = written.join
        if any(map(IPV4.fullmatch, join)):
            kept = [entry for entry in join if entry in servers or not IPV4.fullmatch(entry)]
            join = tuple(dict.fromkeys((*kept, *servers)))
        updated = replace(written, servers=len(servers), join=join)
        moved = [each for each in self.states if not situation.surveys[each].address]
        rollout = self.pusher.plan_recovery(self.states, written, updated, moved)
        self.pusher.check(rollout)
        return rollout

    def _write_directory(self, situation: Situation, rollout: Rollout) -> None:
        self.pusher.renew_user_data(rollout.plans)
        remaining = []
        for machine in self.cluster.machines:
            if machine in situation.moved:
                remaining.append(replace(machine, address=situation.addresses[machine]))
            elif machine in self.states or machine.role == "worker":
                remaining.append(machine)
            else:
                self.cluster.shell.forget_host_key(machine.ssh)
        self.cluster.directory.write_machines(remaining)

    # -- Surveys

    def survey_settled(self) -> Situation:
        """Survey all nodes. If most servers answer, first allow time for an election.

        Servers that are in no Swarm are then asked for copies of its state.
        """
        clock = self.cluster.clock
        for waited_s in polling.attempts(clock, interval_s=POLL_S, timeout_s=ELECTION_TIMEOUT_S):
            situation = self._survey("survey")
            is_in_vain = situation.moved or len(situation.servers) <= len(situation.lost)
            # After an interrupted run, the agent is about to start Consul again.
            is_starting = not situation.moved and _servers_with_stopped_consul(situation)
            if situation.has_leaders or (is_in_vain and not is_starting):
                break
            if waited_s < POLL_S:
                self.cluster.say("Waiting for the servers to elect a leader on their own.")
        outside = situation.servers_outside_swarm
        with_copies = {server: self._ask("survey-copies", server) for server in outside}
        return replace(situation, surveys={**situation.surveys, **with_copies})

    def _survey_consul(self, before: Situation) -> Situation:
        """Survey Consul after the new specs. At new addresses, it may regain its quorum unaided.

        The agents restart Consul for those specs, so a refusal counts only if its cause persists.
        """
        present = self._wait("Consul to start", "survey-consul", _servers_with_stopped_consul)
        may_elect = before.moved and len(before.servers) >= MIN_SELF_CORRECTING_SERVERS
        clock = self.cluster.clock
        for _ in polling.attempts(clock, interval_s=POLL_S, timeout_s=ELECTION_TIMEOUT_S):
            if present.consul_leader or not (may_elect or _is_refused(present)):
                break
            present = self._survey("survey-consul")
        if not present.consul_leader:
            present.check()
            if unnamed := sorted(present.lost.keys() - before.lost.keys()):
                raise RefusedError(f"Consul has also lost {', '.join(unnamed)}: run this again")
        return present

    def _wait(
        self, awaited: str, action: Action, find_late: Callable[[Situation], Sequence[Target]]
    ) -> Situation:
        """Survey the nodes until `find_late` returns none; raises HostError after `TIMEOUT_S`."""
        reported: set[Target] = set()
        for _ in polling.attempts(self.cluster.clock, interval_s=POLL_S, timeout_s=TIMEOUT_S):
            situation = self._survey(action)
            late = find_late(situation)
            if not late:
                return situation
            for machine in set(late) - reported:
                self.cluster.say(Progress.of(machine.name, f"wait for {awaited}"))
            reported.update(late)
        raise _WaitTimedOut(
            late[0], awaited, shell_command("nodeagent", "diagnose", self.cluster.directory.path)
        )

    def _wait_for_gossip(self) -> None:
        try:
            self._wait("its Engine to join the gossip", "survey", _workers_outside_gossip)
        except _WaitTimedOut as error:
            restart = error.machine.login.command_line("systemctl restart docker")
            hint = advise("this restarts its containers:", restart).then("; then run this again")
            raise HostError("wait for", error.target, error.cause, hint) from error

    def _survey(self, action: Action) -> Situation:
        asked = [each for each in self.states if action == "survey" or each.role == "server"]
        answers = self.cluster.on_each(partial(self._ask, action), asked)
        surveys = {}
        for machine, answer in answers.items():
            if isinstance(answer, HostError):
                raise answer
            surveys[machine] = answer
        addresses = {machine: self._address(machine, each) for machine, each in surveys.items()}
        return Situation(self.cluster.directory, surveys, addresses, self.silent)

    def _ask(self, action: Action, machine: Target) -> Survey:
        """Return a node's survey. It is retried, because a daemon may be starting or slow."""
        clock = self.cluster.clock
        node = self.cluster.shell.node(machine, timeout_s=SURVEY_TIMEOUT_S, operation="survey")
        for waited_s in polling.attempts(clock, interval_s=POLL_S, timeout_s=ANSWER_TIMEOUT_S):
            arguments = self._arguments(machine, RecoveryTask(action))
            answer = node.call(on_node.run_survey, *arguments)
            survey = json_records.parse(Survey, answer.output)
            if survey is not None:
                return survey
            if answer.exit_code == Exit.USAGE and machine not in self._releases:
                self._send_release(machine)
                return self._ask(action, machine)
            if waited_s < POLL_S:
                self.cluster.say(Progress.of(machine.name, f"try again: {failure_cause(answer)}"))
        hint = advise("see", shell_command("nodeagent", "diagnose", self.cluster.directory.path))
        raise HostError("survey", machine.name, failure_cause(answer), hint)

    def _send_release(self, machine: Target) -> None:
        """Upload this release to run it in place: a cluster without a quorum cannot upgrade."""
        release = self.find_release(self.states[machine].processor)
        file = paths.release(release.sha256)
        self.cluster.installer.upload(machine, release.file, file, release.sha256)
        self._releases[machine] = str(file)

    def _address(self, machine: Target, survey: Survey) -> str:
        """Return the address that a node's spec selects, or else the directory's `address`."""
        if survey.address:
            return survey.address
        directory = self.cluster.directory
        written = self.pusher.read_cluster_yaml(self.states)
        desired = desired_specs(directory, written, [machine])[machine]
        try:
            return cluster_address(desired.address, survey.interfaces)
        except NoAddress as error:
            own_yaml = directory.node_yaml(machine.name)
            file = own_yaml if "address" in own_yaml.dotted_keys else directory.cluster_yaml()
            raise RefusedError(
                f"on {machine.name}, {one_line(error.cause)}: correct `address` in {file.path}, "
                "and run this again"
            ) from error

    # -- Tasks

    def _run_tasks(self, lock: PushLock, tasks: Tasks) -> None:
        """Run tasks in parallel and print each change; raises HostError after all have ended."""
        if not tasks:
            return
        lock.confirm()
        producers = {each.name: partial(self._follow, each, task) for each, task in tasks.items()}
        last_lines = dict.fromkeys(producers, "it has printed nothing")
        errors = []
        for name, event in merge_lines(producers):
            if isinstance(event, str):
                last_lines[name] = relayed_line(event)
                self.cluster.say(Progress.of(name, last_lines[name]))
            elif event != 0:
                cause = event.cause if isinstance(event, HostError) else last_lines[name]
                errors.append(HostError("continue on", name, cause, "run this again"))
        if errors:
            raise errors[0]

    def _follow(self, machine: Target, task: RecoveryTask, output: BinaryIO) -> int:
        pipe = self.cluster.shell.node(machine).pipe(
            on_node.run_task, *self._arguments(machine, task)
        )
        return remote_node.copy(pipe, output)

    def _arguments(self, machine: Target, task: RecoveryTask) -> tuple[str, str]:
        return json_records.dump(task), self._releases.get(machine, "")


def _is_refused(situation: Situation) -> bool:
    try:
        situation.check()
    except RefusedError:
        return True
    return False


def _servers_with_stopped_consul(situation: Situation) -> list[Target]:
    consuls = {server: situation.surveys[server].consul for server in situation.servers}
    return [server for server, each in consuls.items() if not (each.is_running or each.damage)]


def _servers_without_consul(situation: Situation) -> list[Target]:
    return [each for each in situation.servers if not situation.surveys[each].consul.has_leader]


def _servers_without_vote(situation: Situation) -> list[Target]:
    """Return the servers that have no leader in Consul, or no vote at their present address.

    To correct its own address, a leader removes itself from the Raft, up to a minute after its
    election (consul agent/consul/leader.go, `joinConsulServer`). Until then it looks ready.
    """
    late = []
    for server in situation.servers:
        consul = situation.surveys[server].consul
        if not (consul.has_leader and situation.addresses[server] in consul.voters.values()):
            late.append(server)
    return late


def _servers_without_swarm(situation: Situation) -> list[Target]:
    """Return the servers that have no Swarm leader, or whose Consul has not recorded the Swarm.

    If Consul has lost its data, the servers' agents record the Swarm again.
    """
    if not situation.is_native:
        return []
    return [
        each
        for each in situation.servers
        if not (situation.swarm(each).has_leader and situation.surveys[each].consul.swarm_id)
    ]


def _workers_outside_gossip(situation: Situation) -> list[Target]:
    return list(situation.gossip_tasks())
