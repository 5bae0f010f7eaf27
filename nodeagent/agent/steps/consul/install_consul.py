"""Installs Consul's binary or image: from an archive, from another server, or from a registry."""

from __future__ import annotations

from pathlib import Path

from nodeagent.agent.converge.changes import (
    Change,
    Fetch,
    UnpackProgram,
    UseArchiveOrPull,
    WriteFile,
)
from nodeagent.agent.converge.consul_binary_changes import (
    ExtractConsulBinary,
    PullArchive,
    RecordConsulBinary,
    archive_record,
    recorded_archive,
)
from nodeagent.agent.converge.plan import Plan, block, change, wait
from nodeagent.agent.steps.consul.consul_config import (
    archive_path,
)
from nodeagent.agent.steps.consul.consul_state import (
    ConsulState,
)
from nodeagent.agent.steps.node import ensure_unit, fetch_or_pull_image
from nodeagent.core import paths
from nodeagent.machine.protocols import Host
from nodeagent.spec.keys import server_names
from nodeagent.spec.spec import NodeSpec


def find_image_archive(spec: NodeSpec, host: Host) -> Path | None:
    """Return the archive of the spec's image, whether the spec names it or this node pulled it."""
    named = archive_path(spec)
    if host.files.exists(named):
        return named
    image, digest = recorded_archive(host)
    pulled = paths.IMAGES / digest
    return pulled if image == spec.consul.image and host.files.exists(pulled) else None


def mark_for_restart(state: ConsulState) -> list[Change]:
    """Return the write that marks the unit's present invocation for a restart, if it is active.

    It has to come before the change that needs the restart. Unlike a `PendingReload`, the marker
    names the invocation, so a kill after the restart does not cause a second one.
    """
    if not state.unit.is_active:
        return []
    return [WriteFile(paths.CONSUL_RESTART_PENDING, state.unit.invocation, 0o600)]


def install_image_or_binary(spec: NodeSpec, state: ConsulState) -> Plan | None:
    """Return the next plan towards an installed Consul image or binary; None if it is installed.

    All of this can be done on a machine that is to become a machine image.
    """
    if spec.consul.runtime == "container":
        return _install_image(spec, state)
    if spec.consul.runtime == "unit":
        return _install_binary_from_image(spec, state)
    archive = archive_path(spec)
    source = spec.consul.archive
    digest = spec.consul.sha256
    if not source or not digest:
        return block(
            "runtime binary has no program to run",
            fix=f"give consul.archive and consul.sha256 in {paths.SPEC}",
        )
    if state.binary_source == digest:
        return None
    if not state.has_spec_archive:
        return change(Fetch(source, archive, digest))
    return change(
        *mark_for_restart(state),
        UnpackProgram(archive, paths.CONSUL_BINARY),
        RecordConsulBinary(digest),
    )


def _install_binary_from_image(spec: NodeSpec, state: ConsulState) -> Plan | None:
    """Return the next plan towards the image's binary, for systemd to run; None if it is there."""
    present_image = (state.binary_source or "").partition(" ")[0]
    if present_image == spec.consul.image:
        if state.image_archive is None or state.is_archive_recorded:
            return None
        return change(archive_record(spec.consul.image, state.image_archive.name))
    if state.image_archive is not None:
        extract: Change = ExtractConsulBinary(state.image_archive, spec.consul.image)
        if not spec.consul.archive:
            extract = UseArchiveOrPull(extract, state.image_archive, PullArchive(spec.consul.image))
        return change(*mark_for_restart(state), extract)
    servers = _other_servers(spec, state)
    return change(
        fetch_or_pull_image.fetch_archive_or_pull(
            spec.consul, servers, PullArchive(spec.consul.image)
        )
    )


def _other_servers(spec: NodeSpec, state: ConsulState) -> tuple[str, ...]:
    """Return the other servers in `join`, which may have the image's archive."""
    return tuple(server for server in server_names(spec.join) if server != state.address)


def _install_image(spec: NodeSpec, state: ConsulState) -> Plan | None:
    """Return the next plan towards a System Engine that has Consul's image; None if it has."""
    start = ensure_unit.ensure_running(
        paths.SYSTEM_ENGINE_UNIT, state.unit, state.journal, at_boot=state.stays_in_system_engine
    )
    if start:
        return start
    if not state.system_engine_answers:
        return wait("the System Engine to answer on its socket")
    if state.has_image:
        return None
    get_image = fetch_or_pull_image.load_or_fetch_image(
        spec.consul,
        has_archive=state.has_spec_archive,
        servers=_other_servers(spec, state),
    )
    return change(get_image)
