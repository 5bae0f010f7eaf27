"""Random commands on real trees of directories change no file that they do not name.

`SEEDS=4` repeats one tree, and `SEEDS=3-11` plays others.
"""

from __future__ import annotations

import os

import pytest

from tests.campaigns.directories import clusters
from tests.campaigns.directories.play import play
from tests.campaigns.directories.trees import SEEDS_FOR_ALL_SHAPES

_FIRST, _, _LAST = os.environ.get("SEEDS", "0-2").partition("-")
SEEDS = range(int(_FIRST), int(_LAST or _FIRST) + 1)
GROUPS = [SEEDS[n : n + SEEDS_FOR_ALL_SHAPES] for n in range(0, len(SEEDS), SEEDS_FOR_ALL_SHAPES)]


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    with clusters.bootstrapped(lab, tmp_path_factory.mktemp("laptop"), clusters.PAIR) as made:
        yield made


@pytest.mark.parametrize("seeds", GROUPS, ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}")
def test_no_command_harms_a_file_that_it_does_not_name(owner, seeds):
    plays = play(owner, seeds)
    print(*plays, sep="\n\n")
    harmed = [str(each) for each in plays if each.harm]
    assert not harmed, "\n\n".join(harmed)
    for each in plays:
        assert {"deploy", "move", "restore"} <= each.succeeded, str(each)
