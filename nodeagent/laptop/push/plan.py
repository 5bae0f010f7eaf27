"""Decides what a push changes on each node, describes that, and refuses harmful changes.

This module has no side effects.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import yaml

from nodeagent.core import paths
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import RefusedError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import majority
from nodeagent.core.redaction import REDACTED
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.node_state import NodeState
from nodeagent.shared.consul_version import format_version, requested_version
from nodeagent.shared.disruption import Disruption
from nodeagent.shared.engine_packages import PACKAGE_BY_SOURCE, SETTING, Source, source_of
from nodeagent.spec import daemon_json, editing, spec, value_types
from nodeagent.spec.address import IPV4, is_public
from nodeagent.spec.editing import Key, Settings
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import Spec

ADDRESS = ("address",)
JOIN = ("join",)
ROLE = ("role",)
SERVERS = ("servers",)
_CONSUL_DIGEST = ("consul", "sha256")
_CONSUL_IMAGE = ("consul", "image")
# These sections matter only to new machines.
_IGNORED_SECTIONS = ("agent", "restore")
# A running cluster cannot change these.
FIXED_KEYS = (("cluster",), ("security",), ("datacenter",), ("domain",), ("consul", "port_offset"))
PLAN_ENDING = "Nothing was changed. To do it, leave out --plan."
# Narrower than `redact`, so that a plan still shows the change of any other value.
_URL_PASSWORD = re.compile(r"(://[^/:\s]*:)(?![0-9]{1,5}/)\S*@")
# Matches the path of a node's spec in a message, with any line number, which would be wrong for the
# user's file. The path may be relative, because a push validates the spec in a temporary directory.
_NODES_SPEC = re.compile(rf"(?:{paths.SPEC}|(?<![\w/.-]){paths.SPEC.name})(?::[0-9]+)?")


@frozen_dataclass
class SettingDifference:
    """A setting in which a node differs from the directory. None stands for the default."""

    key: Key
    on_node: Any
    in_directory: Any


@dataclass
class Merge:
    """The result of merging one node's spec with the directory's settings."""

    merged: dict[Key, Any]  # the node's new spec
    base: dict[Key, Any]  # for the next merge
    changes: list[SettingDifference] = field(default_factory=list)
    local_edits: list[SettingDifference] = field(default_factory=list)  # these stay on the node
    conflicts: list[SettingDifference] = field(
        default_factory=list
    )  # both sides have changed these
    postponed: list[SettingDifference] = field(default_factory=list)  # they are outside the scope
    adopted: list[Key] = field(default_factory=list)  # the directory now has the node's own edit

    @property
    def pushed_keys(self) -> list[Key]:
        """The keys that have a new value in the directory."""
        return [*(change.key for change in self.changes), *self.adopted]


@frozen_dataclass
class Release:
    """A release file on the user's computer."""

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
    switch_to: Source | None = None  # None: Docker's packages stay as they are

    @property
    def has_work(self) -> bool:
        is_spec_new = self.new_text != self.state.spec
        is_unfinished = self.state.is_push_unfinished or self.state.is_drained_by_push
        return is_spec_new or bool(self.release or self.switch_to) or is_unfinished

    @cached_property
    def present(self) -> Spec:
        """The spec that the node has now; an interrupted push may have replaced the old one."""
        if self.state.spec == self.old_text:
            return self.old
        return parse_or_none(self.state.spec) or self.old

    @property
    def is_promotion(self) -> bool:
        """Whether it becomes a server and gets the cluster's key. Only the list decides that."""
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
        if self.switch_to or self.may_reboot or self.new.engine.log != present.engine.log:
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
    def takes_node_out(self) -> bool:
        """Whether it needs the maintenance lock, which an interrupted command may still have."""
        is_unfinished = self.state.is_push_unfinished or self.state.is_drained_by_push
        return bool(self.disruptions) or is_unfinished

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
    return _parse(state.confirmed_spec, f"{machine.name}:{paths.SPEC}")


