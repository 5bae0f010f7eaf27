"""Consul runs here with the rendered configuration, in its container or under systemd.

What runs it is settled before (consul_runtime.py): the System Engine for the runtime `container`,
systemd for `binary`, and for `unit` with the program out of an image.

`observe` reads files and asks Consul, the System Engine and systemd. `diff` decides in this order:
what hangs, a full disk, Consul's own note that it was off for too long; then the program or image,
the configuration, the start; and at last what a running Consul takes over by a reload.

- A Consul that runs is restarted only for another program or configuration, or because it hangs: on
  a server that may cost the cluster its leader. consul_config.py says what is worth it.
- A new configuration is shown to the running Consul's program before it replaces the old one.
- Another Consul on this machine is left as it is: the step blocks.
"""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import (
    Change,
    DaemonReload,
    DisableUnit,
    Fetch,
    RemoveFile,
    RestartContainer,
    RestartUnit,
    RunContainer,
    StartContainer,
    UnpackProgram,
    UseArchiveOrPull,
    WriteFile,
)
from nodeagent.converge.cluster_changes import ReloadConsul
from nodeagent.converge.consul_changes import (
    LeaveSystemEngine,
    PullArchive,
    TakeProgram,
    archive_record,
    recorded_archive,
)
from nodeagent.converge.grace_period import outlast
from nodeagent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.errors import Denied, HostError, NoAnswer
from nodeagent.machine import consul_log, json_text
from nodeagent.machine.model import ConsulSelf, ContainerState
from nodeagent.machine.protocols import Host
from nodeagent.machine.versions import numbers
from nodeagent.spec.address import address_of
from nodeagent.spec.spec import NodeSpec, server_names
from nodeagent.steps.consul import consul_config, consul_runtime, consul_versions, metadata_access
from nodeagent.steps.consul.consul_config import CONTAINER, SYSTEM_DOCKER, archive_path
from nodeagent.steps.consul.consul_state import LEAST_FREE_BYTES, ConsulState, private_text
from nodeagent.steps.node import dns, service_prerequisites

CRASH_LOOP = 3  # starts that the System Engine had to repeat; one may be an accident
SYSTEM_ENGINE = "the System Engine"
# So long may one of ours give no answer before it is started anew: a call that waits for nobody
# else has then failed ten times in a row, each after 10 s (docs/decisions/0018).
HUNG_S = 180.0
# A Consul that has read another recovery token than the one in its files lets nobody have it read
# them again. It was started with a node-token.json that has been replaced since.
OTHER_KEYS = "Consul's keys"
OTHER_KEYS_S = 20.0
# By this file, since 1.15 a server does not start that was off for a week, be it the only one or
# all were off (https://github.com/hashicorp/consul/issues/20110); nor where a power cut has left it
# empty. Who was replaced meanwhile has no vote any more anyway.
LAST_SEEN = paths.CONSUL_DATA / "server_metadata.json"
MAX_OFF_S = 6 * 86400  # a day less than the limit, server_rejoin_age_max

_WAS_OFF = "it was off for too long, and would wait before it exits"
# Made before the change that Consul is to read, so that a kill after it leaves the reload due.
_NOTE_RELOAD = WriteFile(paths.CONSUL_RELOAD_PENDING, "", 0o600)


# -- what is there


def observe(spec: NodeSpec, host: Host) -> ConsulState:
    """Read Consul's files, and ask it and what runs it; another Consul may be there instead.

    Raises HostError where the new configuration could not be shown to the running Consul.
    """
    state = _from_machine(spec, host)
    state = _with_runtime(spec, state, host)
    is_server = spec.is_server and state.agent is not None
    if is_server and consul_versions.is_upgrade(spec.consul, _version_of(state)):
        state = dataclasses.replace(state, members=host.consul.members())
    return _with_verdict(spec, state, host)


