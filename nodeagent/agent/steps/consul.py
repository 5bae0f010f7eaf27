"""The step `consul`: runs Consul with the rendered configuration, in a container or under systemd.

consul_binary.py has already chosen what runs it: the System Engine for the runtime `container`,
systemd for `binary`, and systemd with the binary from an image for `unit`.

`observe` reads files and queries Consul, the System Engine and systemd. `diff` first handles a
hang, a full disk, and a server that was down for too long to start. Then come the binary or image,
the configuration and the start, and last the files that a running Consul can reload.

- A running Consul is restarted only for a different binary or configuration, or because it hangs:
  on a server, a restart may cost the cluster its leader. consul_config.py decides which changes are
  worth a restart.
- The running Consul's binary validates a new configuration before it replaces the old one.
- Another Consul on this machine is left alone, and the step blocks.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable

from nodeagent.agent.converge import units
from nodeagent.agent.converge.changes import (
    Change,
    DaemonReload,
    DisableUnit,
    RemoveFile,
    RestartContainer,
    RestartUnit,
    RunContainer,
    StartContainer,
    StopUnit,
    WriteFile,
    WriteSecret,
)
from nodeagent.agent.converge.cluster_changes import ReloadConsul
from nodeagent.agent.converge.markers import GracePeriod, PendingReload
from nodeagent.agent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.agent.steps import consul_binary, consul_config, dns
from nodeagent.agent.steps.consul_config import (
    CONTAINER,
    MIN_FREE_BYTES,
    SYSTEM_DOCKER_COMMAND,
    ConsulState,
    archive_path,
    block_on_full_disk,
    is_running,
    read_if_private,
)
from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.errors import AccessDenied, HostError, NoAnswer, Secret
from nodeagent.core.quantities import DAY_S
from nodeagent.machine.consul import responses
from nodeagent.machine.model import ConsulSelf, ContainerState, Member
from nodeagent.machine.protocols import Host
from nodeagent.shared import consul_version
from nodeagent.shared.fixes import read_only, stops
from nodeagent.spec.address import node_address
from nodeagent.spec.keys import Consul
from nodeagent.spec.spec import NodeSpec

# With ACLs enabled, a new leader writes a Raft record of a type (31) that a server older than 1.9
# cannot read. That server panics at once and at each start, until it is upgraded, too.
WRITES_NEW_RECORDS: consul_version.Version = (1, 14)
READS_NEW_RECORDS: consul_version.Version = (1, 9)
# HashiCorp's intermediate version for upgrades from 1.8 and 1.9; it was tested in a cluster with
# 1.8.7, and with 1.20.
INTERMEDIATE_VERSION = "1.10.12"
# "Each upgrade should jump at most 2 major versions", as HashiCorp calls 1.21, 1.22 and 2.0
# (https://developer.hashicorp.com/consul/docs/upgrade/instructions).
MAX_VERSION_JUMP = 2
LAST_1_X_VERSION: consul_version.Version = (1, 22)

# The values of `ConsulState.hang`. They are stored in the marker file, which other releases read.
CONSUL = "Consul"
SYSTEM_ENGINE = "the System Engine"
# Consul has loaded another recovery token than the one in its files, because node-token.json was
# replaced after its start. It then denies every request to reload them.
OUTDATED_KEYS = "Consul's keys"
# How long Consul or the System Engine may hang before it is restarted. By then a request that
# depends on no other node has failed ten times in a row, each after 10 s
# (docs/decisions.md#hanging-daemons).
HANG_GRACE_S = 180.0
OUTDATED_KEYS_GRACE_S = 20.0

# Since 1.15, a server does not start if this file shows that it was down for a week, even if it is
# the only server or all were down (https://github.com/hashicorp/consul/issues/20110). Nor does it
# start if a power cut has left the file empty. The file can safely be removed: a server that was
# replaced meanwhile has lost its vote anyway.
SERVER_METADATA = paths.CONSUL_DATA / "server_metadata.json"
MAX_DOWNTIME_S = 6 * DAY_S  # a day less than the limit, server_rejoin_age_max
_LONG_DOWNTIME_REASON = "it was off for too long, and would wait before it exits"


# -- Observation


def observe(spec: NodeSpec, host: Host) -> ConsulState:
    """Read Consul's files, and query Consul and what runs it. Another Consul may answer instead.

    Raises HostError if the validation of a new configuration could not be run.
    """
    state = _observe_for_any_runtime(spec, host)
    state = _with_runtime_state(spec, state, host)
    is_server = spec.is_server and state.agent is not None
    if is_server and consul_version.is_upgrade(spec.consul, _running_version(state)):
        state = dataclasses.replace(state, members=host.consul.members())
    if state.agent and consul_config.differs_only_in_join(spec, state):
        state = dataclasses.replace(state, needs_no_join=bool(host.consul.leader()))
    return _with_validation_result(spec, state, host)


def _observe_for_any_runtime(spec: NodeSpec, host: Host) -> ConsulState:
    """Observe what does not depend on Consul's runtime; `_with_runtime_state` adds the rest."""
    in_container = spec.consul.runtime == "container"
    unit_name = paths.SYSTEM_ENGINE_UNIT if in_container else paths.CONSUL_UNIT
    unit, journal = units.observe_unit(unit_name, host)
    agent: ConsulSelf | None = None
    hang = ""
    try:
        agent = host.consul.self()  # this needs neither another node nor a leader
    except NoAnswer:
        hang = CONSUL
    except AccessDenied:
        hang = OUTDATED_KEYS
    config = host.files.read(paths.CONSUL_CONFIG)
    if agent is None:  # perhaps because it has no permission to read the file
        config = read_if_private(host.files, paths.CONSUL_CONFIG)
    swarm_mode = host.files.read(paths.SWARM_MODE)
    serves_dns = dns.should_consul_listen(host)
    return ConsulState(
        address=node_address(spec, host),
        hostname=host.network.hostname(),
        agent=agent,
        config=config,
        unit=unit,
        has_spec_archive=host.files.exists(archive_path(spec)),
        journal=journal,
        reload=PendingReload.observe(host, paths.CONSUL_RELOAD_PENDING),
        serves_dns=serves_dns,
        forwarders=dns.forwarders(host) if serves_dns else (),
        recursors=host.files.read(paths.CONSUL_RECURSORS),
        has_joined_swarm=swarm_mode is not None,
        free_bytes=host.files.free_bytes(paths.STATE),
        hang=hang,
        hang_grace=GracePeriod.observe(host, paths.CONSUL_HUNG),
        was_down_too_long=agent is None and _was_down_too_long(host),
    )


