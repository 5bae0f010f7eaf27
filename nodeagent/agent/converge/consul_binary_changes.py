"""The changes that let systemd run Consul's binary from its image, without a container.

agent/steps/consul/unit_or_container.py decides when that is done.
"""

from __future__ import annotations

import logging
import re
from pathlib import Path

from nodeagent.agent.converge.changes import WriteFile, watchdog_feeder
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.spec.keys import Consul

log = logging.getLogger(__name__)

# Written to paths.CONSUL_BINARY_SOURCE in place of the image's id, if the binary runs only inside
# its image.
NEEDS_ITS_IMAGE = "needs-its-image"
# Where a new binary is tested, under the same file name, before it replaces the present one.
_CANDIDATE_BINARY = paths.CONSUL_BINARY.parent / "new" / paths.CONSUL_BINARY.name
# Says which archive and image that binary is from, and the image's id, until it has been tested.
_CANDIDATE_SOURCE = paths.RUN / "consul-candidate"


@frozen_dataclass
class _ArchiveRecord:
    """The contents of paths.CONSUL_ARCHIVE: which archive has which image of Consul."""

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


def store_archive(host: Host, image: str, file: Path) -> str:
    """Move an image archive to where the artifact server finds it; return its SHA-256."""
    digest = host.web.digest(str(file))
    host.files.remove(paths.IMAGES / digest)
    host.files.move(file, paths.IMAGES / digest)
    _record_archive(host, image, digest)
    return digest


def _record_archive(host: Host, image: str, digest: str) -> None:
    """Record which archive has Consul's image, and remove the previous archive."""
    _, old_digest = recorded_archive(host)
    if old_digest not in ("", digest):
        host.files.remove(paths.IMAGES / old_digest)
    archive_record(image, digest).apply(host)


def archive_record(image: str, digest: str) -> WriteFile:
    """Return the change that records which archive has Consul's image."""
    text = json_records.dump(_ArchiveRecord(image, digest)) + "\n"
    return WriteFile(paths.CONSUL_ARCHIVE, text, 0o600)


def recorded_archive(host: Host) -> tuple[str, str]:
    """Return the image and the SHA-256 of this node's archive; both are "" if it has none."""
    record = json_records.parse(_ArchiveRecord, host.files.read(paths.CONSUL_ARCHIVE))
    return (record.image, record.sha256) if record else ("", "")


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


@frozen_dataclass
class LeaveSystemEngine:
    """Have systemd run Consul from the next boot on; until then it stays in the System Engine.

    If that fails, it is tried again after that boot: the node works equally well either way.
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
            if not needs_its_image(host, self.image):
                host.systemd.disable_without_stop(paths.SYSTEM_ENGINE_UNIT)
        except HostError as error:
            log.warning("Consul stays in the System Engine: %s", error)


def needs_its_image(host: Host, image: str) -> bool:
    """Whether the image's binary was tested, and does not run outside the image."""
    return host.files.read(paths.CONSUL_BINARY_SOURCE) == f"{image} {NEEDS_ITS_IMAGE}"