def desired_specs(
    directory: ClusterDirectory, cluster: Cluster, machines: Sequence[Target]
) -> dict[Target, Spec]:
    """Return the spec that the directory specifies for each machine; raises SpecError.

    Unless the user has set `worker_labels`, the servers allow each worker the labels that the
    directory assigns to it.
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
    old = _parse(old_text, f"{machine.name}:{paths.SPEC}")
    merge = _merge_specs(
        editing.flatten(base or desired),  # without a base, every difference is the node's own
        editing.flatten(old),
        editing.flatten(desired),
        overwrite=overwrite,
        only=only,
    )
    merged_text = yaml.safe_dump(editing.nest(merge.merged))
    try:
        new = _parse(merged_text, f"the new spec of {machine.name}")
    except SpecError as error:
        raise SpecError(tuple(each._replace(line=None) for each in error.problems)) from error
    new_text = old_text
    if merge.changes:
        new_text = editing.with_settings(old_text, new, [each.key for each in merge.changes])
    switch_to = None if only else _source_to_switch_to(state, new)
    return NodePlan(machine, state, old, old_text, new, new_text, merge, switch_to=switch_to)


def _source_to_switch_to(state: NodeState, new: Spec) -> Source | None:
    """Return the source whose packages a node has to install; None if it keeps its Engine.

    An unfinished switch is completed, or reverted if the setting now has the other source.
    """
    if unfinished := source_of(state.switching_to):
        return new.engine.packages or unfinished
    is_other = source_of(state.engine_package) not in (None, new.engine.packages)
    return new.engine.packages if is_other and not state.is_as_found else None


def _parse(text: str, file: str) -> Spec:
    """Like `spec.parse`, but a valid text is parsed only once."""
    return parse_or_none(text) or spec.parse(text, file, Spec)


@functools.lru_cache(maxsize=16)  # most nodes have the same spec
def parse_or_none(text: str) -> Spec | None:
    """Return the spec in this text; None if it is invalid."""
    try:
        return spec.parse(text, "", Spec)
    except SpecError:
        return None


def with_release(plan: NodePlan, releases: Mapping[str, Release]) -> NodePlan:
    """Return the plan with the release for its architecture, unless the node already runs it."""
    release = releases[plan.state.processor]
    has_it = plan.state.version_and_build == (release.version, release.build)
    if has_it and plan.state.confirmed_release == plan.state.release:
        return plan
    return replace(plan, release=release)


# -- Three-way merge


def _merge_specs(
    base: Settings,
    node: Settings,
    directory: Settings,
    *,
    overwrite: bool = False,
    only: Sequence[Key] = (),
) -> Merge:
    """Merge a node's spec with the directory's settings, key by key.

    This is a three-way merge, as in git. The base is the directory's settings at the last push, or
    the spec that the node was installed with. A value on the node that differs from the base was
    edited there, and is replaced only with `overwrite`.

    If `only` is given, changes to all other keys are postponed. A node's `address` is kept unless
    it is in `only`, because changing it takes more than a new spec.
    """
    desired = _with_equivalent_values(directory, node)
    result = Merge(merged=dict(node), base=dict(desired))
    for key in dict.fromkeys((*desired, *node)):
        difference = SettingDifference(key, node.get(key), desired.get(key))
        if difference.on_node == difference.in_directory:
            if key in directory and node.get(key) != base.get(key):
                result.adopted.append(key)
            continue
        is_edited_on_node = node.get(key) != base.get(key) and not overwrite
        is_edited_in_directory = desired.get(key) != base.get(key)
        # These are not local edits: user-data has other values, or an address no longer matches.
        if key in (SERVERS, JOIN, ADDRESS):
            is_edited_on_node = False
        if (key == ADDRESS and key not in only) or (
            is_edited_on_node and not is_edited_in_directory
        ):
            result.local_edits.append(difference)
        elif only and key not in only:
            result.postponed.append(difference)
            _assign(result.base, key, base.get(key))
        elif is_edited_on_node:
            result.conflicts.append(difference)
        else:
            result.changes.append(difference)
            _assign(result.merged, key, difference.in_directory)
    return result


def _with_equivalent_values(directory: Settings, node: Settings) -> dict[Key, Any]:
    """Return the directory's settings, with the node's values where these mean the same."""
    desired = {key: value for key, value in directory.items() if key[0] not in _IGNORED_SECTIONS}
    desired |= {key: value for key, value in node.items() if key[0] in _IGNORED_SECTIONS}
    join, nodes_join = set(directory.get(JOIN, ())), set(node.get(JOIN, ()))
    has_only_names = not any(map(IPV4.fullmatch, join))
    # For user-data, a server adds the present addresses to the names in `join`.
    if join == nodes_join or (has_only_names and join <= nodes_join):
        _assign(desired, JOIN, node.get(JOIN))
    # It also adds the digest of its copy of Consul's image.
    is_same_image = directory.get(_CONSUL_IMAGE) == node.get(_CONSUL_IMAGE)
    if is_same_image and _CONSUL_DIGEST not in directory and ("consul", "archive") not in node:
        _assign(desired, _CONSUL_DIGEST, node.get(_CONSUL_DIGEST))
    return desired


def _assign(settings: dict[Key, Any], key: Key, value: Any) -> None:
    if value is None:
        settings.pop(key, None)
    else:
        settings[key] = value


# -- Describing the plan


def describe_plan(plans: Sequence[NodePlan]) -> Iterator[str]:
    """Yield the lines that show the plans; nodes with the same plan are shown together."""
    names_by_lines: dict[tuple[str, ...], list[str]] = {}
    for plan in plans:
        lines = tuple(_describe_node(plan)) or ("no change",)
        names_by_lines.setdefault(lines, []).append(plan.machine.name)
    for lines, names in names_by_lines.items():
        yield f"{', '.join(names)}:"
        yield from (f"  {line}" for line in lines)


def _describe_node(plan: NodePlan) -> Iterator[str]:
    if plan.state.is_push_unfinished:
        yield "an interrupted push is continued"
    if plan.release is not None:
        old = format_release(*plan.state.version_and_build)
        yield f"nodeagent: {old} -> {format_release(plan.release.version, plan.release.build)}"
    if plan.old_text != plan.state.confirmed_spec:
        yield "its spec is invalid, and is replaced"
    for change in plan.merge.changes:
        yield describe_change(change)
    yield from _describe_consequences(plan)
    for edit in plan.merge.local_edits:
        yield (
            f"{_name(edit)}: keeps its own {_format_setting(edit.on_node)} "
            f"(the directory has {_format_setting(edit.in_directory)})"
        )
    for conflict in plan.merge.conflicts:
        yield (
            f"{_name(conflict)}: conflict, {_format_setting(conflict.on_node)} on the node and "
            f"{_format_setting(conflict.in_directory)} in the directory"
        )


def describe_change(change: SettingDifference) -> str:
    old, new = _format_setting(change.on_node), _format_setting(change.in_directory)
    return f"{_name(change)}: {old} -> {new}"


def _describe_consequences(plan: NodePlan) -> Iterator[str]:
    if plan.is_promotion and plan.new.is_secured:
        yield "it gets the cluster's key"
    if plan.needs_nftables:
        yield "it gets the package nftables"
    if plan.switch_to:
        yield f"its Docker packages are replaced with {PACKAGE_BY_SOURCE[plan.switch_to]}"
    elif plan.new.engine.packages != plan.old.engine.packages and not plan.state.engine_package:
        yield "its Docker Engine is kept, because it is neither docker.io nor docker-ce"
    if plan.new.network.fit_mtu != plan.old.network.fit_mtu:
        yield "if that lowers the MTU, its Docker Engine restarts ten minutes later"
    if plan.is_drained_first:
        yield "it is drained: its tasks move to other nodes"
    elif plan.state.is_drained_by_push:
        yield "its drain is ended"
    if plan.restarts_engine:
        yield "its Docker Engine restarts"
    if plan.state.is_as_found and plan.new.engine != plan.old.engine:
        yield "its Docker Engine stays as it was found, until `nodeagent adopt --options`"


def format_release(version: str, build: str) -> str:
    return f"{version} (build {build})" if build else version or "unknown"


def _name(difference: SettingDifference) -> str:
    return one_line(editing.dotted(difference.key))


def _format_setting(value: object) -> str:
    return one_line(_URL_PASSWORD.sub(rf"\1{REDACTED}@", editing.format_value(value)))


def describe_former_storage(plans: Sequence[NodePlan]) -> Iterator[str]:
    """Yield a warning for each storage address that nodes stop using."""

    def location(settings: Spec) -> str:
        return _format_setting(settings.backups.volumes.repository or "").rstrip("/")

    former = {location(plan.old) for plan in plans if location(plan.old) != location(plan.new)}
    for address in sorted(former - {""}):
        yield (
            f"Warning: the existing backups stay at {address}, and `restore` does not look there "
            "after this push. To keep using them, copy that directory to the new address before "
            "you push. To restore one of them later, set backups.volumes.repository and the "
            "credentials back, and push again (docs/backups.md)."
        )


# -- Safety checks


def refuse_harmful_changes(
    plans: Sequence[NodePlan], directory: ClusterDirectory, *, is_forced: bool
) -> None:
    """Raise RefusedError, with the fix, if the new specs could do harm."""
    old_count = sum(plan.old.is_server for plan in plans)
    for plan in plans:
        name = plan.machine.name
        _check_node(plan, directory)
        _check_consul_version(plan, directory)
        _check_encryption_stays(plan, directory)
        if not is_forced:
            _check_backups_stay(plan, directory)
        present_count = max(old_count, plan.old.servers)
        if plan.is_promotion and majority(plan.new.servers) > present_count + 1:
            raise RefusedError(
                f"{present_count} servers and {name} would not be a majority of "
                f"{plan.new.servers}: make at most {present_count + 1} more machines servers in "
                f"{directory.machines_file}, push, and then change the others"
            )


def check_server_count(
    plans: Sequence[NodePlan], servers: Sequence[str], directory: ClusterDirectory
) -> None:
    """Raise RefusedError if `servers` is lowered below the number of remaining servers."""
    for plan in plans:
        if plan.new.servers < min(plan.old.servers, len(servers)):
            raise RefusedError(
                f"{directory.path} has `servers: {plan.new.servers}`, and the cluster has "
                f"{len(servers)} ({', '.join(servers)}). If this is an older copy, update it with "
                f"git pull; otherwise write `servers: {len(servers)}` in "
                f"{directory.cluster_yaml().path}"
            )


def _check_consul_version(plan: NodePlan, directory: ClusterDirectory) -> None:
    old = requested_version(plan.old.consul)
    new = requested_version(plan.new.consul)
    if old is not None and new is not None and new < old:
        key = "archive" if plan.old.consul.runtime == "binary" else "image"
        raise RefusedError(
            f"{plan.machine.name} has Consul {format_version(old)}, whose data "
            f"{format_version(new)} may not be able to read. If {directory.path} "
            f"is an older copy, update it with git pull; otherwise set consul.{key} to "
            f"{_format_setting(getattr(plan.old.consul, key))} again"
        )


def _check_encryption_stays(plan: NodePlan, directory: ClusterDirectory) -> None:
    address = plan.machine.address
    is_dropped = plan.old.network.is_encrypted and plan.new.network.encryption is None
    if is_dropped and IPV4.fullmatch(address) and is_public(address):
        raise RefusedError(
            f"without network.encryption, the containers' traffic would leave {address} "
            f"unencrypted: set it to wireguard again in {directory.cluster_yaml().path}, or to off"
        )


def _check_backups_stay(plan: NodePlan, directory: ClusterDirectory) -> None:
    old, new = plan.old.backups, plan.new.backups
    if new.size_bytes < min(old.size_bytes, plan.state.backup_bytes):
        raise RefusedError(
            f"{plan.machine.name} has {plan.state.backup_bytes >> 20} MiB of backups, and would "
            f"delete some for `backups.size: {new.size}`: write {old.size} again in "
            f"{directory.cluster_yaml().path}; or, to delete them, add --force"
        )


def _check_node(plan: NodePlan, directory: ClusterDirectory) -> None:
    name = plan.machine.name
    for change in plan.merge.changes:
        if change.key in FIXED_KEYS:
            raise RefusedError(
                f"a running cluster cannot change {editing.dotted(change.key)}: write "
                f"{_format_setting(change.on_node)} again in {directory.cluster_yaml().path}"
            )
    if plan.merge.conflicts:
        keys = ", ".join(one_line(editing.dotted(each.key)) for each in plan.merge.conflicts)
        file = directory.node_yaml(name).path
        if [each.key for each in plan.merge.conflicts] == [ROLE]:
            file = directory.machines_file
        raise RefusedError(
            f"{keys} was edited on {name}, and differently in {directory.path}: to keep the "
            f"node's value, write it into {file}; to replace it, add --overwrite"
        )
    if plan.has_work and plan.state.is_paused:
        resume = plan.machine.login.command_line("nodeagent resume")
        raise RefusedError(f"{name} is paused: add --without {name}, or run", resume)
    if plan.switch_to and plan.state.is_classic:
        raise RefusedError(
            f"{name} is in a classic Swarm, which needs the Engine that it has: remove {SETTING} "
            f"from {describe_sources(directory, plan) or directory.path}"
        )
    if plan.state.has_autolock and plan.restarts_engine:
        command = plan.machine.login.command_line("docker swarm update --autolock=false")
        raise RefusedError(
            f"the Engine of {name} has to restart, and would be locked then: turn autolock off "
            f"until the push is done, with",
            command,
        )


# -- File names in errors


def describe_sources(directory: ClusterDirectory, plan: NodePlan) -> str:
    """Return the files that a node's changes come from, such as `demo/cluster.yaml`; or ""."""
    own_yaml = directory.node_yaml(plan.machine.name)
    files = set()
    for change in plan.merge.changes:
        if change.key == ROLE:
            files.add(directory.machines_file)
        elif editing.dotted(change.key) in own_yaml.lines:
            files.add(own_yaml.path)
        else:
            files.add(directory.cluster_yaml().path)
    return " and ".join(sorted(map(str, files)))


def in_place_of_spec(message: str, directory: ClusterDirectory, plan: NodePlan) -> str:
    """Return a node's message, with the path of its spec replaced by the user's files."""
    files = describe_sources(directory, plan)
    return _NODES_SPEC.sub(lambda found: files or found[0], message)


def for_new_node(directory: ClusterDirectory, machine: Target, message: str) -> str:
    """Return a new node's message, with the path of its spec replaced by the user's files.

    The message is unchanged for a machine that is not listed yet, as during `adopt`, because a push
    would not reach it.
    """
    if not _NODES_SPEC.search(message):
        return message
    if machine.name not in (each.name for each in directory.machines()):
        return message
    files = str(directory.cluster_yaml().path)
    own_yaml = directory.node_yaml(machine.name)
    if own_yaml.text:
        files += f" or {own_yaml.path}"
    return _NODES_SPEC.sub(lambda _found: files, message)