def _with_runtime_state(spec: NodeSpec, state: ConsulState, host: Host) -> ConsulState:
    """Add the state of the installed binary, or of Consul's container in the System Engine."""
    if spec.consul.runtime != "binary":
        is_recorded = consul_binary.recorded_archive(host)[0] == spec.consul.image
        archive = consul_binary.find_image_archive(spec, host)
        state = dataclasses.replace(state, image_archive=archive, is_archive_recorded=is_recorded)
    if spec.consul.runtime != "container":
        return dataclasses.replace(
            state,
            binary_source=host.files.read(paths.CONSUL_BINARY_SOURCE),
            binary_version=consul_binary.installed_version(spec.consul, host),
            keys=host.files.read(paths.CONSUL_KEYS) or "",
            invocation_to_restart=host.files.read(paths.CONSUL_RESTART_PENDING),
            system_engine_drop_in=host.files.read(paths.SYSTEM_ENGINE_DROP_IN),
            metadata=consul_config.observe_metadata_access(host),
        )
    in_engine_marker = host.files.read(paths.CONSUL_IN_ENGINE)
    state = dataclasses.replace(
        state,
        stays_in_system_engine=consul_binary.stays_in_system_engine(spec, host),
        is_leaving_system_engine=bool(in_engine_marker),
        has_conflicting_unit=in_engine_marker is not None
        and host.systemd.unit(paths.CONSUL_UNIT).is_active,
    )
    if not state.unit.is_active:
        return state
    try:
        if host.system_engine.info() is None:
            return state
        return dataclasses.replace(
            state,
            system_engine_answers=True,
            has_image=host.system_engine.has_image(spec.consul.image),
            container=host.system_engine.container(CONTAINER),
        )
    except NoAnswer:
        return dataclasses.replace(state, hang=SYSTEM_ENGINE)


# -- Planning


