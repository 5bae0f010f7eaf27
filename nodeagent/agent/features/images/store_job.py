"""The job that makes a server's store have the needed images, intact, and no others."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from nodeagent.agent.features.cluster_backups import image_backups
from nodeagent.agent.features.images import records, retention
from nodeagent.agent.features.images.records import JobReport, LostImage
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S
from nodeagent.machine.image_store import peers, references
from nodeagent.machine.image_store.store import ClusterImages
from nodeagent.machine.protocols import Host
from nodeagent.shared.needed_images import needed_digests
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

LEASE = "agent"
SCRUBBED = paths.IMAGE_STORE / "scrubbed.json"
SCRUB_INTERVAL_S = DAY_S


@frozen_dataclass
class _Scrub:
    at: float  # in s since 1970


class _Failure(NamedTuple):
    image: str
    cause: str
    may_be_stored: bool  # the backup storage has failed, and so may have the image


@frozen_dataclass
class StoreJob:
    spec: NodeSpec
    host: Host
    store: ClusterImages

    def run(self) -> None:
        """Copy first: the layers of an image whose manifest is missing would count as garbage."""
        report = records.read_report(self.host.files, records.STORE_REPORT)
        self._write(replace(report, is_complete=False))  # for the case of a kill
        try:
            report = self._copy_needed() if self.spec.is_server else JobReport()
            self._write(replace(report, is_complete=False))
            self.store.collect(partial(retention.images_to_keep, self.spec, self.host, self.store))
        except (HostError, OSError) as error:
            log.warning("%s", error)
            report = replace(report, is_complete=False)
        self._scrub_if_due()
        self._write(report)

    def _write(self, report: JobReport) -> None:
        self.host.files.write(records.STORE_REPORT, json_records.dump(report), 0o600)

    def _copy_needed(self) -> JobReport:
        """A lost image that only a rollback needs is not reported: `rollback` says so itself."""
        engine = self.host.engine
        stacks: dict[str, set[str]] = {}  # by the digests in the services' present specs
        for service in engine.swarm_services():
            for digest in references.stored_digests(service.spec):
                stacks.setdefault(digest, set()).add(service.stack or service.name)
        earlier = set().union(*needed_digests(engine).values()).difference(stacks)
        servers = records.other_servers(self.host)
        failures = [*self._fetch(sorted(stacks), servers), *self._fetch(sorted(earlier), servers)]
        errors, lost = [], []
        for image, cause, may_be_stored in failures:
            if not may_be_stored and (blob := self._lost_blob(image, servers)):
                lost += [LostImage(stack, image, blob) for stack in sorted(stacks.get(image, ()))]
            else:
                log.warning("%s", cause)
                errors.append(cause)
        return JobReport(not (errors or lost), errors[0] if errors else "", tuple(lost))

    def _fetch(self, images: Sequence[str], servers: Sequence[str]) -> list[_Failure]:
        """Complete these images from the other servers, or else from the backup storage."""
        causes = {}
        try:
            for image in images:
                try:
                    if not self.store.is_complete(image):
                        peers.copy_image(self.store, LEASE, image, servers)
                except OSError as error:
                    causes[image] = str(error)
            missing = image_backups.fetch(self.spec, self.host, list(causes), lease=LEASE)
        finally:
            self.store.end_lease(LEASE)
        failures = []
        for image, reason in missing.items():
            may_be_stored = reason not in image_backups.ABSENT
            cause = reason if may_be_stored else causes[image]
            failures.append(_Failure(image, cause, may_be_stored))
        return failures

    def _lost_blob(self, image: str, servers: Sequence[str]) -> str:
        """Return the first missing blob of an image, if each of the servers says it lacks it."""
        blobs = [image, *(part.digest for part in self.store.parts(image))]
        blob = next((each for each in blobs if not self.store.has(each)), "")
        return blob if blob and all(_lacks(server, blob) for server in servers) else ""

    def _scrub_if_due(self) -> None:
        """Read all blobs. That deletes the damaged ones, and so causes the next run."""
        files, now = self.host.files, self.host.clock.now()
        last = json_records.parse(_Scrub, files.read(SCRUBBED))
        if last and 0 <= now - last.at < SCRUB_INTERVAL_S:
            return
        for digest in sorted(self.store.digests()):
            try:
                for _ in self.store.read(digest):
                    pass
            except OSError as error:
                log.warning("cannot read the blob %s: %s", digest[:19], error)
        files.write(SCRUBBED, json_records.dump(_Scrub(now)), 0o600)


def _lacks(server: str, blob: str) -> bool:
    try:
        with peers.open_blob(blob, server):
            return False
    except OSError as error:
        return isinstance(error, FileNotFoundError)
