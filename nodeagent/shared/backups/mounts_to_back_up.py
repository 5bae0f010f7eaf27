"""The labels by which a service says how its volumes are backed up, and which mounts are."""

from __future__ import annotations

import re
from collections.abc import Mapping

from nodeagent.machine.swarm.services import Mount, SwarmService
from nodeagent.shared.disruption.mounts_that_count_as_data import (
    DISPOSABLE_LABEL,
    NOTHING_SHARED,
    SharedStorage,
    local_mounts,
)

BINDS_LABEL = "nodeagent.backup.binds"  # true: its writable bind mounts are backed up, too
DUMP_LABEL = "nodeagent.backup.dump"  # a shell command that runs in its container before a backup
_LABELS = (BINDS_LABEL, DUMP_LABEL, DISPOSABLE_LABEL)


def backup_labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {name: str(labels[name]) for name in _LABELS if name in labels}


def backed_up_mounts(service: SwarmService, shared: SharedStorage = NOTHING_SHARED) -> list[Mount]:
    """Return a service's mounts with data on one node; bind mounts only if its label asks."""
    labels = service.template.labels | service.labels
    has_binds = str(labels.get(BINDS_LABEL)).lower() == "true"
    return [each for each in local_mounts(service, shared) if has_binds or each.kind == "volume"]


def is_source_of(source: str, name: str) -> bool:
    """Whether a mount's source, which may have templates such as `{{.Task.Slot}}`, is this name."""
    if name == source or ".." in name.split("/"):
        return name == source
    literals = re.split(r"\{\{.*?\}\}", source.rstrip("/"))
    return re.fullmatch(r"[\w.-]*".join(map(re.escape, literals)), name) is not None
