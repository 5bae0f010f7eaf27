"""Installs Consul's binary or image on this node, and chooses what runs it.

`resolve_runtime` chooses between systemd and the System Engine. `install_image_or_binary` then
plans the download, from an archive, another server or a registry. `ExtractConsulBinary` takes the
binary out of an image, so that systemd can run it.
"""

from __future__ import annotations

import logging
import re
from pathlib import Path

from nodeagent.agent.converge import units
from nodeagent.agent.converge.changes import (
    Change,
    Fetch,
    FetchFromServers,
    LoadImage,
    PullImage,
    UnpackProgram,
    UseArchiveOrPull,
    WriteFile,
    watchdog_feeder,
)
from nodeagent.agent.converge.plan import Plan, block, change, wait
from nodeagent.agent.steps import swarm_mode
from nodeagent.agent.steps.consul_config import ConsulState, archive_path
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.spec.keys import Consul, Swarm, server_names
from nodeagent.spec.spec import NodeSpec, Spec

log = logging.getLogger(__name__)

# The drop-in for the System Engine's unit: see `resolve_runtime`. It also loads the image's
# archive, which is named by its digest, so that the move needs no registry.
DROP_IN = f"""\
# Written by nodeagent, which runs Consul under systemd here. Whoever starts the System
# Engine, as older releases do, has Consul run in it until the next boot.
[Service]
ExecStartPre=-sh -c 'systemctl disable --now {paths.CONSUL_UNIT}; touch {paths.CONSUL_IN_ENGINE}'
ExecStartPost=-find {paths.IMAGES} -type f ! -name *.* -exec \\
    docker --host=unix://{paths.SYSTEM_ENGINE_SOCKET} load --input {{}} \\;
"""

# Written to paths.CONSUL_BINARY_SOURCE in place of the image's id, if the binary runs only inside
# its image.
NEEDS_ITS_IMAGE = "needs-its-image"
# Where a new binary is tested, under the same file name, before it replaces the present one.
_CANDIDATE_BINARY = paths.CONSUL_BINARY.parent / "new" / paths.CONSUL_BINARY.name
# Records which archive and image that binary is from, and the image's id, until it has been tested.
_CANDIDATE_SOURCE = paths.RUN / "consul-candidate"


@frozen_dataclass
class _ArchiveRecord:
    """The contents of paths.CONSUL_ARCHIVE: an image of Consul, and the digest of its archive."""

    image: str
    sha256: str


@frozen_dataclass
class PullArchive:
    """Pull an image from its registry into an archive, and record that archive."""

    image: str

    def __str__(self) -> str:
        return f"pull image {self.image}"

    def apply(self, host: Host) -> None:
        file = paths.IMAGES / "consul.tar"
        host.images.pull(self.image, file, watchdog_feeder(host))
        store_archive(host, self.image, file)


@frozen_dataclass
class ExtractConsulBinary:
    """Extract Consul's binary from an image and install it, if it runs outside the image."""

    archive: Path  # named after its digest
    image: str

    def __str__(self) -> str:
        return "take Consul's program out of its image"

    def apply(self, host: Host) -> None:
        feed_watchdog = watchdog_feeder(host)
        image_id = self._unpack_candidate(host)
        feed_watchdog()  # on a slow machine, unpacking takes half a minute
        try:
            version = _ask_version(host, _CANDIDATE_BINARY)
        except HostError as error:
            cause = error.__cause__
            if cause is not None and not isinstance(cause, OSError):  # it timed out
                raise
            log.warning("Consul runs in the System Engine: %s", error)
            image_id, version = NEEDS_ITS_IMAGE, ""
        else:
            host.systemd.execute("mv", "-f", str(_CANDIDATE_BINARY), str(paths.CONSUL_BINARY))
        _record_archive(host, self.image, self.archive.name)
        _record_binary(host, f"{self.image} {image_id}", version)
        host.files.remove(_CANDIDATE_SOURCE)

    def _unpack_candidate(self, host: Host) -> str:
        """Return the image's id. A binary whose test has timed out is not unpacked again."""
        source = f"{self.archive.name} {self.image}"
        last_source, _, image_id = (host.files.read(_CANDIDATE_SOURCE) or "").rpartition(" ")
        if last_source == source and host.files.exists(_CANDIDATE_BINARY):
            return image_id
        host.files.remove(_CANDIDATE_SOURCE)
        image_id = host.images.unpack_program(self.archive, self.image, _CANDIDATE_BINARY)
        host.files.write(_CANDIDATE_SOURCE, f"{source} {image_id}", 0o600)
        return image_id


