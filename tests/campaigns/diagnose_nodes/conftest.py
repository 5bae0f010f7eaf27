"""Each file that tries listed faults has machines of its own."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.campaigns.diagnose_nodes.nodes import Nodes
from tests.lab.rig.lab import Lab


@pytest.fixture(scope="module")
def nodes(lab: Lab) -> Iterator[Nodes]:
    made = Nodes(lab)
    yield made
    made.destroy()
