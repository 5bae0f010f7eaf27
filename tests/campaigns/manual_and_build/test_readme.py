"""Who follows the README on a bare machine gets a cluster in which nothing is wrong."""

from __future__ import annotations

from tests.lab.rig import readme


def test_the_readmes_commands_work_on_a_bare_debian() -> None:
    """All but `make test`, which this test may be part of."""
    assert readme.CLEAN in readme.follow("trixie", "make (demo|enter)")