def _from_machine(spec: NodeSpec, host: Host) -> ConsulState:
    """Read what there is whichever way Consul runs; `_with_runtime` adds the rest."""
    in_container = spec.consul.runtime == "container"
    unit_name = paths.SYSTEM_ENGINE_UNIT if in_container else paths.CONSUL_UNIT
    unit, journal = service_prerequisites.look(unit_name, host)
    agent: ConsulSelf | None = None
    hung = ""
    try:
        agent = host.consul.self()  # which asks no other node, and needs no leader
    except NoAnswer:
        hung = "Consul"
    except Denied:
        hung = OTHER_KEYS
    config = host.files.read(paths.CONSUL_CONFIG)
    if agent is None:  # perhaps because it may not read the file
        config = private_text(host.files, paths.CONSUL_CONFIG)
    swarm_mode = host.files.read(paths.SWARM_MODE)
    answers_names = dns.is_consuls(host)
    return ConsulState(
        address=address_of(spec, host),
        hostname=host.network.hostname(),
        agent=agent,
        config=config,
        unit=unit,
        archive_is_here=host.files.exists(archive_path(spec)),
        journal=journal,
        reload_pending=host.files.exists(paths.CONSUL_RELOAD_PENDING),
        answers_names=answers_names,
        forwarders=dns.forwarders(host) if answers_names else (),
        recursors=host.files.read(paths.CONSUL_RECURSORS),
        is_formed=swarm_mode is not None,
        is_classic=(swarm_mode or "").strip() == "classic",
        free_bytes=host.files.free_bytes(paths.STATE),
        hung=hung,
        hung_since=host.files.read(paths.CONSUL_HUNG),
        now_s=host.clock.monotonic(),
        is_long_off=agent is None and _is_long_off(host),
    )


def _is_long_off(host: Host) -> bool:
    """Whether a server's Consul would refuse to start for its own note of when it last ran."""
    note = host.files.read(LAST_SEEN)
    if note is None:
        return False
    try:
        last_seen = float(json_text.parse(note)["last_seen_unix"])
    except (ValueError, TypeError, KeyError):
        return True  # Consul cannot read that either
    return host.clock.now() - last_seen > MAX_OFF_S


def _with_runtime(spec: NodeSpec, state: ConsulState, host: Host) -> ConsulState:
    """Add the installed program, or what the System Engine has of Consul."""
    if spec.consul.runtime != "binary":
        is_recorded = recorded_archive(host)[0] == spec.consul.image
        archive = _archive(spec, host)
        state = dataclasses.replace(state, archive=archive, is_archive_recorded=is_recorded)
    if spec.consul.runtime != "container":
        return dataclasses.replace(
            state,
            program_of=host.files.read(paths.CONSUL_BINARY_OF),
            restart_pending=host.files.read(paths.CONSUL_RESTART_PENDING),
            drop_in=host.files.read(paths.SYSTEM_ENGINE_DROP_IN),
            metadata=metadata_access.observe(host),
        )
    in_engine = host.files.read(paths.CONSUL_IN_ENGINE)
    state = dataclasses.replace(
        state,
        stays=consul_runtime.stays(spec, host),
        is_leaving=bool(in_engine),
        is_in_the_way=in_engine is not None and host.systemd.unit(paths.CONSUL_UNIT).is_active,
    )
    if not state.unit.is_active:
        return state
    try:
        if host.system_engine.info() is None:
            return state
        return dataclasses.replace(
            state,
            engine_answers=True,
            has_image=host.system_engine.has_image(spec.consul.image),
            container=host.system_engine.container(CONTAINER),
        )
    except NoAnswer:
        return dataclasses.replace(state, hung=SYSTEM_ENGINE)


def _archive(spec: NodeSpec, host: Host) -> Path | None:
    """Return the file with the spec's image, which the spec names or this node has pulled."""
    named = archive_path(spec)
    if host.files.exists(named):
        return named
    image, digest = recorded_archive(host)
    pulled = paths.IMAGES / digest
    return pulled if image == spec.consul.image and host.files.exists(pulled) else None