def diff(spec: NodeSpec, state: ConsulState) -> Plan:
    """Make sure that Consul runs with the spec's configuration, and no other Consul runs here."""
    if state.hang:
        return _restart_after_hang(spec, state)
    if state.hang_grace.is_started:
        return change(state.hang_grace.clear())
    if state.free_bytes < MIN_FREE_BYTES:
        return block_on_full_disk(state.free_bytes)
    if state.was_down_too_long:
        return _remove_server_metadata(spec, state)
    config = consul_config.render_for_node(spec, state)
    if spec.consul.runtime == "container":
        return _run_in_container(spec, state, config)
    return _run_under_systemd(spec, state, config)


def _run_in_container(spec: NodeSpec, state: ConsulState, config: str) -> Plan:
    """Make sure that Consul's container runs in the System Engine with this configuration."""
    if state.has_conflicting_unit:  # started by a round that began before the System Engine did
        return change(DisableUnit(paths.CONSUL_UNIT))
    # Our own Consul keeps running while the System Engine is down (a restart, a crash).
    may_be_ours = state.config is not None and not state.system_engine_answers
    if state.agent and not is_running(state.container) and not may_be_ours:
        return _block_on_other_consul(spec, state, state.agent)
    prerequisite = _check_own_upgrade(spec, state) or consul_binary.install_image_or_binary(
        spec, state
    )
    if prerequisite:
        return prerequisite
    new_container = _update_config_and_container(spec, state, config)
    if new_container:
        return new_container
    assert state.container is not None
    start = _start_container(spec, state, state.container, config)
    plan = start or _await_answer_and_reload(spec, state)
    if plan.is_done and not (state.stays_in_system_engine or state.is_leaving_system_engine):
        return change(consul_binary.LeaveSystemEngine(spec.consul.image, state.image_archive))
    return plan


def _update_config_and_container(spec: NodeSpec, state: ConsulState, config: str) -> Plan | None:
    """Write the configuration and recreate the container as needed; None if both are right."""
    container = consul_config.container_definition(spec, config, serves_dns=state.serves_dns)
    is_current = state.container is not None and state.container.definition == container.definition
    changes: list[Change] = []
    if state.config != config:
        validation = _validate_new_config(state, config)
        if validation:
            return validation
        write = WriteFile(paths.CONSUL_CONFIG, config, 0o600)
        if state.agent is None and is_current:  # the old file may have caused a crash loop
            changes += state.reload.after(write)
        else:
            changes.append(write)
    if not is_current:
        changes.append(RunContainer(container))
    return change(*changes) if changes else None


def _start_container(
    spec: NodeSpec, state: ConsulState, container: ContainerState, config: str
) -> Plan | None:
    """Return the next plan towards a running container; None if it runs."""
    if state.agent is None and container.restarts >= consul_config.CRASH_LOOP_RESTARTS:
        return _handle_crash_loop(state, container)
    if container.status == "restarting":
        return wait("Consul to restart")
    if container.status in ("created", "exited"):
        return change(StartContainer(CONTAINER))
    if not is_running(container):  # paused, dead or lost: it cannot be started
        definition = consul_config.container_definition(spec, config, serves_dns=state.serves_dns)
        return change(RunContainer(definition))
    return None


def _handle_crash_loop(state: ConsulState, container: ContainerState) -> Plan:
    """Restart the container if its files have changed; otherwise block with the reason it exits."""
    if state.reload.is_pending:  # the cause may be fixed, and the next automatic start is far off
        restart = RestartContainer(CONTAINER, "its keys or certificates were replaced")
        return change(*state.reload.finish(restart))
    return block(
        f"Consul does not start: {responses.exit_reason(container.last_lines)}",
        fix=read_only(f"{SYSTEM_DOCKER_COMMAND} logs {CONTAINER}"),
    )


def _run_under_systemd(spec: NodeSpec, state: ConsulState, config: str) -> Plan:
    """Make sure that Consul runs under systemd with this configuration."""
    if state.agent and not state.unit.is_active:
        return _block_on_other_consul(spec, state, state.agent)
    prerequisite = _check_own_upgrade(spec, state) or consul_binary.install_image_or_binary(
        spec, state
    )
    if prerequisite:
        return prerequisite
    keys = consul_config.keys_for_version(state.keys, state.binary_version)
    if state.keys != keys:  # the step `secrets` wrote them before this binary was installed
        return change(WriteSecret(paths.CONSUL_KEYS, Secret(keys)))
    if state.config != config:
        return _validate_new_config(state, config) or _replace_config(state, config)
    metadata_plan = consul_config.update_drop_in(spec, state.metadata)
    if metadata_plan:
        return metadata_plan
    if state.unit.is_active and state.invocation_to_restart == state.unit.invocation:
        return change(RestartUnit(paths.CONSUL_UNIT, "its program or configuration changed"))
    unit = state.unit
    # Only after a stop, with exit code 1; systemd restarts it otherwise.
    if unit.active == "failed":
        unit = dataclasses.replace(unit, active="inactive")
    start = units.ensure_running(paths.CONSUL_UNIT, unit, state.journal)
    return start or _update_engine_drop_in(spec, state) or _await_answer_and_reload(spec, state)


