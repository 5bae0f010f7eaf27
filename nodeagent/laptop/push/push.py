"""Applies the edits in a cluster directory to the nodes (`nodeagent push`).

This module reads the directory and the nodes, and changes the nodes in order. `plan.py` decides
what each node receives, and `node.py` applies it. `add`, `remove` and `bootstrap` write specs
through this module too, so they all use the lock, the serial and the disruption check.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial

from nodeagent.core.advice import advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import Exit, RefusedError, Secret, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Done
from nodeagent.core.quantities import version_numbers
from nodeagent.laptop import disruption, encryption, heartbeat, new_managers
from nodeagent.laptop.bootstrap import preflight
from nodeagent.laptop.bootstrap.machine_facts import top_level_value
from nodeagent.laptop.directory import records, renewal
from nodeagent.laptop.directory.directory import StrictCheck
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.maintenance import Maintenance
from nodeagent.laptop.push import serial
from nodeagent.laptop.push.lock import PushLock, hold_lock
from nodeagent.laptop.push.node import NodePush, run_in_parallel
from nodeagent.laptop.push.plan import (
    ADDRESS,
    PLAN_ENDING,
    NodePlan,
    Release,
    check_server_count,
    describe_former_storage,
    describe_plan,
    desired_specs,
    parse_confirmed_spec,
    parse_or_none,
    plan_node,
    refuse_harmful_changes,
    with_release,
)
from nodeagent.laptop.services import RemoteServices
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster, ask_in_background, refuse_too_old
from nodeagent.laptop.ssh.node_state import NodeState
from nodeagent.laptop.ssh.parallel import PUSH_TIMEOUT_S, in_parallel
from nodeagent.laptop.status import describe_unlisted, find_unlisted_nodes, known_state
from nodeagent.laptop.volumes import restic_credentials
from nodeagent.machine.model import short_hostname
from nodeagent.machine.protocols import Pki
from nodeagent.shared.records.update_records import OLDEST_RELEASE, is_too_old
from nodeagent.shared.records.volume_records import Credentials
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import Spec

# Only the agent reads these sections of a spec. No daemon, firewall rule or label depends on them.
_AGENT_SECTIONS = ("backups", "balance", "diagnose", "disk", "reaper", "updates")


@frozen_dataclass
class PushRequest:
    """The arguments of one `nodeagent push`."""

    is_plan: bool = False
    overwrite: bool = False
    left_out: Sequence[str] = ()  # names of nodes
    timeout_s: float = PUSH_TIMEOUT_S
    # Returns the release for an architecture. With None, the nodes keep their release.
    find_release: Callable[[str], Release] | None = None
    may_downgrade: bool = False
    is_forced: bool = False  # continue even if a node has data


@frozen_dataclass
class Rollout:
    """What a command is about to write to cluster.yaml and to the nodes."""

    written: Cluster  # cluster.yaml as it is
    cluster: Cluster  # with the new `servers` and `join`
    plans: Sequence[NodePlan]  # in their order
    unlisted: Mapping[str, str]  # the roles of other nodes, by their names
    is_servers_only: bool = False  # no other setting is written
    leaving: Sequence[Target] = ()  # what `remove` is about to take out
    has_new_credentials: bool = False  # for the repository of the volumes' backups
    has_new_heartbeat: bool = False
    user_data: Future[str] | None = None  # fetched early if no node changes

    @property
    def states(self) -> dict[Target, NodeState]:
        return {plan.machine: plan.state for plan in self.plans}

    @property
    def changing(self) -> list[NodePlan]:
        return [plan for plan in self.plans if plan.has_work]

    @property
    def needs_check_of_services(self) -> bool:
        """Whether a change, such as a label, can stop services although no node is taken out."""
        in_service = [plan for plan in self.changing if not plan.takes_node_out]
        return any(not (each.state.is_classic or _concerns_only_agent(each)) for each in in_service)

    @property
    def remaining_servers(self) -> list[str]:
        """The names of the servers that run now and afterwards, listed or not."""
        listed = [plan.machine for plan in self.plans if plan.is_trusted_server]
        names = [machine.name for machine in listed if machine not in self.leaving]
        return names + [name for name, role in self.unlisted.items() if role == "server"]


@frozen_dataclass
class Pusher:
    """Changes the nodes of one cluster."""

    cluster: RemoteCluster
    pki: Pki
    check_strictly: StrictCheck = lambda _cluster, _file_name, _lines: None

    def push(self, request: PushRequest) -> Rollout:
        """Print the plans, carry them out unless `is_plan`, and return them.

        Raises SpecError for an invalid file, RefusedError if the push would do harm or a node was
        rolled back, and HostError.
        """
        self.cluster.directory.check_files()
        credentials = restic_credentials.read_credentials(self.cluster.directory)
        url = heartbeat.read_url(self.cluster.directory)
        left_out = [self.cluster.machine(name) for name in request.left_out]
        self.cluster.connect(left_out)
        self.cluster.shell.refuse_unconfirmed_cluster()
        with hold_lock(self.cluster, left_out, is_plan=request.is_plan) as lock:
            rollout = self._plan(request)
            self.check(rollout, is_forced=request.is_forced)
            are_new = self._push_credentials(credentials, rollout, is_plan=request.is_plan)
            has_new_url = self._push_heartbeat(url, rollout, is_plan=request.is_plan)
            if not request.is_plan:
                services = RemoteServices(self.cluster, node_state.servers_in(rollout.states))
                running = services.running() if rollout.needs_check_of_services else set()
                self.carry_out(rollout, lock, request.timeout_s, is_forced=request.is_forced)
                self._release_kept_lock(rollout, lock)
                services.wait(running, "the nodes are changed", request.timeout_s)
        return replace(rollout, has_new_credentials=are_new, has_new_heartbeat=has_new_url)

    def push_servers(self, held: PushLock | None = None) -> None:
        """Push only `servers` and `join` from cluster.yaml, after a machine has been added.

        `held` is the cluster's lock, if the caller holds it. Raises as `push` does.
        """
        with contextlib.nullcontext(held) if held else hold_lock(self.cluster) as lock:
            states = node_state.answered(
                node_state.read_states(self.cluster, self.cluster.machines)
            )
            written = self.read_cluster_yaml(states)
            rollout = self.plan_servers(states, written, written)
            try:
                self.check(rollout)
            except RefusedError as error:
                if rollout.changing:
                    raise
                self.cluster.say(error.advice)  # an older copy, which has nothing to write
                return
            self.carry_out(rollout, lock)

    def plan_servers(
        self,
        states: Mapping[Target, NodeState],
        written: Cluster,
        cluster: Cluster,
        leaving: Sequence[Target] = (),
    ) -> Rollout:
        """Print and return the plans that push `servers` and `join` of `cluster` to these nodes.

        Nodes that cannot take part are skipped, and receive these settings with the next push.
        """
        desired = desired_specs(self.cluster.directory, cluster, self.cluster.machines)
        plans = []
        for machine, state in states.items():
            if not state.is_node or state.is_paused:
                continue
            with contextlib.suppress(SpecError):
                keys = records.SERVER_KEYS
                plan = plan_node(machine, state, desired[machine], overwrite=False, only=keys)
                if self._can_end_interrupted_push(plan):
                    plans.append(plan)
        is_lowered = any(plan.new.servers < plan.old.servers for plan in plans)
        unlisted = self._find_unlisted_nodes(states) if is_lowered else {}
        plans = _in_order(plans)
        rollout = Rollout(written, cluster, plans, unlisted, is_servers_only=True, leaving=leaving)
        self._show(rollout.changing)
        return rollout

    def plan_recovery(
        self,
        states: Mapping[Target, NodeState],
        written: Cluster,
        cluster: Cluster,
        moved: Sequence[Target],
    ) -> Rollout:
        """Return the plans for `servers` and `join`, and for `address` on the `moved` nodes."""
        desired = desired_specs(self.cluster.directory, cluster, self.cluster.machines)
        plans = []
        for machine, state in states.items():
            keys = [*records.SERVER_KEYS]
            # An interrupted run may have installed the new address, which is not to be undone.
            texts = (state.spec, state.confirmed_spec)
            if machine in moved or len({top_level_value(each, "address") for each in texts}) > 1:
                keys.append(ADDRESS)
            plan = plan_node(machine, state, desired[machine], overwrite=False, only=keys)
            plans.append(plan)
        return Rollout(written, cluster, plans, {}, is_servers_only=True)

    def install_without_waiting(self, rollout: Rollout, lock: PushLock) -> None:
        """Like `carry_out`, but on all nodes at once, and without waiting until they are ready."""
        pushes = self._begin(rollout, lock, PUSH_TIMEOUT_S, is_forced=False)
        changing = [plan.machine for plan in rollout.changing]
        in_parallel(lambda machine: pushes[machine].run_without_waiting(), changing)

    def check(self, rollout: Rollout, *, is_forced: bool = False) -> None:
        """Raise RefusedError, with the fix, if a rollout could do harm. It changes nothing."""
        directory = self.cluster.directory
        serial.refuse_outdated_copy(self.cluster, rollout.plans)
        refuse_harmful_changes(rollout.plans, directory, is_forced=is_forced)
        check_server_count(rollout.plans, rollout.remaining_servers, directory)
        if any(plan.new.is_server and not plan.old.is_server for plan in rollout.changing):
            undo = [f"First make the new servers workers again in {directory.machines_file}."]
            new_managers.check(self.cluster, self.running_servers(rollout.states), undo)
        planned = [each for plan in rollout.changing for each in plan.disruptions]
        disruption.check(self.cluster, planned, is_forced=is_forced)

    def carry_out(
        self,
        rollout: Rollout,
        lock: PushLock,
        timeout_s: float = PUSH_TIMEOUT_S,
        *,
        is_forced: bool = False,
    ) -> None:
        """Write a rollout that has passed `check`, under the lock with which it was planned."""
        plans = rollout.plans
        pushes = self._begin(rollout, lock, timeout_s, is_forced=is_forced)
        self._change_nodes(rollout, [pushes[plan.machine] for plan in rollout.changing])
        # Update the merge base on the nodes that needed no change.
        outdated = [plan.machine for plan in plans if self._has_outdated_base(plan)]
        in_parallel(lambda each: pushes[each].record_base(), outdated)
        if rollout.changing or not rollout.is_servers_only:
            self.renew_user_data(plans, rollout.user_data)
        if rollout.is_servers_only:
            self._report_nodes_behind(rollout)

    def _begin(
        self, rollout: Rollout, lock: PushLock, timeout_s: float, *, is_forced: bool
    ) -> dict[Target, NodePush]:
        """Write the serial and cluster.yaml, and return the push to each node."""
        plans = rollout.plans
        self.cluster.shell.record_fingerprints()
        push = serial.begin_serial(self.cluster, plans, lock)
        records.write_servers(self.cluster.directory, rollout.written, rollout.cluster)
        servers = [plan.machine for plan in plans if plan.is_trusted_server]
        maintenance = Maintenance(self.cluster, lock, "push", rollout.states, timeout_s, is_forced)
        return {
            plan.machine: NodePush(self.cluster, maintenance, push, plan, servers) for plan in plans
        }

    def running_servers(self, states: Mapping[Target, NodeState]) -> list[Target]:
        """Return the listed servers that are servers now, the ready ones first.

        Raises RefusedError if there is none.
        """
        servers = node_state.servers_in(states)
        if not servers:
            raise RefusedError(
                f"no server in {self.cluster.directory.machines_file} answers as one: start one, "
                "or correct its line. To replace all servers, first add the new ones, and then "
                "demote the old"
            )
        return servers

    def read_cluster_yaml(self, states: Mapping[Target, NodeState]) -> Cluster:
        """Return the settings in cluster.yaml, with missing values taken from a server's spec."""
        directory = self.cluster.directory
        for server in self.running_servers(states):
            servers_spec = parse_or_none(states[server].confirmed_spec)
            if servers_spec is not None:
                return directory.cluster_yaml().parse_for(servers_spec)
        return directory.cluster_yaml().parse({})

    def renew_user_data(self, plans: Sequence[NodePlan], early: Future[str] | None = None) -> None:
        """Regenerate the user-data, or save the result of `_fetch_user_data_early`."""
        server = _source_of_user_data(plans)
        if server is not None:
            directory, installer = self.cluster.directory, self.cluster.installer
            fetched = early.result() if early else ""
            renewal.renew_user_data(directory, installer, server, self.pki, fetched)

    def _fetch_user_data_early(self, plans: Sequence[NodePlan]) -> Future[str] | None:
        """Begin the slowest request of a push, unless a plan is going to change its answer."""
        server = _source_of_user_data(plans)
        if server is None or any(plan.has_work for plan in plans):
            return None
        fetch = partial(renewal.fetch_user_data, self.cluster.directory, self.cluster.installer)
        return ask_in_background(partial(fetch, role="server"), server)

    def _plan(self, request: PushRequest) -> Rollout:
        """Read the directory and the nodes, and show what a push would change."""
        directory = self.cluster.directory
        states = node_state.read_required_states(
            self.cluster,
            request.left_out,
            needs_server=True,
            with_version=bool(request.find_release),
        )
        states = self._keep_nodes(states)
        self._refuse_too_old_nodes(states, request)
        written = self.read_cluster_yaml(states)
        directory.check_settings(written, self.check_strictly)
        cluster = self._with_listed_roles(written, states, request.left_out)
        desired = desired_specs(directory, cluster, self.cluster.machines)
        plans = [
            self._plan_node(machine, state, desired[machine], overwrite=request.overwrite)
            for machine, state in states.items()
        ]
        plans = _in_order(_with_releases(plans, request))
        user_data = None if request.is_plan else self._fetch_user_data_early(plans)
        unlisted = self._find_unlisted_nodes(states)
        has_peers = len(self.cluster.machines) + len(unlisted) > 1
        plans = [replace(plan, has_peers=has_peers) for plan in plans]
        self._show(plans)
        if unlisted:
            self.cluster.say(describe_unlisted(self.cluster, unlisted, "not changed"))
        return Rollout(written, cluster, plans, unlisted, user_data=user_data)

    def _refuse_too_old_nodes(
        self, states: Mapping[Target, NodeState], request: PushRequest
    ) -> None:
        """A new release must also work beside the nodes that are left out or not listed."""
        for machine, state in states.items():
            refuse_too_old(self.cluster, machine.name, state.version)
        if request.find_release is not None:
            known = known_state(self.cluster, self.running_servers(states))
            # Only for those is Consul's word used, because root on a worker can forge it.
            for node in known.unlisted(list(states)) if known else ():
                refuse_too_old(self.cluster, node.name, node.version)

    def _release_kept_lock(self, rollout: Rollout, lock: PushLock) -> None:
        """Release the lock of a push that was killed before it had left a trace on its node."""
        states = rollout.states
        ready = [each for each in states.values() if each.status.state == "ready"]
        maintenance = Maintenance(self.cluster, lock, "push", states, 0, is_forced=False)
        maintenance.forget(*(short_hostname(each.hostname) for each in ready))

    def _push_credentials(
        self, credentials: Credentials, rollout: Rollout, *, is_plan: bool
    ) -> bool:
        """Store the backup storage's credentials if they are new, and return whether they are.

        They are stored before the specs, so that a node's first backup can use them. New storage
        and new credentials are tested before anything is written.
        """
        server = self._best_server(rollout)
        are_new = restic_credentials.are_new(
            credentials, rollout.cluster, self.cluster.shell, server
        )
        address = rollout.cluster.backups.volumes.repository
        has_moved = any(
            plan.old.backups.volumes.repository != plan.new.backups.volumes.repository
            for plan in rollout.plans
        )
        if address and (are_new or has_moved) and not is_plan:
            restic_credentials.try_storage(self.cluster, server, address, credentials)
        if are_new:
            action = "would get" if is_plan else "gets"
            self.cluster.say(
                f"The cluster {action} new credentials: {', '.join(credentials.files)}"
            )
            if not is_plan:
                self.cluster.directory.ignore_keys(self.cluster.say)
                restic_credentials.store(credentials, rollout.cluster, self.cluster.shell, server)
        return are_new

    def _push_heartbeat(self, url: Secret | None, rollout: Rollout, *, is_plan: bool) -> bool:
        """Store the heartbeat URL if it is new, and return whether it is."""
        cluster, server = self.cluster, self._best_server(rollout)
        return heartbeat.push_url(
            url,
            cluster.directory,
            rollout.cluster,
            cluster.shell,
            server,
            cluster.say,
            is_plan=is_plan,
        )

    def _best_server(self, rollout: Rollout) -> Target:
        return self.running_servers(rollout.states)[0]

    def _show(self, plans: Sequence[NodePlan]) -> None:
        for line in (*describe_plan(plans), *describe_former_storage(plans)):
            self.cluster.say(line)
        if any(plan.new.servers == 2 < plan.old.servers for plan in plans):
            self.cluster.say(
                "Warning: with two servers, the cluster loses its quorum when either one fails or "
                "restarts. Add a third one soon."
            )

    def _keep_nodes(self, states: Mapping[Target, NodeState]) -> dict[Target, NodeState]:
        """Return the states of the machines that are nodes, and print a notice for the others."""
        nodes = {}
        for machine, state in states.items():
            if state.is_node:
                nodes[machine] = state
            else:
                bootstrap = shell_command("nodeagent", "bootstrap", self.cluster.directory.path)
                self.cluster.say(
                    advise(f"{machine.name}: is not a node yet, and is left out; see", bootstrap)
                )
        return nodes

    def _with_listed_roles(
        self, cluster: Cluster, states: Mapping[Target, NodeState], left_out: Sequence[str]
    ) -> Cluster:
        """Return the cluster with `servers` and `join` for roles that were edited in the list.

        `servers` is also raised to the number in the list, as after an interrupted `remove`.
        """
        absent = [self.cluster.machine(name) for name in left_out]
        servers = [each for each in self.cluster.servers if each in states or each in absent]
        present_servers = [machine for machine, state in states.items() if state.is_server]
        has_same_roles = set(present_servers) == set(servers) - set(absent)
        if has_same_roles and cluster.servers >= len(servers):
            return cluster
        former_servers = [machine for machine in present_servers if machine.role == "worker"]
        return records.with_servers(cluster, servers, former_servers)

    def _plan_node(
        self, machine: Target, state: NodeState, desired: Spec, *, overwrite: bool
    ) -> NodePlan:
        if not overwrite:
            try:
                parse_confirmed_spec(machine, state)
            except SpecError as error:
                problem = one_line(str(error.problems[0]))
                raise RefusedError(
                    f"{problem}; correct that there, or add --overwrite to replace that spec"
                ) from error
        return plan_node(machine, state, desired, overwrite=overwrite)

    def _can_end_interrupted_push(self, plan: NodePlan) -> bool:
        """Whether `add` or `remove` can end a push that was interrupted on this node, if any was.

        A node that cannot be disrupted now must not hold up the removal of a failed server.
        """
        if not plan.disruptions:
            return plan.state.status.state == "ready" or not plan.state.is_drained_by_push
        try:
            disruption.check(self.cluster, plan.disruptions, is_forced=False)
        except RefusedError:
            return False
        return True

    def _find_unlisted_nodes(self, states: Mapping[Target, NodeState]) -> dict[str, str]:
        """Return the roles of unlisted nodes by name, preferably from a ready server."""
        return find_unlisted_nodes(self.cluster, self.running_servers(states))

    def _has_outdated_base(self, plan: NodePlan) -> bool:
        is_new = plan.base_text != plan.state.pushed_spec
        has_new_keys = bool(serial.pushed_keys(self.cluster.directory, plan))
        return not plan.has_work and (is_new or has_new_keys)

    def _change_nodes(self, rollout: Rollout, pushes: Sequence[NodePush]) -> None:
        """Change the nodes in order. If interrupted, print which nodes remain.

        The first node is always changed alone, so that a bad setting reaches no other node.
        """
        in_turn = pushes[:1] if _can_run_in_parallel(rollout.plans) else pushes
        try:
            for node_push in in_turn:
                plan = node_push.plan
                is_ready = plan.state.status.state == "ready"
                if rollout.is_servers_only and not is_ready and not plan.disruptions:
                    # It may be waiting for servers that are gone, and are removed one by one.
                    node_push.run_without_waiting()
                else:
                    node_push.run()
            run_in_parallel(self.cluster, pushes[len(in_turn) :])
        except KeyboardInterrupt:
            names = ", ".join(each.plan.machine.name for each in pushes if not each.is_done)
            self.cluster.say(f"Not done: {names}.")
            raise

    def _report_nodes_behind(self, rollout: Rollout) -> None:
        current = [plan.machine for plan in rollout.plans if not plan.merge.postponed]
        current += rollout.leaving
        behind = [machine.name for machine in self.cluster.machines if machine not in current]
        if behind:
            directory = self.cluster.directory
            self.cluster.say(
                advise(
                    f"{', '.join(behind)}: may lack settings of {directory.path}; see",
                    shell_command("nodeagent", "push", directory.path, "--plan"),
                )
            )