def _with_verdict(spec: NodeSpec, state: ConsulState, host: Host) -> ConsulState:
    """Add what a running Consul says of a new configuration, which might end it.

    It is asked once the candidate has been written; see _ask_first.
    """
    config = consul_config.render_for(spec, state)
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
        if error.__cause__:  # it could not be asked
            raise
        return dataclasses.replace(state, verdict=error.cause)
    return dataclasses.replace(state, verdict="")


# -- what is to be done


def diff(spec: NodeSpec, state: ConsulState) -> Plan:
    """Have Consul run, alone on this machine, with the configuration of the spec."""
    if state.hung:
        return _outlast_hang(spec, state)
    if state.hung_since is not None:
        return change(RemoveFile(paths.CONSUL_HUNG))
    if state.free_bytes < LEAST_FREE_BYTES:
        return block(
            f"the disk is full: {paths.STATE} has {state.free_bytes >> 20} MiB left",
            fix="df -h; then docker image prune, or journalctl --vacuum-size=100M",
        )
    if state.is_long_off:
        return _forget_absence(spec, state)
    config = consul_config.render_for(spec, state)
    if spec.consul.runtime == "container":
        return _run_container(spec, state, config)
    return _run_program(spec, state, config)


def _outlast_hang(spec: NodeSpec, state: ConsulState) -> Plan:
    """Start anew what hangs or has other keys, if it is ours and this has lasted."""
    minutes = f"{HUNG_S / 60:.0f} minutes"
    reason = f"no answer for {minutes}"
    words = f"{state.hung} to answer: it hangs, and is restarted after {minutes} of that"
    lasts_s = HUNG_S
    if state.hung == OTHER_KEYS:
        reason = "it has read other keys than this node has now"
        words = f"Consul's restart after {OTHER_KEYS_S:.0f} seconds: {reason}"
        lasts_s = OTHER_KEYS_S
    is_ours = state.unit.is_active
    cure: Change
    if state.hung == SYSTEM_ENGINE:
        cure = RestartUnit(paths.SYSTEM_ENGINE_UNIT, reason)
    elif spec.consul.runtime != "container":
        cure = RestartUnit(paths.CONSUL_UNIT, reason)
    else:
        is_ours = _is_running(state.container)
        cure = RestartContainer(CONTAINER, reason)
    if not is_ours:
        return wait(f"an answer from what listens on {paths.CONSUL_HTTP}")
    return outlast(
        paths.CONSUL_HUNG,
        noted=state.hung_since,
        now_s=state.now_s,
        trouble=state.hung,
        lasts_s=lasts_s,
        words=words,
        cure=cure,
    )


def _forget_absence(spec: NodeSpec, state: ConsulState) -> Plan:
    """Remove the note for which Consul does not start.

    It reads that before it waits a minute and ends, so one that has begun begins again.
    """
    changes: list[Change] = [RemoveFile(LAST_SEEN)]
    if spec.consul.runtime != "container":
        if state.unit.active in ("active", "activating"):
            changes.append(RestartUnit(paths.CONSUL_UNIT, _WAS_OFF))
    elif state.container is not None and state.container.status in ("running", "restarting"):
        changes.append(RestartContainer(CONTAINER, _WAS_OFF))
    return change(*changes)


def _run_container(spec: NodeSpec, state: ConsulState, config: str) -> Plan:
    """Have the container run, made for this configuration."""
    if state.is_in_the_way:  # started by a round that had begun before the System Engine
        return change(DisableUnit(paths.CONSUL_UNIT))
    # While the System Engine is down (a restart, a crash), our own Consul outlives it.
    may_be_ours = state.config is not None and not state.engine_answers
    if state.agent and not _is_running(state.container) and not may_be_ours:
        return _another_consul(spec, state, state.agent)
    first = _too_large_a_step(spec, state) or program(spec, state)
    if first:
        return first
    new_container = _make_container(spec, state, config)
    if new_container:
        return new_container
    assert state.container is not None
    start = _start_container(spec, state, state.container, config)
    plan = start or _answers(spec, state)
    if plan.is_done and not (state.stays or state.is_leaving):
        return change(LeaveSystemEngine(spec.consul.image, state.archive))
    return plan


