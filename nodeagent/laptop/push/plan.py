"""Decides what a push changes on which node. It has no side effects."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path

import yaml

from nodeagent.core import paths
from nodeagent.core.errors import SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.push import spec_merge
from nodeagent.laptop.push.spec_merge import Merge
from nodeagent.laptop.ssh.node_state import NodeState
from nodeagent.shared.disruption import Disruption
from nodeagent.spec import daemon_json, editing, spec, value_types
from nodeagent.spec.editing import Key
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import Spec


@frozen_dataclass
class Release:
    """The file of a release on the owner's computer."""

    file: Path
    sha256: str
    version: str
    build: str


@frozen_dataclass
class NodePlan:
    """What a push does on one node."""

    machine: Target
    state: NodeState
    old: Spec  # the spec to roll back to, whose text is `old_text`
    old_text: str
    new: Spec
    new_text: str
    merge: Merge
    release: Release | None = None  # None: nodeagent stays as it is
    has_peers: bool = True  # the cluster has other nodes

    @property
    def has_work(self) -> bool:
        is_spec_new = self.new_text != self.state.spec
        is_unfinished = self.state.is_push_unfinished or self.state.is_drained_by_push
        return is_spec_new or self.release is not None or is_unfinished

    @cached_property
    def present(self) -> Spec:
        """The spec that the node has now; an interrupted push may have replaced the old one."""
        if self.state.spec == self.old_text:
            return self.old
        return parse_or_none(self.state.spec) or self.old

    @property
    def is_promotion(self) -> bool:
        """Whether it becomes a server and gets the cluster's key, which only the list can cause."""
        return self.machine.role == "server" and self.new.is_server and not self.old.is_server

    @property
    def is_trusted_server(self) -> bool:
        """Whether it is and stays a server. Root on a worker can write any role into its spec."""
        return self.machine.role == "server" and self.old.is_server and self.new.is_server

    @property
    def base_text(self) -> str:
        """The text for paths.PUSHED_SPEC."""
        return yaml.safe_dump(editing.nest(self.merge.base), sort_keys=False)

    @property
    def needs_nftables(self) -> bool:
        """Whether the new spec filters ports on a machine that lacks the program for that."""
        ports = self.new.ports
        is_filtered = ports.public is not None or ports.is_cluster_closed
        return is_filtered and ports != self.old.ports and self.state.lacks_nft

    @property
    def restarts_engine(self) -> bool:
        """Whether the new spec restarts its Engine, or may reboot it."""
        if self.state.is_as_found:
            return False
        present = self.present
        if self.may_reboot or self.new.engine.log != present.engine.log:
            return True
        options = dict(present.engine.options or {})
        new_options = dict(self.new.engine.options or {})
        if options == new_options:
            return False
        is_reloadable = daemon_json.is_reloadable(options, new_options, has_store=True)
        return not is_reloadable or daemon_json.loses_dns_in_reload(self.state.engine_version)

    @property
    def may_reboot(self) -> bool:
        is_new = self.new.kernel.memory_accounting and self.new.kernel != self.present.kernel
        return is_new and not self.state.is_as_found

    @property
    def may_restart_consul(self) -> bool:
        """Whether Consul gets another program or configuration, as it may with a new release."""
        old, new = self.present, self.new
        is_changed = (old.consul, old.role, old.swarm) != (new.consul, new.role, new.swarm)
        return is_changed or self.release is not None

    @property
    def can_be_drained(self) -> bool:
        """Whether its Engine restarts, and other nodes can take its tasks."""
        return self.restarts_engine and self.has_peers and not self.state.is_classic

    @property
    def is_drained_first(self) -> bool:
        return self.can_be_drained and self.state.status.state == "ready"

    @property
    def disruptions(self) -> list[tuple[Target, Disruption]]:
        """What `disruption.check` has to allow before this plan is carried out."""
        kinds: list[Disruption] = []
        if self.is_drained_first:
            kinds.append("drain")
        if self.restarts_engine:
            kinds.append("reboot" if self.may_reboot else "restart-engine")
        if self.present.is_server and not self.new.is_server:
            kinds.append("demote")
        elif self.may_restart_consul:
            kinds.append("restart-consul")
        return [(self.machine, kind) for kind in kinds]


def parse_confirmed_spec(machine: Target, state: NodeState) -> Spec:
    return spec.parse(state.confirmed_spec, f"{machine.name}:{paths.SPEC}", Spec)


def desired_specs(
    directory: ClusterDirectory, cluster: Cluster, machines: Sequence[Target]
) -> dict[Target, Spec]:
    """Return the spec that the directory asks for on each machine; raises SpecError.

    Unless the owner has written `worker_labels`, the servers allow each worker the labels that the
    directory gives to it.
    """
    own_settings = {each: directory.node_yaml(each.name).laid_over(cluster) for each in machines}
    allowed_labels = list(cluster.worker_labels)
    if "worker_labels" not in directory.cluster_yaml().dotted_keys:
        for machine, own in own_settings.items():
            for entry in value_types.allowed_labels(own.labels):
                if machine.role == "worker" and entry not in cluster.worker_labels:
                    allowed_labels += [entry, value_types.label_only_on(entry, machine.name)]
    allowed = tuple(dict.fromkeys(allowed_labels))
    return {
        machine: replace(spec.for_role(own, machine.role), worker_labels=allowed)
        for machine, own in own_settings.items()
    }


def plan_node(
    machine: Target, state: NodeState, desired: Spec, *, overwrite: bool, only: Sequence[Key] = ()
) -> NodePlan:
    """Merge a node's spec with the desired one, in all keys or `only` in these.

    Raises SpecError if the node's spec is invalid, unless `overwrite`, or if the merged one is.
    """
    base = parse_or_none(state.pushed_spec)
    old_text = state.confirmed_spec
    if overwrite and parse_or_none(old_text) is None:
        old_text = state.pushed_spec if base else yaml.safe_dump(spec.dump(desired))
    old = spec.parse(old_text, f"{machine.name}:{paths.SPEC}", Spec)
    merge = spec_merge.merge(
        editing.flatten(base or desired),  # without a base, every difference is the node's own
        editing.flatten(old),
        editing.flatten(desired),
        overwrite=overwrite,
        is_in_scope=lambda key: not only or key in only,
    )
    merged_text = yaml.safe_dump(editing.nest(merge.merged))
    try:
        new = spec.parse(merged_text, f"the new spec of {machine.name}", Spec)
    except SpecError as error:
        raise SpecError(tuple(each._replace(line=None) for each in error.problems)) from error
    new_text = old_text
    if merge.changes:
        new_text = editing.with_settings(old_text, new, [each.key for each in merge.changes])
    return NodePlan(machine, state, old, old_text, new, new_text, merge)


def parse_or_none(text: str) -> Spec | None:
    """Return the spec in this text; None if it is invalid."""
    try:
        return spec.parse(text, "", Spec)
    except SpecError:
        return None


def with_release(plan: NodePlan, releases: Mapping[str, Release]) -> NodePlan:
    """Return the plan with the release for its processor, unless the node is known to run it."""
    release = releases[plan.state.processor]
    has_it = plan.state.version_and_build == (release.version, release.build)
    if has_it and plan.state.confirmed_release == plan.state.release:
        return plan
    return replace(plan, release=release)