def run(pusher: Pusher, request: PushRequest) -> int:
    """Push, print the result, and return the exit code; raises as `Pusher.push` does."""
    cluster = pusher.cluster
    path = cluster.directory.path
    rollout = pusher.push(request)
    changed = rollout.changing
    is_encrypted = encryption.is_in_settings(cluster.directory)
    has_changes = bool(changed) or rollout.has_new_credentials or rollout.has_new_heartbeat
    waits_for_encryption = is_encrypted or any(plan.old.network.is_encrypted for plan in changed)
    if has_changes and request.is_plan:
        cluster.say(PLAN_ENDING)
    elif changed:
        nodes = "1 node is" if len(changed) == 1 else f"{len(changed)} nodes are"
        line = f"{nodes} changed and ready, and the user-data in {path} is renewed."
        cluster.say(line if waits_for_encryption else Done(line))
    elif rollout.has_new_credentials:
        cluster.say("The credentials are stored, and the servers pass them on to the nodes.")
    elif is_encrypted and not encryption.is_on(cluster):
        cluster.say("The nodes have these settings already, and are still turning encryption on.")
    elif not has_changes:
        cluster.say("There is nothing to change on the nodes.")
    if waits_for_encryption and not request.is_plan:
        return encryption.wait_until_switched(cluster)
    return Exit.OK


