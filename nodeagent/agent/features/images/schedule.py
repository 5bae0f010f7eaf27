"""Starts the jobs that keep this node's images and directories, when there is work for them.

They are two, so that a long copy or check of images never delays a directory that a task needs.
"""

from __future__ import annotations

from nodeagent.agent.converge.changes import BackgroundJob, StartTransientUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.images import records
from nodeagent.agent.features.images.records import Wanted
from nodeagent.agent.steps import swarm
from nodeagent.core import paths
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec

MIN_INTERVAL_S = 20.0  # less than the time between two rounds of an idle agent
RETRY_S = 120.0  # for the store, after a run that was not complete
MAX_INTERVAL_S = 3600.0  # leases expire, and containers are removed, without any event
_PROPERTIES = ("LogLevelMax=notice", "RuntimeMaxSec=6h")

KEEP_IMAGES = StartTransientUnit(
    "nodeagent-keep-images.service",
    "copy, check and collect the cluster's images",
    (str(paths.LAUNCHER), "images-here"),
    (*_PROPERTIES, "Nice=10"),
)
UNPACK_DIRECTORIES = StartTransientUnit(
    "nodeagent-unpack-directories.service",
    "unpack the directories that services mount",
    (str(paths.LAUNCHER), "images-here", "--directories"),
    _PROPERTIES,
)


class ImagesTimer:
    """Starts each job when what it works on has changed, after a failure, and every hour."""

    def __init__(self, host: Host) -> None:
        self._files = host.files
        self._store_job = BackgroundJob(host, KEEP_IMAGES, MIN_INTERVAL_S)
        self._directories_job = BackgroundJob(host, UNPACK_DIRECTORIES, MIN_INTERVAL_S)
        self._store_hash: int | None = None  # at the last start
        self._unpacked_for: Wanted | None = None

    def after_round(self, _spec: NodeSpec, cycle: Cycle) -> None:
        wanted = None if cycle.paused else records.read_wanted(self._files)
        if wanted is None:
            return
        if self._directories_job.may_start:
            self._start_directories_job(wanted)
        if self._store_job.may_start and cycle.state_of(swarm.STEP) == "done":
            self._start_store_job(wanted)

    def _start_directories_job(self, wanted: Wanted) -> None:
        job, files = self._directories_job, self._files
        if not (wanted.directories or files.exists(paths.RELEASE_DIRECTORIES)):
            return
        last = self._unpacked_for
        is_new = last is None or last.kept_directories != wanted.kept_directories
        is_due = is_new or job.since_start_s >= MAX_INTERVAL_S or wanted.missing_directories(files)
        if is_due and job.start():
            self._unpacked_for = wanted

    def _start_store_job(self, wanted: Wanted) -> None:
        """A blob disappears when a reader finds it damaged, and a lease when a deployment ends."""
        job, files = self._store_job, self._files
        blobs = files.names(records.BLOBS)
        if not (wanted.images or blobs):
            return
        store_hash = hash((wanted.images, blobs, files.names(records.LEASES)))
        is_complete = records.read_report(files, records.STORE_REPORT).is_complete
        is_late = job.since_start_s >= (MAX_INTERVAL_S if is_complete else RETRY_S)
        if (is_late or store_hash != self._store_hash) and job.start():
            self._store_hash = store_hash
