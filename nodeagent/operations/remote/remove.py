"""Takes one machine out of its cluster, and nodeagent off it (`nodeagent remove`).

The machine runs `nodeagent leave` and `nodeagent reset` itself. Both commands continue after an
interruption, and the directory's list is changed last, so this does too.
"""

from __future__ import annotations

from nodeagent.errors import HostError, RefusedError, WrongMachine
from nodeagent.machine.sanitize_output import one_line
from nodeagent.operations.provision import renew_directory
from nodeagent.operations.provision.machine_list import Target
from nodeagent.operations.remote import node_state
from nodeagent.operations.remote.cluster import RemoteCluster
from nodeagent.operations.remote.node_state import NodeState
from nodeagent.operations.remote.push import Pusher
from nodeagent.operations.remote.uninstall import leave_and_reset


def remove_machine(pusher: Pusher, name: str, *, is_destroyed: bool, is_plan: bool) -> None:
    """Take a machine out of its cluster, nodeagent off it, and it off the list.

    Raises RefusedError where the cluster or a service would suffer, and HostError.
    """
    cluster = pusher.cluster
    machine = cluster.machine(name)
    answers = node_state.read_states(cluster, cluster.machines)
    states = {each: state for each, state in answers.items() if isinstance(state, NodeState)}
    for each, answer in answers.items():
        if isinstance(answer, WrongMachine) and not (is_destroyed and each == machine):
            raise answer
    _check_removal(cluster, machine, answers[machine], is_destroyed=is_destroyed)
    if is_destroyed:
        states.pop(machine, None)
    remaining = [each for each in cluster.machines if each != machine]
    servers = [each for each in remaining if each.role == "server"]
    if is_destroyed:
        cluster.say(
            f"{machine.name}: is taken off the list; the servers remove it from the Swarm once it "
            "has been gone for `reaper.after`"
        )
    else:
        cluster.say(
            f"{machine.name}: its tasks move to other nodes, it leaves the cluster, and nodeagent "
            "is removed; Docker, its images and its volumes stay"
        )
    if machine.role == "server":
        cluster.say(f"servers that remain: {', '.join(server.name for server in servers)}")
    if is_plan:
        return
    if machine.role == "server":  # first, or the others would wait for a majority of the old number
        written = pusher.read_cluster_yaml(states)
        updated = renew_directory.with_servers(written, servers, [machine])
        renew_directory.write_servers(cluster.directory, written, updated)
        is_member = not is_destroyed and states[machine].status.is_running
        pusher.push_servers(left_out=() if is_member else (machine,))
    if not is_destroyed:
        leave_and_reset(cluster, machine, pusher.pki)
    if machine.role == "server":
        server = next(server for server in servers if server in states)
        renew_directory.renew_user_data(cluster.directory, cluster.installer, server, pusher.pki)
    cluster.directory.write_machines(remaining)


def _check_removal(
    cluster: RemoteCluster, machine: Target, answer: NodeState | HostError, *, is_destroyed: bool
) -> None:
    directory = cluster.directory
    if cluster.servers == [machine]:
        raise RefusedError(
            f"{machine.name} is the only server: first add another one, or remove the whole "
            f"cluster with nodeagent uninstall {directory.path}"
        )
    if isinstance(answer, HostError):
        if not is_destroyed:
            cause = one_line(str(answer))
            raise RefusedError(f"{cause}; if {machine.name} is gone for good, add --destroyed")
    elif is_destroyed and answer.spec:
        raise RefusedError(f"{machine.name} answers, and is a node: leave out --destroyed")