def _source_of_user_data(plans: Sequence[NodePlan]) -> Target | None:
    """Return the server with the fewest local edits; None if all are paused or have bad specs."""
    servers = [plan for plan in plans if plan.machine.role == "server" and plan.new.is_server]
    return min(servers, key=lambda plan: len(plan.merge.local_edits)).machine if servers else None


def _with_releases(plans: Sequence[NodePlan], request: PushRequest) -> list[NodePlan]:
    """Add the request's release to the plans; raises RefusedError for an unintended downgrade."""
    if request.find_release is None:
        return list(plans)
    processors = {plan.state.processor for plan in plans}
    releases = {processor: request.find_release(processor) for processor in sorted(processors)}
    for plan in plans:
        release = releases[plan.state.processor]
        preflight.check_processor(plan.machine.name, plan.state.processor, release.file)
        if is_too_old(release.version):
            raise RefusedError(
                f"{release.file} is nodeagent {release.version}: first go back to "
                f"{OLDEST_RELEASE}, on the nodes and on this computer"
            )
        version = plan.state.version
        if (
            version_numbers(version) > version_numbers(release.version)
            and not request.may_downgrade
        ):
            raise RefusedError(
                f"{plan.machine.name} has nodeagent {version}, and this is {release.version}: "
                f"upgrade this computer; or, to go back, name the file: --program {release.file}"
            )
    return [with_release(plan, releases) for plan in plans]