@frozen_dataclass
class RecordConsulBinary:
    """Record the version of a binary that was installed from the archive with this digest."""

    sha256: str

    def __str__(self) -> str:
        return "record the version of Consul's program"

    def apply(self, host: Host) -> None:
        _record_binary(host, self.sha256, _ask_version(host, paths.CONSUL_BINARY))


@frozen_dataclass
class LeaveSystemEngine:
    """Make systemd run Consul from the next boot on; until then it stays in the System Engine.

    If that fails, it is retried after that boot: the node works equally well either way.
    """

    image: str
    archive: Path | None  # the image's file, if there is one

    def __str__(self) -> str:
        return "have systemd run Consul from the next boot on, without the System Engine"

    def apply(self, host: Host) -> None:
        host.files.write(paths.CONSUL_IN_ENGINE, "until the next boot\n", 0o600)
        try:
            archive = self.archive
            if archive is None:
                file = paths.IMAGES / "consul.tar"
                host.system_engine.save_image(self.image, file)
                archive = paths.IMAGES / store_archive(host, self.image, file)
            ExtractConsulBinary(archive, self.image).apply(host)
            if not _needs_its_image(host, self.image):
                host.systemd.disable_without_stop(paths.SYSTEM_ENGINE_UNIT)
        except HostError as error:
            log.warning("Consul stays in the System Engine: %s", error)


# -- Installation


def find_image_archive(spec: NodeSpec, host: Host) -> Path | None:
    """Return the archive of the spec's image: the one in the spec, or one that was pulled."""
    named = archive_path(spec)
    if host.files.exists(named):
        return named
    image, digest = recorded_archive(host)
    pulled = paths.IMAGES / digest
    return pulled if image == spec.consul.image and host.files.exists(pulled) else None


def mark_for_restart(state: ConsulState) -> list[Change]:
    """Return the write that marks the unit's present invocation for a restart, if it is active.

    It has to come before the change that needs the restart. Unlike a `PendingReload`, the marker
    identifies the invocation, so a kill after the restart does not cause a second one.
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
            "consul.runtime is binary, but no binary is specified",
            fix=f"set consul.archive and consul.sha256 in {paths.SPEC}",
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
        return change(_archive_record(spec.consul.image, state.image_archive.name))
    if state.image_archive is not None:
        extract: Change = ExtractConsulBinary(state.image_archive, spec.consul.image)
        if not spec.consul.archive:
            extract = UseArchiveOrPull(extract, state.image_archive, PullArchive(spec.consul.image))
        return change(*mark_for_restart(state), extract)
    servers = _other_servers(spec, state)
    return change(_fetch_archive_or_pull(spec.consul, servers, PullArchive(spec.consul.image)))


def _other_servers(spec: NodeSpec, state: ConsulState) -> tuple[str, ...]:
    """Return the other servers in `join`, which may have the image's archive."""
    return tuple(server for server in server_names(spec.join) if server != state.address)


def _install_image(spec: NodeSpec, state: ConsulState) -> Plan | None:
    """Return the next plan towards a System Engine that has Consul's image; None if it has."""
    start = units.ensure_running(
        paths.SYSTEM_ENGINE_UNIT, state.unit, state.journal, at_boot=state.stays_in_system_engine
    )
    if start:
        return start
    if not state.system_engine_answers:
        return wait("the System Engine to answer on its socket")
    if state.has_image:
        return None
    get_image = load_or_fetch_image(
        spec.consul,
        has_archive=state.has_spec_archive,
        servers=_other_servers(spec, state),
    )
    return change(get_image)


# -- Choosing the runtime


def resolve_runtime(spec: Spec, host: Host) -> Spec:
    """Return the spec with the runtime `unit` if systemd is to run the image's binary.

    This matters only if the spec has `consul.runtime: container`. A classic Swarm has containers of
    its own, and therefore an Engine for them, the System Engine, which also runs Consul. On other
    nodes systemd runs the binary from the image, which saves a second Docker daemon.

    A Consul that already runs in the System Engine is not restarted for this, because a server may
    be the cluster's leader: it moves to systemd at the machine's next boot. It moves the other way
    if a new image's binary runs only inside that image: `DROP_IN` then stops Consul's own unit.
    """
    if spec.consul.runtime != "container" or _is_in_system_engine(spec, host):
        return spec
    return spec.with_consul_under_systemd()


def _is_in_system_engine(spec: Spec, host: Host) -> bool:
    """Whether the System Engine is to run Consul, at least until the next boot."""
    starts_at_boot = host.files.exists(paths.SYSTEM_ENGINE_AT_BOOT)
    return (
        starts_at_boot
        or host.files.exists(paths.CONSUL_IN_ENGINE)
        or stays_in_system_engine(spec, host)
    )