def _make_container(spec: NodeSpec, state: ConsulState, config: str) -> Plan | None:
    """Write the configuration and make the container anew, where one of them differs."""
    container = consul_config.container(spec, config, answers_names=state.answers_names)
    # One that an older release has made has no /tmp, and is not restarted for that.
    without_tmp = consul_config.container(
        spec, config, answers_names=state.answers_names, has_tmp=False
    )
    present = state.container.definition if state.container else None
    is_current = present in (container.definition, without_tmp.definition)
    changes: list[Change] = []
    if state.config != config:
        not_yet = _ask_first(state, config)
        if not_yet:
            return not_yet
        if state.agent is None and is_current:  # it may end for that file again and again
            changes.append(_NOTE_RELOAD)
        changes.append(WriteFile(paths.CONSUL_CONFIG, config, 0o600))
    if not is_current:
        changes.append(RunContainer(container))
    return change(*changes) if changes else None


def _start_container(
    spec: NodeSpec, state: ConsulState, container: ContainerState, config: str
) -> Plan | None:
    """Return what has to come before the container runs; None when it does."""
    if state.agent is None and container.restarts >= CRASH_LOOP:
        return _crash_loop(state, container)
    if container.status == "restarting":
        return wait("Consul to restart")
    if container.status in ("created", "exited"):
        return change(StartContainer(CONTAINER))
    if not _is_running(container):  # paused, dead or lost: no start helps
        definition = consul_config.container(spec, config, answers_names=state.answers_names)
        return change(RunContainer(definition))
    return None


def _crash_loop(state: ConsulState, container: ContainerState) -> Plan:
    """Start it once more where its files have changed; else show why it ends."""
    if state.reload_pending:  # what it ended for may be mended, and its next start is far off
        return change(
            RestartContainer(CONTAINER, "its keys or certificates were replaced"),
            RemoveFile(paths.CONSUL_RELOAD_PENDING),
        )
    return block(
        f"Consul does not start: {consul_log.reason_of_end(container.last_lines)}",
        fix=f"{SYSTEM_DOCKER} logs {CONTAINER}",
    )


def _run_program(spec: NodeSpec, state: ConsulState, config: str) -> Plan:
    """Have Consul run under systemd, with this configuration."""
    if state.agent and not state.unit.is_active:
        return _another_consul(spec, state, state.agent)
    first = _too_large_a_step(spec, state) or program(spec, state)
    if first:
        return first
    if state.config != config:
        not_yet = _ask_first(state, config)
        if not_yet:
            return not_yet
        write = WriteFile(paths.CONSUL_CONFIG, config, 0o600)
        return change(*_note_restart(state), write)
    metadata = metadata_access.settle(spec, state.metadata)
    if metadata:
        return metadata
    if state.unit.is_active and state.restart_pending == state.unit.invocation:
        return change(RestartUnit(paths.CONSUL_UNIT, "its program or configuration changed"))
    unit = state.unit
    if unit.active == "failed":  # by a stop: its exit code is 1 then, and else it is restarted
        unit = dataclasses.replace(unit, active="inactive")
    start = service_prerequisites.runs(paths.CONSUL_UNIT, unit, state.journal)
    return start or _way_back(spec, state) or _answers(spec, state)


def _way_back(spec: NodeSpec, state: ConsulState) -> Plan | None:
    """Have Consul make way for the System Engine, where an older release starts that again.

    systemd reads all its units for that, which takes half a second: Consul starts meanwhile.
    """
    drop_in = None if spec.consul.runtime == "binary" else consul_runtime.DROP_IN
    if state.drop_in == drop_in:
        return None
    write: Change = RemoveFile(paths.SYSTEM_ENGINE_DROP_IN)
    if drop_in is not None:
        write = WriteFile(paths.SYSTEM_ENGINE_DROP_IN, drop_in, 0o644)
    return change(write, DaemonReload())


