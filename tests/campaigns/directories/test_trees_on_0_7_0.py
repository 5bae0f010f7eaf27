"""The default seeds of test_trees.py find the faults of a release that lacks the safeguards."""

from __future__ import annotations

from tests.campaigns.directories import clusters
from tests.campaigns.directories.play import play
from tests.campaigns.directories.trees import SEEDS_FOR_ALL_SHAPES, SHAPES
from tests.lab.rig import releases

#: The harm that 0.7.0 does to each shape, with exit code 0.
FAULTS = {
    ("stack", "target"): "files of a stack",  # a move replaces the other stack's directory
    ("writer", "source"): "two writers",  # a deployment does not recognise the other spelling
    ("mount", "source"): "files of a mount",  # a restore carries the mount away
}


def test_the_trees_find_each_fault(lab, tmp_path):
    with clusters.bootstrapped(lab, tmp_path, clusters.PAIR, releases.LAST) as owner:
        plays = play(owner, range(SEEDS_FOR_ALL_SHAPES), only=FAULTS)
    print(*plays, sep="\n\n")
    for shape, kind in FAULTS.items():
        played = plays[SHAPES.index(shape) % SEEDS_FOR_ALL_SHAPES]
        assert kind in {each.kind for each in played.harm}, str(played)