def _replace_config(state: ConsulState, config: str) -> Plan:
    """Write the configuration, so that no Consul keeps running with the old one.

    A Consul that does not answer may be in a crash loop. Then systemd can start it between the
    observation and the write, and no marker names that invocation. Consul 1.8 reads its files twice
    as it starts, so it can even report the new address and connect from the old one.
    """
    write = WriteFile(paths.CONSUL_CONFIG, config, 0o600)
    if state.needs_no_join:
        return change(write)
    changes = [*consul_binary.mark_for_restart(state), write]
    if state.agent is None and state.config is not None and state.unit.exists:
        reason = "it may have started with the old configuration"
        changes.append(StopUnit(paths.CONSUL_UNIT, reason))
    return change(*changes)


def _update_engine_drop_in(spec: NodeSpec, state: ConsulState) -> Plan | None:
    """Update the drop-in that stops Consul's unit when the System Engine starts.

    The daemon-reload takes half a second, so it comes after the start, while Consul is starting up.
    Returns None if the drop-in is right.
    """
    drop_in = None if spec.consul.runtime == "binary" else consul_binary.DROP_IN
    if state.system_engine_drop_in == drop_in:
        return None
    write: Change = RemoveFile(paths.SYSTEM_ENGINE_DROP_IN)
    if drop_in is not None:
        write = WriteFile(paths.SYSTEM_ENGINE_DROP_IN, drop_in, 0o644)
    return change(write, DaemonReload())


# -- The running Consul


def _await_answer_and_reload(spec: NodeSpec, state: ConsulState) -> Plan:
    """Wait until Consul answers, update its recursors, and reload it if its files have changed."""
    agent = state.agent
    if agent is None:
        return wait(f"Consul to answer on {port_numbers.CONSUL_HTTP}")
    if not _is_this_node(spec, state, agent):
        return _block_on_other_consul(spec, state, agent)
    recursors = consul_config.render_recursors(state, agent.version)
    if state.recursors != recursors:
        write: Change = RemoveFile(paths.CONSUL_RECURSORS)
        if recursors is not None:
            write = WriteFile(paths.CONSUL_RECURSORS, recursors, 0o600)
        return change(*state.reload.after(write))
    if state.reload.is_pending:
        return change(*state.reload.finish(ReloadConsul()))
    return done(
        f"Consul {agent.version} at {agent.address}{_vulnerability_warning(spec, agent.version)}"
    )


def _vulnerability_warning(spec: NodeSpec, version: str) -> str:
    """Return a suffix for the summary with the worst known flaw of this version; otherwise ""."""
    flaws = consul_version.security_flaws(version) if spec.is_secured else []
    return f"; too old: {flaws[0]}" if flaws else ""


def _block_on_other_consul(spec: NodeSpec, state: ConsulState, agent: ConsulSelf) -> Plan:
    """Block on a Consul that runs under the wrong runtime, or that is not ours at all."""
    description = f"node {agent.node_name}, datacenter {agent.datacenter}, at {agent.address}"
    if state.config is not None and _is_this_node(spec, state, agent):
        stop = f"systemctl disable --now {paths.CONSUL_UNIT}"
        if spec.consul.runtime != "container":
            stop = f"{SYSTEM_DOCKER_COMMAND} rm -f {CONTAINER}"
        return block(
            f"Consul still runs under the other consul.runtime: {description}", fix=stops(stop)
        )
    return block(
        f"another Consul runs here already: {description}",
        fix="stop and disable it (systemctl disable --now consul), or leave this node to it",
        code="other-consul-running",
    )


def _is_this_node(spec: NodeSpec, state: ConsulState, agent: ConsulSelf) -> bool:
    """Whether the Consul that answers reports this node's datacenter, name and address."""
    return (
        agent.datacenter == spec.datacenter
        and agent.node_name == state.hostname
        and agent.address == state.address
    )


def _running_version(state: ConsulState) -> str:
    return state.agent.version if state.agent else ""


