"""Prints what `nodeagent recover` has found and would do, and applies that until it is done."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import Apply, apply_change, run_cycle
from nodeagent.agent.converge.pause import between_rounds, refuse_if_paused
from nodeagent.agent.converge.plan import Plan, wait
from nodeagent.agent.operations.recover.lost_quorum import (
    RecoveryRequest,
    diff,
    find_silent_servers,
    later_changes,
    recover_command,
    without_port,
)
from nodeagent.agent.operations.recover.recovery_state import (
    RecoveryState,
    observe,
)
from nodeagent.agent.steps.consul import run_consul as consul
from nodeagent.agent.steps.members.report_lost_acl_tokens import NEW_TOKEN_COMMAND
from nodeagent.agent.steps.node import resolve_spec
from nodeagent.core import paths
from nodeagent.core.errors import HostError, RefusedError, UsageError
from nodeagent.machine import polling
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec

Say = Callable[[str], None]  # shows a line to the operator
# For the whole run. The Engine needs most of it: it takes up to 90 s to stop, and then has to
# start.
TIMEOUT_S = 600.0
WHICH_SERVER_TO_RECOVER = (
    "Of the servers that answer, recover the one whose log ends at the highest term, then at the "
    "highest index, then the one whose name comes first: compare what each says of itself here."
)


def run(host: Host, request: RecoveryRequest, *, is_plan: bool) -> None:
    """Show the plan, or recover; raises UsageError on a worker."""
    spec = resolve_spec.load(host)
    if not spec.is_server:
        raise UsageError("only a server can recover the cluster: run it on one")
    say = partial(print, flush=True)
    if is_plan:
        show_plan(spec, host, request, say)
    else:
        refuse_if_paused(host.files)
        recover(spec, host, request, say, apply_change)


def evidence(state: RecoveryState) -> Iterator[str]:
    """Yield the facts that the plan is based on: a line for each server, and one for the Swarm."""
    if state.raft is None:
        if state.database_error:
            yield f"Consul cannot read its database here: {state.database_error}"
        else:
            yield "Consul does not answer here: systemctl start nodeagent"
        return
    leader = without_port(state.leader) or "none"
    yield f"Consul's leader: {leader}"
    peers = sorted(state.raft.peers, key=lambda peer: peer.name)
    for peer in peers:
        if peer.address == state.address:
            log = f"its log ends at term {state.raft.term}, index {state.raft.index}"
            status = f"this server; {log}"
        elif peer.name in state.answering:
            status = "answers"
        else:
            status = "answers neither gossip nor connections"
        yield f"  {peer.name} at {peer.address}: {status}"
    if state.is_native and state.swarm is not None:
        yield f"Swarm: {state.swarm.error or state.swarm.state}"


def show_plan(spec: NodeSpec, host: Host, request: RecoveryRequest, say: Say) -> None:
    """Print the cluster's state and what `recover` would do, and change nothing.

    If the request names nobody, all servers that do not answer are assumed to be gone. Raises
    RefusedError when `recover` would refuse.
    """
    state = observe(spec, host, request.copies_directory)
    for line in evidence(state):
        say(line)
    names_nobody = not request.gone and not request.rejoin
    if names_nobody and not _is_cluster_intact(state):
        silent_servers = find_silent_servers(state)
        request = replace(request, gone=silent_servers)
    plan = diff(spec, state, request)
    _refuse_if_blocked(plan, state)
    if plan.is_done:
        say(f"Nothing is left to do: {plan.summary}")
        return

    changes = [*plan.changes]
    is_to_lead = not request.rejoin and not state.leader
    if state.raft is not None and is_to_lead:
        say(WHICH_SERVER_TO_RECOVER)
        changes += later_changes(spec, state, state.raft, request)
    say("It would:")
    if plan.waits_for:
        say(f"  wait for {plan.waits_for}")
    for planned in changes:
        say(f"  {planned}")
    command = recover_command(request.gone)
    if request.rejoin:
        command += " --rejoin"
    say(f"Nothing is done yet: {command}")


def _is_cluster_intact(state: RecoveryState) -> bool:
    """Whether nothing of the cluster is lost: it has a leader and several servers."""
    if not state.leader or state.has_lost_swarm:
        return False
    return bool(state.other_voters)


def recover(spec: NodeSpec, host: Host, request: RecoveryRequest, say: Say, apply: Apply) -> None:
    """Recover or rejoin, printing each change before it is made, and then what to do next.

    The agent runs no round meanwhile. Raises RefusedError if it must not be done, and HostError if
    it is not done after ten minutes. Running it again continues from there.
    """
    run = _RecoveryRun(spec, host, request, say, apply)
    with between_rounds(host):
        plan = run.run_until_done()
    copies_directory = paths.RECOVERY_COPIES
    if run.state is not None and run.state.copies:
        copies_directory = request.copies_directory
    say(f"done: {plan.summary}; what was there before is in {copies_directory}")
    if spec.servers == 1:
        say(f"Next, on each worker that is not ready: sudo {NEW_TOKEN_COMMAND}")
    elif not request.rejoin:
        say("Next, on each other server that survived: sudo nodeagent recover --yes --rejoin")
        say(f"Then boot new servers with the same user-data, until there are {spec.servers}.")


@dataclass
class _RecoveryRun:
    """Observes, plans and applies changes in a loop, without printing a line twice in a row."""

    spec: NodeSpec
    host: Host
    request: RecoveryRequest
    say: Say
    apply: Apply
    last_change: str = ""  # that was printed
    last_wait: str = ""  # that was printed
    has_printed_evidence: bool = False
    state: RecoveryState | None = None  # of the last round that could observe it

    def run_until_done(self) -> Plan:
        """Return the last plan, which is done. Raises HostError after `TIMEOUT_S`."""
        for _ in polling.attempts(self.host.clock, interval_s=1, timeout_s=TIMEOUT_S):
            try:
                plan = self._run_round()
            except HostError as error:
                plan = wait(f"a transient error to end: {error}")
            if plan.is_done:
                return plan
            if plan.waits_for not in ("", self.last_wait):
                self.last_wait = plan.waits_for
                self.say(f"waiting for {plan.waits_for}")
        raise HostError("recover", "the cluster", f"still waiting for {plan.waits_for}")

    def _run_round(self) -> Plan:
        """Apply the changes that are possible now, and return their plan."""
        # The step starts Consul as the agent would, also after a run that was killed.
        consul_step = replace(consul.STEP, requires=())
        steps = (consul_step,)
        cycle = run_cycle(self.spec, self.host, steps, lambda _result: None, self._print_and_apply)
        consul_result = cycle.results[0]

        state = observe(self.spec, self.host, self.request.copies_directory)
        self.state = state
        plan = diff(self.spec, state, self.request)
        has_failed = consul_result.state in ("blocked", "failing")
        if state.raft is None and has_failed and plan.waits_for:
            plan = wait(f"Consul, which is {cycle.message}")
        if not self.has_printed_evidence:
            self.has_printed_evidence = True
            lines = evidence(state)
            self.say("\n".join(lines))
        _refuse_if_blocked(plan, state)
        for planned in plan.changes:
            self._print_and_apply(planned, self.host)
        return plan

    def _print_and_apply(self, planned: Change, host: Host) -> None:
        """Print a change, unless it is a retry, and apply it."""
        message = str(planned)
        if message != self.last_change:
            self.last_change = message
            self.say(message)
        self.apply(planned, host)


def _refuse_if_blocked(plan: Plan, state: RecoveryState) -> None:
    if plan.blocked:
        so_far = "no more" if state.copies else "nothing"
        raise RefusedError(f"{so_far} is done: {plan.blocked}; {plan.fix}")


def new_copies_directory(now: float) -> Path:
    """Return the directory for the copies of a run that begins at `now`, in s since 1970."""
    utc = time.gmtime(now)
    return paths.RECOVERY_COPIES / time.strftime("%Y-%m-%dT%H%M%SZ", utc)