def _ask_first(state: ConsulState, config: str) -> Plan | None:
    """Have a running Consul's program look at a new configuration before it replaces the old one.

    None where it has found it valid, or need not be asked: for the very first one the start is the
    test, and there is nothing to lose.
    """
    if state.agent is None or state.config is None:
        return None
    if state.verdict == "":
        return None
    if state.verdict is None:
        return change(WriteFile(paths.CONSUL_CANDIDATE, config, 0o600))
    return block(
        f"Consul refuses its new configuration and keeps the old one: {state.verdict}",
        fix=f"edit {paths.SPEC}",
    )


def _note_restart(state: ConsulState) -> list[Change]:
    """Remember, before a change, which run of the unit is the one that does not have it yet."""
    if not state.unit.is_active:
        return []
    return [WriteFile(paths.CONSUL_RESTART_PENDING, state.unit.invocation, 0o600)]


# -- the program


def program(spec: NodeSpec, state: ConsulState) -> Plan | None:
    """Return what is to come before there is a Consul to start, as an image or a program.

    None when it is there. All of it can be done in a machine that becomes an image.
    """
    if spec.consul.runtime == "container":
        return _image(spec, state)
    if spec.consul.runtime == "unit":
        return _program_of_image(spec, state)
    archive = archive_path(spec)
    source = spec.consul.archive
    digest = spec.consul.sha256
    if not source or not digest:
        return block(
            "runtime binary has no program to run",
            fix=f"give consul.archive and consul.sha256 in {paths.SPEC}",
        )
    if state.program_of == digest:
        return None
    if not state.archive_is_here:
        return change(Fetch(source, archive, digest))
    return change(
        *_note_restart(state),
        UnpackProgram(archive, paths.CONSUL_BINARY),
        WriteFile(paths.CONSUL_BINARY_OF, digest, 0o600),
    )


def _program_of_image(spec: NodeSpec, state: ConsulState) -> Plan | None:
    """Return what is to come before systemd can run the image's program; None when it can."""
    present_image = (state.program_of or "").partition(" ")[0]
    if present_image == spec.consul.image:
        if state.archive is None or state.is_archive_recorded:
            return None
        return change(archive_record(spec.consul.image, state.archive.name))
    if state.archive is not None:
        take: Change = TakeProgram(state.archive, spec.consul.image)
        if not spec.consul.archive:
            take = UseArchiveOrPull(take, state.archive, PullArchive(spec.consul.image))
        return change(*_note_restart(state), take)
    servers = _other_servers(spec, state)
    return change(
        service_prerequisites.bring_archive(spec.consul, servers, PullArchive(spec.consul.image))
    )


def _other_servers(spec: NodeSpec, state: ConsulState) -> tuple[str, ...]:
    """Return those that may have the image."""
    return tuple(server for server in server_names(spec.join) if server != state.address)


def _image(spec: NodeSpec, state: ConsulState) -> Plan | None:
    """Return what is to come before the System Engine has Consul's image; None when it has."""
    start = service_prerequisites.runs(
        paths.SYSTEM_ENGINE_UNIT, state.unit, state.journal, at_boot=state.stays
    )
    if start:
        return start
    if not state.engine_answers:
        return wait("the System Engine to answer on its socket")
    if state.has_image:
        return None
    bring_image = service_prerequisites.bring_image(
        spec.consul,
        is_here=state.archive_is_here,
        servers=_other_servers(spec, state),
    )
    return change(bring_image)


