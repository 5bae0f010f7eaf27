"""Lets `bootstrap` start over with other settings, if the cluster has never been ready.

`push` needs a quorum, so it cannot fix a setting that prevents one. But such a cluster has nothing
to lose: its nodes are reset and installed again. They keep their downloads.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.progress import Progress
from nodeagent.laptop.bootstrap import start_over_on_node
from nodeagent.laptop.bootstrap.machine_facts import (
    FactsByName,
    MachineFacts,
    resolve_address,
    top_level_value,
)
from nodeagent.laptop.directory.directory import ClusterDirectory, shared_settings
from nodeagent.laptop.directory.records import not_among
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.inspector import SshInspector
from nodeagent.laptop.ssh.messages import failure_cause
from nodeagent.laptop.ssh.parallel import COMMAND_TIMEOUT_S, SCRIPT_TIMEOUT_S, in_parallel
from nodeagent.laptop.ssh.readiness import NotReady
from nodeagent.shared.consul_version import image_tag
from nodeagent.spec import editing, spec
from nodeagent.spec.address import IPV4
from nodeagent.spec.keys import TESTED_CONSUL_TAG, Consul
from nodeagent.spec.spec import Spec


def is_possible(directory: ClusterDirectory, targets: Sequence[Target], facts: FactsByName) -> bool:
    """Whether `targets` include all listed machines, and none of them has any cluster data."""
    listed = directory.machines()
    if not listed or not_among(listed, targets) or not directory.cluster_yaml().text.strip():
        return False
    return all(each.name in facts and _has_no_cluster_data(facts[each.name]) for each in targets)


def _has_no_cluster_data(machine: MachineFacts) -> bool:
    if not machine.is_node:
        return True
    is_restored = "restore" in (each.partition(":")[0] for each in machine.spec.splitlines())
    is_rehearsal = top_level_value(machine.spec, "rehearsal").lower() == "true"
    return machine.is_unused and not (machine.docker.is_in_swarm or is_restored or is_rehearsal)


def changed_settings(
    directory: ClusterDirectory, nodes: Sequence[Target], facts: FactsByName
) -> list[str]:
    """Return the keys that were edited since these nodes were installed; raises SpecError."""
    changed = set()
    for target in nodes:
        machine = facts[target.name]
        node = spec.parse(machine.spec, f"{target.name}:{paths.SPEC}", Spec)
        cluster = shared_settings(directory.cluster_yaml().parse_for(node))
        own_yaml = directory.node_yaml(machine.hostname)
        wanted = editing.flatten(shared_settings(own_yaml.laid_over(cluster)))
        present = editing.flatten(shared_settings(node))
        changed |= {
            editing.dotted(key)
            for key in wanted.keys() | present.keys()
            if wanted.get(key) != present.get(key)
            # A node has its own address if the cluster's `address` did not select it uniquely.
            if key[0] != "agent" and not (key[0] == "address" and IPV4.fullmatch(node.address))
        }
        address = resolve_address(node.address, machine)
        if target.has_separate_address and target.address != address:
            changed.add("address")
    return sorted(changed)


def reset_nodes(inspector: SshInspector, nodes: Sequence[Target]) -> bool:
    """Reset these nodes; return False, with nothing changed, if one has just joined a Swarm.

    A node cannot join while its agent is stopped, so the nodes are inspected again after stopping
    the agents. Raises HostError.
    """

    def tell_agents(command: str) -> None:
        def tell(node: Target) -> None:
            remote = inspector.shell.node(node, timeout_s=2 * COMMAND_TIMEOUT_S, operation="set up")
            remote.call(start_over_on_node.control_agent, command)

        in_parallel(tell, nodes)

    def reset(node: Target) -> None:
        inspector.say(Progress.of(node.name, "remove nodeagent, and keep the downloads"))
        remote = inspector.shell.node(node, timeout_s=SCRIPT_TIMEOUT_S, operation="start over on")
        result = remote.call(start_over_on_node.reset_keeping_downloads)
        if result.exit_code != 0:
            raise HostError("start over on", node.name, failure_cause(result), "run this again")

    are_unused = False
    try:
        tell_agents("stop")
        are_unused = all(map(_has_no_cluster_data, inspector.inspect_all(nodes).values()))
    finally:
        if not are_unused:
            tell_agents("start")
    if are_unused:
        in_parallel(reset, nodes)
    return are_unused


def with_advice(error: NotReady, directory: ClusterDirectory) -> NotReady:
    """Return the error, followed by advice on what to edit in order to start over."""
    cluster_yaml = directory.cluster_yaml()
    lines = [
        f"The cluster has never been ready. So you can edit {cluster_yaml.path} and run this "
        "again: all machines then start over with it."
    ]
    if error.status.step == "consul":
        lines += _image_advice(cluster_yaml.parse({}).consul)
    return error.followed_by(lines)


def _image_advice(consul: Consul) -> Iterator[str]:
    """Yield advice on using Consul from a mirror, and on using a tested version."""
    if consul.archive:
        return
    repository, tag = consul.image.partition("@")[0], image_tag(consul.image)
    repository = repository.removesuffix(f":{tag}")
    yield "To take Consul from a mirror, write this below `consul:`, with the mirror's name:"
    yield f"  image: MIRROR/hashicorp/consul:{tag or TESTED_CONSUL_TAG}"
    if tag != TESTED_CONSUL_TAG:
        yield "To take the newest Consul that nodeagent was tested with, write there:"
        yield f"  image: {repository}:{TESTED_CONSUL_TAG}"
