"""Removes a machine from its cluster, and uninstalls nodeagent from it (`nodeagent remove`).

The machine runs `nodeagent leave` and `nodeagent reset` itself. Both can be resumed after an
interruption, and machines.txt is changed last, so `remove` can be resumed too. A destroyed
machine cannot leave, so the servers are asked to remove it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from nodeagent.core.advice import Line, advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, NodeagentError, RefusedError, WrongMachine
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Done, Progress
from nodeagent.laptop import disruption, lost_node
from nodeagent.laptop.directory import records
from nodeagent.laptop.lost_node import LostNode
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.maintenance import Maintenance, Outage
from nodeagent.laptop.push.lock import PushLock, hold_lock
from nodeagent.laptop.push.plan import PLAN_ENDING
from nodeagent.laptop.push.push import Pusher, Rollout
from nodeagent.laptop.services import ServicesDown
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster, listed_servers, run_command
from nodeagent.laptop.ssh.node_state import NodeState
from nodeagent.laptop.ssh.parallel import PUSH_TIMEOUT_S
from nodeagent.laptop.status import find_server
from nodeagent.laptop.teardown import leave_and_reset, save_keys
from nodeagent.laptop.volumes import volumes
from nodeagent.machine import polling
from nodeagent.machine.model import short_hostname
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.volumes import pins

# After a restore, a node's checks keep passing for half a minute.
REMOVAL_TIMEOUT_S = 180.0


@frozen_dataclass
class RemoveRequest:
    """The arguments of one `nodeagent remove`."""

    name: str
    is_destroyed: bool = False
    is_plan: bool = False
    is_forced: bool = False  # continue even if the node has data
    confirm: Callable[[str], None] = lambda _question: None  # raises RefusedError if declined


def run(pusher: Pusher, request: RemoveRequest) -> None:
    """Call `remove_machine`, and print the result."""
    cluster, name = pusher.cluster, request.name
    is_removed = remove_machine(pusher, request)
    if request.is_plan:
        cluster.say(PLAN_ENDING)
    elif is_removed:
        cluster.say(Done(f"{name} is removed."))
    else:
        again = shell_command("nodeagent", "remove", cluster.directory.path, name, "--destroyed")
        cluster.say(
            advise(f"{name} is off the list, but is still a member. To remove it later:", again)
        )


def remove_machine(pusher: Pusher, request: RemoveRequest, held: PushLock | None = None) -> bool:
    """Remove a machine from its cluster and from machines.txt, and uninstall nodeagent from it.

    Returns False if it stays a member, because the servers do not confirm that it is destroyed.
    `held` is the cluster's lock, if the caller holds it. Raises RefusedError if the cluster or a
    service would be harmed, and HostError.
    """
    cluster = pusher.cluster
    cluster.shell.refuse_unconfirmed_cluster()
    is_unlisted = request.is_destroyed and cluster.find_machine(request.name) is None
    if is_unlisted and lost_node.ask_about_lost_node(cluster, request.name).entries:
        _remove_unlisted(pusher, request)
        return True
    machine = cluster.machine(request.name)
    destroyed = [machine] if request.is_destroyed else []
    own_lock = hold_lock(cluster, destroyed, is_plan=request.is_plan)
    with contextlib.nullcontext(held) if held else own_lock as lock:
        answers = node_state.read_states(cluster, cluster.machines)
        _check_answers(cluster, machine, answers, is_destroyed=request.is_destroyed)
        states = node_state.answered(answers)
        has_answered = machine in states
        if request.is_destroyed:
            states.pop(machine, None)
        lost = _confirm_loss(cluster, machine, states) if request.is_destroyed else None
        cluster.say(_describe(machine, lost, is_destroyed=request.is_destroyed))
        removal = _Removal(pusher, lock, request, machine, states, has_answered, lost)
        if not request.is_destroyed:  # only a server can tell what the removal does to services
            pusher.running_servers(states)
        removal.wait_and_check()
        _show_data(cluster, request, lost)
        rollout = removal.plan_fewer_servers()
        if not request.is_plan:
            cluster_name = cluster.directory.cluster_name()
            request.confirm(f"Remove {machine.name} from cluster {cluster_name}?")
            removal.wait_and_check()  # the answer may have taken hours
            removal.carry_out(rollout)
    return removal.ends_membership


def _remove_unlisted(pusher: Pusher, request: RemoveRequest) -> None:
    """Remove a destroyed node that only the Swarm lists, as after a restore."""
    cluster = pusher.cluster
    with hold_lock(cluster, is_plan=request.is_plan) as lock:
        lost = lost_node.confirm_down(cluster, request.name)
        cluster.say(f"{lost.name}: is down and not on the list; it is removed from the cluster")
        _show_data(cluster, request, lost)
        if request.is_plan or not lost.entries:
            return
        request.confirm(f"Remove {lost.name} from cluster {cluster.directory.cluster_name()}?")
        _request_removal(cluster, lock, lost)
        _wait_until_removed(cluster, lost.name, is_classic=False)
    _show_restore_commands(cluster, lost.name)


def _confirm_loss(
    cluster: RemoteCluster, machine: Target, states: Mapping[Target, NodeState]
) -> LostNode | None:
    """Return what the servers know about a destroyed machine; None unless they see it as down."""
    try:
        lost = lost_node.wait_until_down(cluster, machine.name)
    except HostError:
        return None
    return lost if lost.is_down and (lost.is_swarm_listed or _is_classic(states)) else None


def _is_classic(states: Mapping[Target, NodeState]) -> bool:
    return any(states[server].is_classic for server in node_state.servers_in(states))


def _request_removal(cluster: RemoteCluster, lock: PushLock, lost: LostNode) -> None:
    """Write the record that `nodeagent leave` would have written on a destroyed node.

    The servers act on it only while the node is down, and only if the quorum is not at risk.
    """
    if lost.is_swarm_listed and not lost.entries:
        return
    server, _ = find_server(cluster)
    key = keys_of(cluster.directory.cluster_name()).leaving(lost.name)
    swarm_id = lost.entries[0].id if lost.entries else "-"
    lock.confirm()
    run_command(cluster, server, "consul", "kv", "put", key, f"left {swarm_id}")


def _wait_until_removed(cluster: RemoteCluster, name: str, *, is_classic: bool) -> None:
    """Wait until the Swarm no longer lists the node; the servers revoke its tokens at that time."""
    for _ in polling.attempts(
        cluster.clock, interval_s=lost_node.POLL_S, timeout_s=REMOVAL_TIMEOUT_S
    ):
        lost = lost_node.ask_about_lost_node(cluster, name)
        if lost.has_quorum and (lost.is_swarm_listed or is_classic) and not lost.entries:
            return
    hint = advise("see", shell_command("nodeagent", "diagnose", cluster.directory.path))
    raise HostError("remove", name, "the servers have not removed it yet", hint)


def _show_data(cluster: RemoteCluster, request: RemoveRequest, lost: LostNode | None) -> None:
    lines: list[Line] = list(lost.describe_data()) if lost else []
    if request.is_plan:
        lines += volumes.describe_backups_of(cluster, request.name)
    for line in lines:
        cluster.say(line)


def _show_restore_commands(cluster: RemoteCluster, name: str) -> None:
    """Print the commands that restore the volumes of a removed node onto the remaining nodes."""
    servers = [each for each in cluster.servers if short_hostname(each.name) != name]
    try:
        listing = disruption.ask_servers(cluster, servers).listing
    except HostError:
        diagnose = shell_command("nodeagent", "diagnose", cluster.directory.path)
        cluster.say(advise(f"If {name} had volumes, see:", diagnose))
        return
    locations = volumes.read_locations(cluster, servers, listing)
    onto = next(iter(pins.suitable_nodes([], listing.nodes)), "NODE")
    for line in volumes.describe_lost_volumes(cluster, locations, [name], onto):
        cluster.say(line)


def _check_answers(
    cluster: RemoteCluster,
    machine: Target,
    answers: Mapping[Target, NodeState | HostError],
    *,
    is_destroyed: bool,
) -> None:
    for each, answer in answers.items():
        if isinstance(answer, WrongMachine) and not (is_destroyed and each == machine):
            raise answer
    answer = answers[machine]
    if isinstance(answer, HostError):
        if not is_destroyed:
            cause = one_line(str(answer))
            raise RefusedError(f"{cause}; if {machine.name} no longer exists, add --destroyed")
    elif is_destroyed and answer.spec:
        raise RefusedError(f"{machine.name} answers, and is a node: leave out --destroyed")
    else:
        node_state.refuse_paused(cluster, machine, answer)
    if listed_servers(cluster) == [machine]:
        raise _only_server_error(cluster, machine)


def _only_server_error(cluster: RemoteCluster, machine: Target) -> RefusedError:
    return RefusedError(
        f"{machine.name} is the only server: first add another one, or remove the whole "
        f"cluster with",
        shell_command("nodeagent", "uninstall", cluster.directory.path),
    )


def _describe(machine: Target, lost: LostNode | None, *, is_destroyed: bool) -> str:
    if lost is not None:
        return f"{machine.name}: is down; it is removed from the cluster and taken off the list"
    if is_destroyed:
        return (
            f"{machine.name}: is only taken off the list, because the servers do not confirm that "
            "it is down; they remove it after `reaper.after`, unless it has a volume's only copy"
        )
    return (
        f"{machine.name}: its tasks move to other nodes, it leaves the cluster, and nodeagent is "
        "removed; Docker, its images and its volumes stay"
    )


@frozen_dataclass
class _Removal:
    """The removal of one machine, under the cluster's lock."""

    pusher: Pusher
    lock: PushLock
    request: RemoveRequest
    machine: Target
    states: Mapping[Target, NodeState]  # of the machines that answer, unless destroyed
    has_answered: bool  # the machine itself
    lost: LostNode | None  # if it is destroyed, and the servers confirm that it is down

    @property
    def cluster(self) -> RemoteCluster:
        return self.pusher.cluster

    @property
    def _maintenance(self) -> Maintenance:
        is_forced = self.request.is_forced
        return Maintenance(
            self.cluster, self.lock, "remove", self.states, PUSH_TIMEOUT_S, is_forced
        )

    @property
    def ends_membership(self) -> bool:
        return self.lost is not None or not self.request.is_destroyed

    @property
    def _node(self) -> str:
        """The machine's name in the cluster."""
        state = self.states.get(self.machine)
        return short_hostname(state.hostname if state and state.hostname else self.machine.name)

    def wait_and_check(self) -> None:
        """Raise RefusedError if the removal would do harm, once no move can change the answer."""
        if self.machine not in self.states or not self.states[self.machine].is_node:
            return
        if not self.request.is_plan:
            self._maintenance.uses.wait(self._node, PUSH_TIMEOUT_S)
        self._check_data()
        disruption.check(self.cluster, [(self.machine, "leave")], is_forced=self.request.is_forced)

    def _check_data(self) -> None:
        if not self.request.is_forced:
            cluster = self.cluster
            listing = disruption.ask_servers(cluster, cluster.servers).listing
            locations = volumes.read_locations(cluster, cluster.servers, listing)
            volumes.refuse_to_remove_data(cluster, locations, self._node)

    def plan_fewer_servers(self) -> Rollout | None:
        """Return the checked change of `servers` and `join`; None if the machine is a worker.

        It counts the machines that are servers now: a role in the list may not be pushed yet.
        """
        machine, states = self.machine, self.states
        if machine.role == "worker" and machine in states and not states[machine].is_server:
            return None
        written = self.pusher.read_cluster_yaml(states)
        if machine not in states and not self._is_server(machine, written.join):
            return None
        others = [each for each in self.cluster.machines if each != machine]
        servers = [each for each in others if self._is_server(each, written.join)]
        if not any(server.role == "server" for server in servers):
            raise _only_server_error(self.cluster, machine)
        self.cluster.say(f"servers that remain: {', '.join(server.name for server in servers)}")
        updated = records.with_servers(written, servers, [machine])
        updated = replace(updated, servers=min(updated.servers, written.servers))
        # The machine gets the new number, too, or `leave` would ask for a majority of the old one.
        is_member = machine in states and states[machine].status.is_running
        members = {each: state for each, state in states.items() if each != machine or is_member}
        rollout = self.pusher.plan_servers(members, written, updated, leaving=[machine])
        self.pusher.check(rollout)
        return rollout

    def _is_server(self, machine: Target, join: tuple[str, ...]) -> bool:
        """Whether it is a server. machines.txt or `join` must agree: a worker can fake its role."""
        is_named = machine.role == "server" or machine.address in join
        return is_named and (machine not in self.states or self.states[machine].is_server)

    def carry_out(self, rollout: Rollout | None) -> None:
        cluster = self.cluster
        if not self.request.is_destroyed:
            # Fail early if the keys cannot be saved. This also gives a fresh clone its cluster's
            # keys.
            server = self.pusher.running_servers(self.states)[0]
            save_keys(cluster, list(dict.fromkeys([server, self.machine])), self.pusher.pki)
        if rollout is not None:  # first, or the others would wait for a majority of the old number
            self.pusher.carry_out(rollout, self.lock)
        services_down = None
        if not self.request.is_destroyed:
            try:
                self._take_out()
            except ServicesDown as error:
                services_down = error
            except RefusedError:
                self._undo(rollout)
                raise
        remaining = [each for each in cluster.machines if each != self.machine]
        if rollout is not None:
            self.pusher.renew_user_data(
                [plan for plan in rollout.plans if plan.machine in remaining]
            )
        self._finish(remaining)
        if services_down:
            raise services_down

    def _finish(self, remaining: Sequence[Target]) -> None:
        if self.ends_membership:  # a new machine that takes its name before that is never admitted
            self._remove_from_swarm()
        if self.machine not in self.states or not self.states[self.machine].is_node:
            self._maintenance.forget(self._node)
        if self.ends_membership:
            _show_restore_commands(self.cluster, self._node)
        self.cluster.directory.write_machines(remaining)  # last, so that it can be run again

    def _remove_from_swarm(self) -> None:
        """Return when the servers have removed a machine that has left or is destroyed."""
        cluster = self.cluster
        if self.lost is not None:
            _request_removal(cluster, self.lock, self.lost)
        cluster.say(Progress.of(self.machine.name, "wait for the servers to remove it"))
        _wait_until_removed(cluster, self.machine.name, is_classic=_is_classic(self.states))
        if self.lost is not None and not self.has_answered:
            with contextlib.suppress(HostError):
                cluster.shell.forget_host_key(self.machine.ssh)

    def _take_out(self) -> None:
        cluster, machine, state = self.cluster, self.machine, self.states[self.machine]
        leave = partial(leave_and_reset, cluster, machine, self.pusher.pki)
        if not state.is_node:  # an interrupted run has got this far
            leave()
            return
        outage = Outage(machine, state, ("leave",), "none", self._check_data)
        if state.status.is_running and not state.is_classic:  # else it may have left half way
            is_required = state.status.state == "ready" and not self.request.is_forced
            outage = replace(outage, drain="required" if is_required else "attempt")
        self._maintenance.run(outage, leave)

    def _undo(self, rollout: Rollout | None) -> None:
        """After a refusal, restore the previous value of `servers`."""
        cluster = self.cluster
        try:
            states = node_state.answered(node_state.read_states(cluster, cluster.machines))
            is_member = self.machine in states and states[self.machine].status.is_running
            if rollout is not None and is_member:
                cluster.say(f"{self.machine.name}: stays a server")
                back = self.pusher.plan_servers(states, rollout.cluster, rollout.written)
                self.pusher.check(back)
                self.pusher.carry_out(back, self.lock)
        except NodeagentError as error:
            push = shell_command("nodeagent", "push", cluster.directory.path)
            cluster.say(
                advise(f"{error}; if {self.machine.name} is to stay in the cluster, run:", push)
            )