# -- Validation


def _with_validation_result(spec: NodeSpec, state: ConsulState, host: Host) -> ConsulState:
    """Add the result of `consul validate` for a new configuration, which might be invalid.

    The command is run once `_validate_new_config` has written the candidate file.
    """
    config = consul_config.render_for_node(spec, state)
    if state.agent is None or state.config in (None, config):
        return state
    if host.files.read(paths.CONSUL_CANDIDATE) != config:
        return state
    directory = consul_config.config_directory(spec)
    files = [f"{directory}/candidate/consul.json"]
    if spec.is_secured:
        files.append(f"{directory}/{paths.CONSUL_KEYS.name}")
    try:
        if spec.consul.runtime == "container":
            host.system_engine.execute(CONTAINER, "consul", "validate", *files)
        else:
            host.systemd.execute(str(paths.CONSUL_BINARY), "validate", *files)
    except HostError as error:
        if error.__cause__:  # the command could not be run
            raise
        return dataclasses.replace(state, validation_error=error.cause)
    return dataclasses.replace(state, validation_error="")


def _validate_new_config(state: ConsulState, config: str) -> Plan | None:
    """Validate a new configuration with the running Consul's binary before it replaces the old one.

    Returns None if it is valid or needs no validation: the very first configuration is tested by
    starting Consul, and there is nothing to lose.
    """
    if state.agent is None or state.config is None:
        return None
    if state.validation_error == "":
        return None
    if state.validation_error is None:
        return change(WriteFile(paths.CONSUL_CANDIDATE, config, 0o600))
    return block(
        f"Consul refuses its new configuration and keeps the old one: {state.validation_error}",
        fix=f"edit {paths.SPEC}",
    )


# -- Upgrade limits


def _check_own_upgrade(spec: NodeSpec, state: ConsulState) -> Plan | None:
    """Return a wait or a block if this server cannot upgrade to the spec's version yet, or None."""
    if not spec.is_server or _is_requested_consul_installed(spec, state):
        return None
    running = ""
    if state.agent is not None:
        if _is_this_node(spec, state, state.agent):
            running = state.agent.version
    elif state.container is not None:
        running = consul_version.image_tag(_container_image(state.container))
    return check_upgrade_path(
        spec.consul,
        running=running,
        node=state.hostname,
        members=state.members,
    )


def _is_requested_consul_installed(spec: NodeSpec, state: ConsulState) -> bool:
    """Whether the spec's image or archive is installed, whatever version its name suggests."""
    if spec.consul.runtime == "container":
        return (
            state.container is not None and _container_image(state.container) == spec.consul.image
        )
    source = (state.binary_source or "").partition(" ")[0]
    return source == (spec.consul.image if spec.consul.runtime == "unit" else spec.consul.sha256)


def _container_image(container: ContainerState) -> str:
    """Return the image at the start of a container's definition; "" if we did not create it."""
    image = re.match(r"\('([^']+)'", container.definition)
    return image[1] if image else ""


def check_upgrade_path(
    consul: Consul, running: str, node: str, members: Iterable[Member]
) -> Plan | None:
    """Return a wait or a block if a server cannot upgrade to the spec's version yet, or None.

    `running` is the version of this node's Consul, or "" if that is not known.

    Each node installs the version in its own spec, one node after another, so both versions run
    side by side for a while. All limits concern servers, because workers only forward requests to
    them. The test campaign `updates` upgrades whole clusters.
    """
    target = consul_version.requested_version(consul)
    own = consul_version.parse(running)
    if target is None or own is None:
        return None
    if target <= own:
        return None
    new_version = consul_version.format_version(target)
    others = _other_server_versions(node, members)
    if target >= WRITES_NEW_RECORDS:
        if own < READS_NEW_RECORDS:
            return block(
                f"the upgrade from Consul {running} to {new_version} is too large: servers that "
                f"still run {running} would panic, so this node stays on {running}",
                fix=f"upgrade every node to {INTERMEDIATE_VERSION} first, then by at most "
                f"{MAX_VERSION_JUMP} versions at a time",
            )
        would_panic = sorted(name for name in others if others[name] < READS_NEW_RECORDS)
        if would_panic:
            return wait(
                f"{', '.join(would_panic)} to run Consul {INTERMEDIATE_VERSION}",
                private=f": older servers would panic in a cluster with {new_version}",
            )
    # Earlier releases allowed larger jumps. An upgrade that has begun is better finished.
    if any(version >= target for version in others.values()):
        return None
    if skips_too_many_versions(own, target):
        furthest = consul_version.format_version(furthest_upgrade(own))
        return block(
            f"the upgrade from Consul {running} to {new_version} is too large: HashiCorp supports "
            f"{MAX_VERSION_JUMP} versions at a time, so this node stays on {running}",
            fix=f"upgrade every node to {furthest} first",
        )
    behind = sorted(name for name in others if skips_too_many_versions(others[name], target))
    if behind:
        own_version = consul_version.format_version(own)
        return wait(
            f"{', '.join(behind)} to run Consul {own_version}",
            private=f": {new_version} is more than {MAX_VERSION_JUMP} versions ahead",
        )
    return None


