"""Reboots a cluster's nodes one at a time: workers first, and the Swarm's leader last.

A node goes through what it does in a push that restarts Docker (`push/node.py`): it is drained,
and the next one begins when it is ready and the services have their tasks again. So this works on
nodes of every release, and `push` ends the drain that an interrupted run has left.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from nodeagent.core import paths
from nodeagent.core.errors import HostError, LoginError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Progress
from nodeagent.laptop import disruption
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push import lock as push_lock
from nodeagent.laptop.push import node as push_node
from nodeagent.laptop.push.lock import PushLock
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster, command_here
from nodeagent.laptop.ssh.installer import failure_cause
from nodeagent.laptop.ssh.node_state import NodeState
from nodeagent.laptop.ssh.parallel import COMMAND_TIMEOUT_S
from nodeagent.machine import polling
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import UpdateSlot
from nodeagent.spec.spec import Spec, parse

REBOOT_SCRIPT = "systemctl reboot --no-block"
BOOT_ID_SCRIPT = f"cat {paths.BOOT_ID}"
GET_KEY_SCRIPT = f'{paths.LAUNCHER} consul kv get "$1" || true'
POLL_S = 6.0  # `ufw limit ssh` refuses the sixth connection in 30 s
USUAL_BOOT_S = 60.0  # until then, a login that fails is not worth a line
SETTLE_S = 60.0  # for the other servers to notice that one has returned


@frozen_dataclass(kw_only=True)
class RebootRequest:
    names: tuple[str, ...]  # none: all nodes
    is_plan: bool
    is_forced: bool
    timeout_s: float  # for each node to boot, as much to be ready, and as much for the services
    confirm: Callable[[str], None]


def run(cluster: RemoteCluster, request: RebootRequest) -> None:
    """Return when all these nodes are ready after their reboots.

    Raises RefusedError before the first change if one of them must not be rebooted, and later
    where one does not come back. No further node is rebooted then.
    """
    machines = list(dict.fromkeys(map(cluster.machine, request.names))) or list(cluster.machines)
    with push_lock.hold(cluster, is_plan=request.is_plan) as lock:
        states = _read_states(cluster, machines)
        machines.sort(key=lambda each: (states[each].is_server, states[each].is_swarm_leader))
        disruption.check(
            cluster, [(each, "reboot") for each in machines], is_forced=request.is_forced
        )
        names = ", ".join(machine.name for machine in machines)
        cluster.say(f"To be rebooted, one at a time: {names}")
        if request.is_plan:
            return
        request.confirm("Reboot them?")
        for position, machine in enumerate(machines):
            try:
                _NodeReboot(cluster, lock, request, machine, states[machine]).run()
            except (RefusedError, HostError, KeyboardInterrupt):
                rest = command_here(cluster, "reboot", *(each.name for each in machines[position:]))
                cluster.say(
                    f"The reboots have stopped at {machine.name}. To begin there again: {rest}"
                )
                cluster.say(f"To end a drain that this has left: {command_here(cluster, 'push')}")
                raise
    nodes = "1 node is" if len(machines) == 1 else f"{len(machines)} nodes are"
    cluster.say(f"{nodes} rebooted and ready.")


def _read_states(cluster: RemoteCluster, machines: Sequence[Target]) -> dict[Target, NodeState]:
    """Raises RefusedError for a machine that would not come back as a node by itself."""
    states = {}
    for machine, state in node_state.read_states(cluster, machines).items():
        if isinstance(state, HostError):
            raise RefusedError(f"{machine.name}: {state}; correct that, or name the other nodes")
        if not state.is_node:
            raise RefusedError(f"{machine.name} is no node: name the other machines")
        if state.is_paused:
            resume = command_here(cluster, "resume", "--node", machine.name)
            raise RefusedError(f"{machine.name} is paused; first run: {resume}")
        if state.has_autolock:
            log_in = command_here(cluster, "ssh", machine.name)
            raise RefusedError(
                "the Swarm has autolock, so reboot its servers yourself, one at a time: log in "
                f"with {log_in}, run `reboot`, log in again, and run `docker swarm unlock`"
            )
        states[machine] = state
    return states


@dataclass
class _NodeReboot:
    cluster: RemoteCluster
    lock: PushLock
    request: RebootRequest
    machine: Target
    state: NodeState
    shown_activity: str = field(default="", init=False)

    def run(self) -> None:
        cluster = self.cluster
        self._wait_until_allowed()
        services = (
            {} if self.state.is_classic else push_node.complete_services(cluster, cluster.servers)
        )
        boot_id = self._boot_id()
        if len(cluster.machines) > 1 and not self.state.is_classic:
            self._drain()
        self._show_progress("reboot")
        self.lock.confirm()
        with contextlib.suppress(LoginError):  # the machine may close the connection first
            cluster.shell.run(self.machine.ssh, REBOOT_SCRIPT, timeout_s=COMMAND_TIMEOUT_S)
        self._wait_for_other_boot(boot_id)
        self._wait_ready()
        self._undrain()
        problem = push_node.wait_for_services(
            cluster, cluster.servers, self.machine, services, self.request.timeout_s
        )
        if problem:
            raise self._not_back(problem)
        self._show_progress("ready")

    @property
    def _spec(self) -> Spec:
        return parse(self.state.spec, str(paths.SPEC), Spec)

    def _wait_until_allowed(self) -> None:
        """Raises RefusedError while a quorum or data is at risk, or a node is being updated."""
        cluster = self.cluster
        check = partial(
            disruption.check, cluster, [(self.machine, "reboot")], is_forced=self.request.is_forced
        )
        for _ in polling.attempts(cluster.clock, interval_s=POLL_S, timeout_s=SETTLE_S):
            with contextlib.suppress(RefusedError):
                check()
                break
            self._show_progress("wait until its reboot risks neither a quorum nor data")
        else:
            check()
        slot = UpdateSlot.parse(
            self._run(GET_KEY_SCRIPT, KvKeys(self._spec.key_prefix).update_slot)
        )
        if slot.node and slot.phase != "failed":
            watch = command_here(cluster, "status", "--watch")
            raise RefusedError(f"{slot.node} is being updated; wait for the end of that: {watch}")

    def _drain(self) -> None:
        self._show_progress("drain it")
        key = push_node.drain_request_key(self._spec, self.state)
        option = "--force" if self.request.is_forced else ""
        result = push_node.call_script(
            self.cluster, self.machine, push_node.DRAIN_SCRIPT, key, option
        )
        if result.exit_code == 0:
            return
        if self.request.is_forced:
            self.cluster.say(f"{self.machine.name} could not be drained: {failure_cause(result)}")
            return
        self._undrain()
        raise RefusedError(
            f"{self.machine.name} could not be drained, and was not rebooted: "
            f"{failure_cause(result)}; correct that, or add --force"
        )

    def _undrain(self) -> None:
        result = push_node.call_script(self.cluster, self.machine, push_node.UNDRAIN_SCRIPT)
        if result.exit_code != 0:
            raise HostError("end the drain of", self.machine.name, failure_cause(result))

    def _boot_id(self) -> str:
        return self._run(BOOT_ID_SCRIPT)

    def _wait_for_other_boot(self, boot_id: str) -> None:
        timeout_s = self.request.timeout_s
        clock = self.cluster.clock
        for waited_s in polling.attempts(clock, interval_s=POLL_S, timeout_s=timeout_s):
            try:
                if self._boot_id() != boot_id:
                    return
                problem = "it has not shut down"
            except HostError as error:
                problem = error.cause
            if waited_s >= USUAL_BOOT_S:
                self._show_progress(f"wait for its boot: {problem}")
        raise self._not_back(f"after {timeout_s:g} s, {problem}")

    def _wait_ready(self) -> None:
        timeout_s = self.request.timeout_s
        for status in self.cluster.installer.watch_status(self.machine, timeout_s):
            if status.state == "ready":
                return
        raise self._not_back(f"it is not ready after {timeout_s:g} s: {status.message}")

    def _not_back(self, problem: str) -> RefusedError:
        diagnose = command_here(self.cluster, "diagnose")
        return RefusedError(
            f"{self.machine.name} is not back from its reboot: {problem}; see {diagnose}"
        )

    def _run(self, script: str, *arguments: str) -> str:
        return self.cluster.shell.run(
            self.machine.ssh, script, *arguments, timeout_s=COMMAND_TIMEOUT_S
        )

    def _show_progress(self, activity: str) -> None:
        if activity != self.shown_activity:
            self.cluster.say(Progress.of(self.machine.name, activity))
        self.shown_activity = activity
