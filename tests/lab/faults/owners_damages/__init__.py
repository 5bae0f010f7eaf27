"""Damages to what is the owner's on a furnished node (owners_pair.py), as people cause them.

Each has a proof, which shows without nodeagent that something has stopped working.

The machines share the box's kernel, clock and disk. So no damage sets the clock, loads a module,
writes a kernel setting outside the machine's network namespace, or fills more than a small disk of
its own. A wrong clock is tried by what it looks like: dates that are over, or yet to come.

`python -m tests.lab.faults.owners_damages LOG...` counts what has come of them, by kind.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable

from tests.lab.clusters.owners_pair import Node
from tests.lab.faults.owners_damages import containers, disks, names, network, sources
from tests.lab.faults.owners_damages.damage import OwnersDamage


def every(node: Node) -> list[OwnersDamage]:
    """Return all that can be done to this node."""
    return [
        *network.every(node),
        *names.every(),
        *disks.every(),
        *sources.every(),
        *containers.every(node),
    ]


def shuffled(damages: Iterable[OwnersDamage], seed: int) -> list[OwnersDamage]:
    """Return all of them in this seed's order, in which the kinds alternate."""
    dice = random.Random(seed)
    by_kind: dict[str, list[OwnersDamage]] = {}
    for damage in damages:
        by_kind.setdefault(damage.kind, []).append(damage)
    piles = [dice.sample(pile, len(pile)) for pile in by_kind.values()]
    dice.shuffle(piles)
    interleaved = itertools.chain.from_iterable(itertools.zip_longest(*piles))
    return [damage for damage in interleaved if damage]