def _too_large_a_step(spec: NodeSpec, state: ConsulState) -> Plan | None:
    """Return what keeps this server from the version that the spec asks for, if anything does."""
    if not spec.is_server or _has_program_of(spec, state):
        return None
    running = ""
    if state.agent is not None:
        if _is_this_node(spec, state, state.agent):
            running = state.agent.version
    elif state.container is not None:
        running = consul_versions.tag(_image_of(state.container))
    return consul_versions.too_large_a_step(
        spec.consul,
        running=running,
        node=state.hostname,
        members=state.members,
    )


def _has_program_of(spec: NodeSpec, state: ConsulState) -> bool:
    """Whether this node has the spec's Consul already, whatever version its name suggests."""
    if spec.consul.runtime == "container":
        return state.container is not None and _image_of(state.container) == spec.consul.image
    source = (state.program_of or "").partition(" ")[0]
    return source == (spec.consul.image if spec.consul.runtime == "unit" else spec.consul.sha256)


def _image_of(container: ContainerState) -> str:
    """Return the image that it was made from, with which its definition begins.

    "" for a container that somebody else has made.
    """
    image = re.match(r"\('([^']+)'", container.definition)
    return image[1] if image else ""


# -- the running Consul


def _answers(spec: NodeSpec, state: ConsulState) -> Plan:
    """Wait until Consul answers, and bring it what it takes over by a reload."""
    agent = state.agent
    if agent is None:
        return wait(f"Consul to answer on {paths.CONSUL_HTTP}")
    if not _is_this_node(spec, state, agent):
        return _another_consul(spec, state, agent)
    recursors = consul_config.recursors(state, agent.version)
    if state.recursors != recursors:
        write: Change = RemoveFile(paths.CONSUL_RECURSORS)
        if recursors is not None:
            write = WriteFile(paths.CONSUL_RECURSORS, recursors, 0o600)
        return change(_NOTE_RELOAD, write)
    if state.reload_pending:
        return change(ReloadConsul(), RemoveFile(paths.CONSUL_RELOAD_PENDING))
    return done(f"Consul {agent.version} at {agent.address}{_weakness(spec, agent.version)}")


def _weakness(spec: NodeSpec, version: str) -> str:
    """Name CVE-2021-37219, where this version has it: no setting mends it (Consul's changelog)."""
    major, minor, patch = numbers(f"{version}.0.0")[:3]
    first_safe_patches = {8: 15, 9: 9, 10: 2}  # of 1.8, 1.9 and 1.10
    first_safe_patch = first_safe_patches.get(minor, 99)
    is_newer = (major, minor) > (1, 10)
    if not spec.is_secured or is_newer or patch >= first_safe_patch:
        return ""
    return "; too old: a worker's root can write to the servers' log (CVE-2021-37219)"


def _another_consul(spec: NodeSpec, state: ConsulState, agent: ConsulSelf) -> Plan:
    """Block for a Consul that is not run as the spec says, or that is not ours at all."""
    place = f"node {agent.node_name}, datacenter {agent.datacenter}, at {agent.address}"
    if state.config is not None and _is_this_node(spec, state, agent):
        stop = f"systemctl disable --now {paths.CONSUL_UNIT}"
        if spec.consul.runtime != "container":
            stop = f"{SYSTEM_DOCKER} rm -f {CONTAINER}"
        return block(f"Consul still runs under the other consul.runtime: {place}", fix=stop)
    return block(
        f"another Consul runs here already: {place}",
        fix="stop and disable it (systemctl disable --now consul), or leave this node to it",
        code="other-consul-running",
    )


def _is_this_node(spec: NodeSpec, state: ConsulState, agent: ConsulSelf) -> bool:
    """Whether the Consul that answers is the one that this node is to have, by what it says."""
    return (
        agent.datacenter == spec.datacenter
        and agent.node_name == state.hostname
        and agent.address == state.address
    )


def _version_of(state: ConsulState) -> str:
    return state.agent.version if state.agent else ""


def _is_running(container: ContainerState | None) -> bool:
    return container is not None and container.status == "running"


STEP = Step("consul", requires=("kernel", "secrets"), observe=observe, diff=diff)
