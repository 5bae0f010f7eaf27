"""A server and a worker that `bootstrap` has made from a laptop, and a spare machine."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters.bootstrapped_pair import Owner, bootstrapped
from tests.lab.rig.lab import Lab


@pytest.fixture(scope="package")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    with bootstrapped(lab, tmp_path_factory.mktemp("laptop")) as made:
        yield made
