"""The clusters of this campaign."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.lab.rig import releases
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner

PAIR = {"server1": 11, "worker1": 21}


@contextlib.contextmanager
def bootstrapped(
    lab: Lab, home: Path, machines: Mapping[str, int], commit: str = ""
) -> Iterator[Owner]:
    """Yield the owner of a cluster that runs this tree's program, or that of a commit."""
    with volumes.owner(lab, home, releases.of(commit) if commit else None) as owner:
        owner.rent(machines)
        owner.laptop.must("nodeagent bootstrap demo machines.txt --open")
        yield owner