# -- Order of the nodes


def _can_run_in_parallel(plans: Sequence[NodePlan]) -> bool:
    """Whether there are nodes to change, and those after the first need not take turns."""
    changing = [plan for plan in plans if plan.has_work]
    return bool(changing) and all(_concerns_only_agent(plan) for plan in changing)


def _in_order(plans: Sequence[NodePlan]) -> list[NodePlan]:
    """Return the plans in the order in which they are carried out.

    An interrupted node comes first, followed by nodes that are not ready, which have the least to
    lose. New servers come before the other nodes rely on them, and demoted servers after no node
    does. Otherwise a bad setting should hit a worker first, except that Consul must be upgraded on
    the servers first. If all other nodes follow in parallel, the first node is a server, because
    workers ignore some settings.

    The Swarm's leader is the last server whose Engine restarts. It does not hand over its
    leadership, so the Swarm has no leader until an election 10 to 20 s later. A server that
    restarted after it could have won that election, and would cause another.
    """
    changes_consul = any(
        change.key[0] == "consul" for plan in plans for change in plan.merge.changes
    )
    are_servers_first = changes_consul or _can_run_in_parallel(plans)

    def rank(plan: NodePlan) -> tuple[bool, ...]:
        is_demoted = plan.old.is_server and not plan.new.is_server
        return (
            not plan.state.is_drained_by_push,
            not plan.state.is_push_unfinished,
            is_demoted,
            plan.state.status.state == "ready",
            not plan.is_promotion,
            plan.new.is_server != are_servers_first,
            plan.state.is_swarm_leader and plan.restarts_engine,
        )

    return sorted(plans, key=rank)


def _concerns_only_agent(plan: NodePlan) -> bool:
    """Whether the node is ready, and only settings that the agent alone reads are changed."""
    state = plan.state
    if state.status.state != "ready" or plan.takes_node_out:
        return False
    changed_sections = {change.key[0] for change in plan.merge.changes}
    return state.spec == plan.old_text and changed_sections.issubset(_AGENT_SECTIONS)
