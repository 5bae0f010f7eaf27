"""Brings the edits in a cluster's directory to its nodes, one node at a time (`nodeagent push`).

This module reads the directory and the nodes, and goes through them. `push_plan.py` decides what
each one gets, and `push_node.py` changes it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence

from nodeagent.errors import RefusedError, SpecError
from nodeagent.machine.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Pki
from nodeagent.machine.sanitize_output import one_line
from nodeagent.machine.versions import version_numbers
from nodeagent.operations.provision import preflight, renew_directory
from nodeagent.operations.provision.machine_facts import top_level_value
from nodeagent.operations.provision.machine_list import Target
from nodeagent.operations.provision.read_cluster_yaml import StrictCheck
from nodeagent.operations.remote import node_state, push_plan
from nodeagent.operations.remote.cluster import RemoteCluster
from nodeagent.operations.remote.node_state import NodeState
from nodeagent.operations.remote.push_node import NodePush
from nodeagent.operations.remote.push_plan import NodePlan, Release
from nodeagent.spec.spec import Cluster, Spec

DEFAULT_TIMEOUT_S = 600.0


@frozen_dataclass
class PushRequest:
    """The arguments of one `nodeagent push`."""

    is_plan: bool = False
    overwrite: bool = False
    left_out: Sequence[str] = ()  # names of nodes
    timeout_s: float = DEFAULT_TIMEOUT_S
    # Returns the release for a kind of processor; None: the nodes keep theirs.
    find_release: Callable[[str], Release] | None = None
    may_downgrade: bool = False


@frozen_dataclass
class Pusher:
    """Changes the nodes of one cluster."""

    cluster: RemoteCluster
    pki: Pki
    check_strictly: StrictCheck = lambda _cluster, _file_name, _lines: None

    def push(self, request: PushRequest) -> list[NodePlan]:
        """Show the plans and carry them out, unless `is_plan`; return those that change a node.

        Raises SpecError for a wrong file, RefusedError where the push would do harm or a node was
        rolled back, and HostError.
        """
        directory = self.cluster.directory
        directory.check_files()
        states = self._keep_nodes(node_state.read_required_states(self.cluster, request.left_out))
        written = self.read_cluster_yaml(states)
        directory.check_settings(written, self.check_strictly)
        cluster = self._with_listed_roles(written, states, request.left_out)
        desired = push_plan.desired_specs(directory, cluster, self.cluster.machines)
        plans = [
            self._plan_node(machine, state, desired[machine], overwrite=request.overwrite)
            for machine, state in states.items()
        ]
        plans = push_plan.in_order(_with_releases(plans, request))
        for line in push_plan.describe(plans):
            self.cluster.say(line)
        self._report_unlisted_nodes(plans)
        push_plan.check(plans, directory)
        if not request.is_plan:
            renew_directory.write_servers(directory, written, cluster)
            for plan in plans:
                if plan.has_work:
                    self._node_push(plan, plans, request.timeout_s).run()
            self._record_bases(plans)
            self._renew_user_data(plans)
        return [plan for plan in plans if plan.has_work]

    def push_servers(self, left_out: Sequence[Target] = ()) -> None:
        """Give the nodes `servers` and `join` of cluster.yaml, and none of its other changes.

        This follows the addition of a machine, and precedes a removal. Nodes that cannot take part
        are named, and get these settings with the next push.
        """
        directory = self.cluster.directory
        machines = [machine for machine in self.cluster.machines if machine not in left_out]
        answers = node_state.read_states(self.cluster, machines)
        states = {
            machine: state
            for machine, state in answers.items()
            if isinstance(state, NodeState) and state.spec
        }
        desired = push_plan.desired_specs(
            directory, self.read_cluster_yaml(states), self.cluster.machines
        )
        plans = []
        for machine, state in states.items():
            if not state.is_paused:
                with contextlib.suppress(SpecError):
                    keys = renew_directory.SERVER_KEYS
                    plans.append(
                        push_plan.plan_node(
                            machine, state, desired[machine], overwrite=False, only=keys
                        )
                    )
        plans = push_plan.in_order(plans)
        changing = [plan for plan in plans if plan.has_work]
        for line in push_plan.describe(changing):
            self.cluster.say(line)
        for plan in changing:
            node_push = self._node_push(plan, plans, DEFAULT_TIMEOUT_S)
            if plan.state.status.state == "ready":
                node_push.run()
            else:  # it may be waiting for servers that are gone, and are removed one by one
                node_push.run_without_waiting()
        self._record_bases(plans)
        if changing:
            self._renew_user_data(plans)
        current = [plan.machine for plan in plans if not plan.merge.postponed]
        behind = [machine.name for machine in machines if machine not in current]
        if behind:
            self.cluster.say(
                f"{', '.join(behind)}: may lack settings of {directory.path}; see "
                f"nodeagent push {directory.path} --plan"
            )

    def read_cluster_yaml(self, states: Mapping[Target, NodeState]) -> Cluster:
        """Return the settings in cluster.yaml, for which a server fills in what is left out."""
        directory = self.cluster.directory
        servers = [each for each in _running_servers(states) if each.role == "server"]
        if not servers:
            raise RefusedError(
                f"no server in {directory.machines_file} answers as one: start one, or correct its "
                "login. To replace all servers, first add the new ones, and then demote the old"
            )
        for server in servers:
            servers_spec = push_plan.parse_or_none(states[server].confirmed_spec)
            if servers_spec is not None:
                return directory.cluster_yaml().parse_for(servers_spec)
        return directory.cluster_yaml().parse({})

    def _keep_nodes(self, states: Mapping[Target, NodeState]) -> dict[Target, NodeState]:
        """Return the states of the machines that are nodes, and name the others."""
        nodes = {}
        for machine, state in states.items():
            if state.is_installed and state.spec:
                nodes[machine] = state
            else:
                bootstrap = f"nodeagent bootstrap {self.cluster.directory.path}"
                self.cluster.say(
                    f"{machine.name}: is not a node yet, and is left out; see {bootstrap}"
                )
        return nodes

    def _with_listed_roles(
        self, cluster: Cluster, states: Mapping[Target, NodeState], left_out: Sequence[str]
    ) -> Cluster:
        """Return the cluster with `servers` and `join` for roles that were edited in the list."""
        absent = [self.cluster.machine(name) for name in left_out]
        servers = [each for each in self.cluster.servers if each in states or each in absent]
        present_servers = _running_servers(states)
        if set(present_servers) == set(servers) - set(absent):
            return cluster
        former_servers = [machine for machine in present_servers if machine.role == "worker"]
        return renew_directory.with_servers(cluster, servers, former_servers)

    def _plan_node(
        self, machine: Target, state: NodeState, desired: Spec, *, overwrite: bool
    ) -> NodePlan:
        if not overwrite:
            try:
                push_plan.parse_confirmed_spec(machine, state)
            except SpecError as error:
                problem = one_line(str(error.problems[0]))
                raise RefusedError(
                    f"{problem}; correct that there, or add --overwrite to replace that spec"
                ) from error
        return push_plan.plan_node(machine, state, desired, overwrite=overwrite)

    def _report_unlisted_nodes(self, plans: Sequence[NodePlan]) -> None:
        server = next(plan.machine for plan in plans if plan.machine.role == "server")
        names = node_state.find_unlisted_nodes(self.cluster, server)
        if names:
            directory = self.cluster.directory
            self.cluster.say(
                f"{', '.join(names)}: not in {directory.machines_file}, and not changed; to list a "
                f"node: nodeagent add {directory.path} NAME LOGIN"
            )

    def _node_push(self, plan: NodePlan, plans: Sequence[NodePlan], timeout_s: float) -> NodePush:
        servers = [each.machine for each in plans if each.is_trusted_server]
        may_drain = len(self.cluster.machines) > 1 and not plan.state.is_classic
        return NodePush(self.cluster, plan, servers, may_drain, timeout_s)

    def _record_bases(self, plans: Sequence[NodePlan]) -> None:
        """Record what the directory asks for on those nodes that needed no change for it."""
        outdated = {
            plan.machine: self._node_push(plan, plans, DEFAULT_TIMEOUT_S)
            for plan in plans
            if not plan.has_work and plan.base_text != plan.state.pushed_spec
        }
        self.cluster.installer.in_parallel(
            lambda each: outdated[each].record_base(), list(outdated)
        )

    def _renew_user_data(self, plans: Sequence[NodePlan]) -> None:
        """Have a server write the user-data: one without local edits, if there is one."""
        servers = [plan for plan in plans if plan.machine.role == "server" and plan.new.is_server]
        if not servers:  # all are paused, or have invalid specs
            return
        server = min(servers, key=lambda plan: len(plan.merge.local_edits)).machine
        directory = self.cluster.directory
        renew_directory.renew_user_data(directory, self.cluster.installer, server, self.pki)


def _running_servers(states: Mapping[Target, NodeState]) -> list[Target]:
    """Return the machines that are servers now, whatever the list says."""
    return [
        machine
        for machine, state in states.items()
        if top_level_value(state.confirmed_spec, "role") in ("server", "manager")
    ]


def _with_releases(plans: Sequence[NodePlan], request: PushRequest) -> list[NodePlan]:
    """Add the request's release to the plans; raises RefusedError for an unasked downgrade."""
    if request.find_release is None:
        return list(plans)
    processors = {plan.state.processor for plan in plans}
    releases = {processor: request.find_release(processor) for processor in sorted(processors)}
    for plan in plans:
        release = releases[plan.state.processor]
        preflight.check_processor(plan.machine.name, plan.state.processor, release.file)
        version, _ = plan.state.version_and_build
        if (
            version_numbers(version) > version_numbers(release.version)
            and not request.may_downgrade
        ):
            raise RefusedError(
                f"{plan.machine.name} has nodeagent {version}, and this is {release.version}: "
                f"upgrade this computer; or, to go back, name the file: --program {release.file}"
            )
    return [push_plan.with_release(plan, releases) for plan in plans]
