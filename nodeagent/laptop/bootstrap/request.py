"""The arguments that `bootstrap`, `add`, `adopt` and `restore --machines` have in common."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.directory.records import servers_among
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.shared.backups.restore_source import RestoreSource


@frozen_dataclass
class BootstrapRequest:
    """The arguments of one `nodeagent bootstrap`."""

    name: str  # the cluster's
    targets: tuple[Target, ...]
    # Returns the release file for an architecture, and builds it if necessary.
    find_program: Callable[[str], Path]
    may_be_open: bool = False  # --open: the nodes need not close the cluster's ports
    source: RestoreSource | None = None  # the backup to restore the cluster from
    is_plan: bool = False  # --plan: only report
    may_create: bool = True  # False for `add`, which must never create a second cluster
    are_destroyed: bool = False  # --destroyed: the listed servers that do not answer are gone
    is_replacement: bool = False  # add --replace
    confirm: Callable[[str], None] = lambda _question: None  # raises RefusedError if declined
    before_install: Callable[[], None] = lambda: None  # is called when all checks have passed

    @property
    def servers(self) -> list[Target]:
        return servers_among(self.targets)