def _other_server_versions(
    node: str, members: Iterable[Member]
) -> dict[str, consul_version.Version]:
    """Return the versions of the other servers that are alive, by name."""
    versions = {}
    for member in members:
        version = consul_version.parse(member.version)
        if member.server and member.alive and member.name != node and version is not None:
            versions[member.name] = version
    return versions


def furthest_upgrade(version: consul_version.Version) -> consul_version.Version:
    """Return the newest version to which HashiCorp supports an upgrade from this one."""
    for _ in range(MAX_VERSION_JUMP):
        version = (2, 0) if version == LAST_1_X_VERSION else (version[0], version[1] + 1)
    return version


def skips_too_many_versions(
    version: consul_version.Version, target: consul_version.Version
) -> bool:
    """Whether an upgrade skips more versions than HashiCorp supports.

    It is not known yet which will be the last 2.x, so an upgrade from 2.x to 3.x passes.
    """
    if version > LAST_1_X_VERSION and version[0] < target[0]:
        return False
    return target > furthest_upgrade(version)


# -- Hangs and outdated keys


def _restart_after_hang(spec: NodeSpec, state: ConsulState) -> Plan:
    """Restart a daemon of ours that hangs or has outdated keys, after a grace period."""
    minutes = f"{HANG_GRACE_S / 60:.0f} minutes"
    reason = f"no answer for {minutes}"
    waiting = wait(
        f"{state.hang} to answer", private=f": it hangs, and is restarted after {minutes}"
    )
    grace_s = HANG_GRACE_S
    if state.hang == OUTDATED_KEYS:
        reason = "it has loaded keys that are now outdated"
        awaited = f"Consul's restart after {OUTDATED_KEYS_GRACE_S:.0f} seconds"
        waiting = wait(awaited, private=f": {reason}")
        grace_s = OUTDATED_KEYS_GRACE_S
    is_ours = state.unit.is_active
    restart = consul_config.restart_consul(spec, reason)
    if state.hang == SYSTEM_ENGINE:
        restart = RestartUnit(paths.SYSTEM_ENGINE_UNIT, reason)
    elif spec.consul.runtime == "container":
        is_ours = is_running(state.container)
    if not is_ours:
        return wait(f"an answer from what listens on {port_numbers.CONSUL_HTTP}")
    return state.hang_grace.act_after(grace_s, fault=state.hang, waiting=waiting, remedy=restart)


# -- Long downtime


def _was_down_too_long(host: Host) -> bool:
    """Whether a Consul server would refuse to start because of SERVER_METADATA."""
    text = host.files.read(SERVER_METADATA)
    if text is None:
        return False
    try:
        last_seen = float(json_text.parse(text)["last_seen_unix"])
    except (ValueError, TypeError, KeyError):
        return True  # Consul cannot read that either
    return host.clock.now() - last_seen > MAX_DOWNTIME_S


def _remove_server_metadata(spec: NodeSpec, state: ConsulState) -> Plan:
    """Remove the file that keeps a server from starting after a long downtime.

    Consul reads it, waits a minute and then exits, so one that has already started is restarted.
    """
    changes: list[Change] = [RemoveFile(SERVER_METADATA)]
    if spec.consul.runtime != "container":
        if state.unit.active in ("active", "activating"):
            changes.append(RestartUnit(paths.CONSUL_UNIT, _LONG_DOWNTIME_REASON))
    elif state.container is not None and state.container.status in ("running", "restarting"):
        changes.append(RestartContainer(CONTAINER, _LONG_DOWNTIME_REASON))
    return change(*changes)


STEP = Step("consul", requires=("kernel", "secrets"), observe=observe, diff=diff)
