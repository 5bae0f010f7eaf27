"""The changes by which systemd gets to run the Consul of an image: see steps/consul/consul_runtime.py."""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import WriteFile, feed_watchdog
from nodeagent.errors import HostError
from nodeagent.machine import json_text
from nodeagent.machine.protocols import Host

log = logging.getLogger(__name__)

# Stands in place of an image's id in CONSUL_BINARY_OF where its program runs in the image alone.
NEEDS_ITS_IMAGE = "needs-its-image"
# Where a program is tried before it takes the place of the present one, under the same name.
_ON_TRIAL = paths.CONSUL_BINARY.parent / "new" / paths.CONSUL_BINARY.name


@dataclass(frozen=True)
class PullArchive:
    """Get an image from its registry as a file, and record which it is."""

    image: str

    def __str__(self) -> str:
        return f"pull image {self.image}"

    def apply(self, host: Host) -> None:
        file = paths.IMAGES / "consul.tar"
        host.images.pull(self.image, file, feed_watchdog(host))
        keep_archive(host, self.image, file)


def keep_archive(host: Host, image: str, file: Path) -> str:
    """Move an image's file to where the servers give it to new machines; return its digest."""
    digest = host.web.digest(str(file))
    host.files.remove(paths.IMAGES / digest)
    host.files.move(file, paths.IMAGES / digest)
    _record_archive(host, image, digest)
    return digest


def _record_archive(host: Host, image: str, digest: str) -> None:
    """Note which file has Consul's image, and remove the one that had it before."""
    _, old_digest = recorded_archive(host)
    if old_digest not in ("", digest):
        host.files.remove(paths.IMAGES / old_digest)
    archive_record(image, digest).apply(host)


def archive_record(image: str, digest: str) -> WriteFile:
    """Return the change that notes it."""
    text = json.dumps({"image": image, "sha256": digest}) + "\n"
    return WriteFile(paths.CONSUL_ARCHIVE, text, 0o600)


def recorded_archive(host: Host) -> tuple[str, str]:
    """Of which image this node has made or pulled a file, and its digest; both "" if of none."""
    text = host.files.read(paths.CONSUL_ARCHIVE)
    try:
        record = json_text.parse(text or "{}")
        return str(record["image"]), str(record["sha256"])
    except (ValueError, KeyError, TypeError):
        return "", ""


@dataclass(frozen=True)
class TakeProgram:
    """Put an image's Consul where systemd runs it, if it runs without the rest of the image."""

    archive: Path  # named after its digest
    image: str

    def __str__(self) -> str:
        return "take Consul's program out of its image"

    def apply(self, host: Host) -> None:
        image_id = host.images.unpack_program(self.archive, self.image, _ON_TRIAL)
        try:
            host.systemd.execute(str(_ON_TRIAL), "version")
        except HostError as error:
            cause = error.__cause__
            if cause is not None and not isinstance(cause, OSError):  # it gave no answer in time
                raise
            log.warning("Consul runs in the System Engine: %s", error)
            image_id = NEEDS_ITS_IMAGE
        else:
            host.systemd.execute("mv", "-f", str(_ON_TRIAL), str(paths.CONSUL_BINARY))
        _record_archive(host, self.image, self.archive.name)
        host.files.write(paths.CONSUL_BINARY_OF, f"{self.image} {image_id}", 0o600)


@dataclass(frozen=True)
class LeaveSystemEngine:
    """Have systemd run Consul from the next boot on; until then it stays where it is.

    Where that fails, it is tried again after that boot: a node is as well off in either way.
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
                archive = paths.IMAGES / keep_archive(host, self.image, file)
            TakeProgram(archive, self.image).apply(host)
            if not needs_its_image(host, self.image):
                host.systemd.forget_at_boot(paths.SYSTEM_ENGINE_UNIT)
        except HostError as error:
            log.warning("Consul stays in the System Engine: %s", error)


def needs_its_image(host: Host, image: str) -> bool:
    """Whether the image's program was tried, and does not run by itself."""
    return host.files.read(paths.CONSUL_BINARY_OF) == f"{image} {NEEDS_ITS_IMAGE}"
