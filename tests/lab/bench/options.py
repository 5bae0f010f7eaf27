"""What the command line of `make bench` says."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tests.lab.bench import first_boot
from tests.lab.clusters import cluster
from tests.lab.rig import releases
from tests.lab.rig.lab import Lab


@dataclass(frozen=True)
class Options:
    """See `main` in __main__.py."""

    rounds: int
    rest_s: float
    joiners: int
    workers: Sequence[int]  # that three servers look after
    old: str = ""  # the commit whose release the machines have; "" for that of this tree
    against: str = ""  # the commit that this run compares with
    boots: int = 1  # rounds of the part `boot`
    kinds: Sequence[str] = first_boot.KINDS  # of machines there

    def column(self, name: str) -> str:
        """The heading of what is measured, with the release if that is an old one."""
        return f"{name}, {self.old}" if self.old else name

    def cluster_file(self, lab: Lab, **changes: object) -> dict[str, Any]:
        """The cluster file of machines that get the release which is measured."""
        if self.old:
            changes["agent"] = releases.source(lab, releases.of(self.old))
        return cluster.cluster_file(lab, **changes)

    def release(self, lab: Lab) -> first_boot.Release:
        """The release which is measured."""
        file = releases.of(self.old) if self.old else cluster.release()
        return first_boot.Release(self.old, file, self.cluster_file(lab))
