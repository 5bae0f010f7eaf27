"""The job that unpacks the directories that services may mount here, and removes the others."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from functools import partial

from nodeagent.agent.features.images import records
from nodeagent.agent.features.images.records import JobReport, Wanted
from nodeagent.core import json_records
from nodeagent.core.errors import HostError
from nodeagent.machine.image_store.directories import remove_directories, unpack_directories
from nodeagent.machine.image_store.references import directory_digest
from nodeagent.machine.polling import attempts
from nodeagent.machine.protocols import Host

log = logging.getLogger(__name__)

RETRY_S = 15.0  # a new node may still be kept out by the servers' firewalls


def run(host: Host) -> None:
    """Work until the marker no longer changes, because the agent cannot start a second job."""
    finished = None
    while (wanted := records.read_wanted(host.files)) and wanted != finished:
        _remove_unneeded(host, wanted)  # first, to make room
        error = ""
        for _ in attempts(host.clock, interval_s=partial(max, 1.0), timeout_s=RETRY_S):
            error = _unpack(host, wanted.missing_directories(host.files))
            if not error or records.read_wanted(host.files) != wanted:
                break
        if error:
            log.warning("%s", error)
        report = json_records.dump(JobReport(not error, error))
        host.files.write(records.DIRECTORIES_REPORT, report, 0o600)
        _unpack(host, wanted.earlier_directories)
        _remove_unneeded(host, wanted)  # ends the leases that the unpacking has taken
        finished = wanted


def _unpack(host: Host, digests: Sequence[str]) -> str:
    """Return the first error; "" for none. A lost directory does not hold up the others."""
    errors = []
    for digest in digests:
        try:
            unpack_directories([digest], records.other_servers(host))
        except (HostError, OSError) as error:
            errors.append(str(error))
    return errors[0] if errors else ""


def _remove_unneeded(host: Host, wanted: Wanted) -> None:
    def list_mounted() -> set[str]:
        containers = host.engine.listed_containers()
        return {directory_digest(mount.source) for each in containers for mount in each.mounts}

    with contextlib.suppress(HostError, OSError):  # the Engine may be restarting
        remove_directories(wanted.kept_directories, list_mounted)