def stays_in_system_engine(spec: Spec, host: Host) -> bool:
    """Whether Consul belongs in the System Engine, and not only until the next boot."""
    # Checked first, because it is cheap.
    can_be_classic = not swarm_mode.why_not_classic(host)
    is_classic = can_be_classic and swarm_mode.decide(spec, host).is_classic
    return is_classic or _needs_its_image(host, spec.consul.image)


def drop_in_change(spec: Spec, host: Host) -> WriteFile | None:
    """Return the change that writes DROP_IN, if an agent with this spec would make it.

    `install` and `bake` write the drop-in early, which saves the agent a daemon-reload.
    """
    is_there = host.files.read(paths.SYSTEM_ENGINE_DROP_IN) == DROP_IN
    if is_there or resolve_runtime(spec, host).consul.runtime != "unit":
        return None
    return WriteFile(paths.SYSTEM_ENGINE_DROP_IN, DROP_IN, 0o644)


# -- Archives and versions


def store_archive(host: Host, image: str, file: Path) -> str:
    """Move an image archive to where the artifact server finds it; return its SHA-256."""
    digest = host.web.digest(str(file))
    host.files.remove(paths.IMAGES / digest)
    host.files.move(file, paths.IMAGES / digest)
    _record_archive(host, image, digest)
    return digest


def _record_archive(host: Host, image: str, digest: str) -> None:
    """Record which archive contains Consul's image, and remove the previous archive."""
    _, old_digest = recorded_archive(host)
    if old_digest not in ("", digest):
        host.files.remove(paths.IMAGES / old_digest)
    _archive_record(image, digest).apply(host)


def _archive_record(image: str, digest: str) -> WriteFile:
    """Return the change that records which archive contains Consul's image."""
    text = json_records.dump(_ArchiveRecord(image, digest)) + "\n"
    return WriteFile(paths.CONSUL_ARCHIVE, text, 0o600)


def recorded_archive(host: Host) -> tuple[str, str]:
    """Return the image and the SHA-256 of this node's archive; both are "" if it has none."""
    record = json_records.parse(_ArchiveRecord, host.files.read(paths.CONSUL_ARCHIVE))
    return (record.image, record.sha256) if record else ("", "")


def _ask_version(host: Host, binary: Path) -> str:
    version = re.search(r"Consul v(\S+)", host.systemd.execute(str(binary), "version"))
    return version[1] if version else ""


def _record_binary(host: Host, source: str, version: str) -> None:
    host.files.write(paths.CONSUL_BINARY_VERSION, f"{version} {source}", 0o600)
    host.files.write(paths.CONSUL_BINARY_SOURCE, source, 0o600)


def installed_version(consul: Consul, host: Host) -> str:
    """Return the version of the binary that systemd runs; "" if an earlier release installed it."""
    if consul.runtime == "container":
        return ""
    version, _, source = (host.files.read(paths.CONSUL_BINARY_VERSION) or "").partition(" ")
    # An update removes the source, so that the binary is installed again.
    return version if host.files.read(paths.CONSUL_BINARY_SOURCE) in (source, None) else ""


def _needs_its_image(host: Host, image: str) -> bool:
    """Whether the image's binary was tested, and does not run outside the image."""
    return host.files.read(paths.CONSUL_BINARY_SOURCE) == f"{image} {NEEDS_ITS_IMAGE}"


# -- Image sources


def load_or_fetch_image(
    source: Consul | Swarm, *, has_archive: bool, servers: tuple[str, ...] = ()
) -> Change:
    """Return the next change towards an image that the System Engine lacks.

    With `has_archive`, its archive below paths.IMAGES is loaded; otherwise `_fetch_archive_or_pull`
    decides.
    """
    if source.sha256 and has_archive:
        archive = paths.IMAGES / source.sha256
        load = LoadImage(archive, source.image)
        return load if source.archive else UseArchiveOrPull(load, archive, PullImage(source.image))
    return _fetch_archive_or_pull(source, servers, PullImage(source.image))


def _fetch_archive_or_pull(
    source: Consul | Swarm, servers: tuple[str, ...], pull: Change
) -> Change:
    """Return the change that fetches an image's archive, whose digest the spec gives.

    It comes from the spec's location for it, or from one of these servers. Without either, or
    without a digest, `pull` gets the image from its registry.
    """
    if not source.sha256 or not (source.archive or servers):
        return pull
    archive = paths.IMAGES / source.sha256
    if source.archive:
        return Fetch(source.archive, archive, source.sha256)
    return FetchFromServers(servers, archive, source.sha256, source.image, pull)
