"""Keeps a step that fails from hiding the next ones.

The steps of a journey share its fixture `site`. After each of them the cluster has to be whole,
and after the last one of a file `diagnose` has to find nothing. A cluster that is not whole is
destroyed, and the next step gets a new one. No step is ever tried again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.observers.membership import wait_listed_ready
from tests.lab.rig.host import LabError
from tests.lab.rig.lab import Machine

WHOLE_S = 90  # for a cluster to be whole again after a step
HEALTHY_S = 150  # likewise for `diagnose`, which speaks of a restart for up to two minutes
MAX_NEW_CLUSTERS = 2  # in one journey; the steps that are left after that fail

#: The fixture `site` with its request, while a journey has one.
_SITE = pytest.StashKey[tuple[pytest.FixtureDef[Any], Any]]()
_NEEDS_NEW_CLUSTER = pytest.StashKey[bool]()
_lost_clusters: Counter[Path] = Counter()  # by the journey's folder


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
) -> None:
    if fixturedef.argname == "site":
        request.config.stash[_SITE] = (fixturedef, request)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    lost = _lost_clusters[item.path.parent]
    if lost > MAX_NEW_CLUSTERS:
        pytest.fail(f"not reached: this journey has lost {lost} clusters", pytrace=False)


@pytest.fixture(autouse=True)
def whole_afterwards(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail the step that leaves its cluster damaged."""
    step = request.node
    if "site" not in request.fixturenames:
        yield
        return
    site: Site = request.getfixturevalue("site")
    yield
    if step.get_closest_marker("ends_cluster"):
        step.stash[_NEEDS_NEW_CLUSTER] = True
        return
    try:
        _wait_whole(site)
    except LabError:
        step.stash[_NEEDS_NEW_CLUSTER] = True
        _lost_clusters[step.path.parent] += 1
        raise
    if step is [item for item in request.session.items if item.path == step.path][-1]:
        wait_healthy(site.servers[0], HEALTHY_S)


def _wait_whole(site: Site) -> None:
    cluster.wait_ready(site.all, WHOLE_S)
    if site.flavour != "classic":
        wait_listed_ready(site.servers[0], site.machines)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """End `site` and all fixtures that need it; pytest makes them anew for the next step."""
    try:
        return (yield)
    finally:
        if item.stash.get(_NEEDS_NEW_CLUSTER, False):
            fixture, request = item.config.stash[_SITE]
            fixture.finish(request)


@pytest.fixture(scope="module")
def four(site: Site) -> list[Machine]:
    """The three servers of a journey that has so many, and then its worker."""
    return site.all


@pytest.fixture(scope="module")
def pair(site: Site) -> list[Machine]:
    """The server and the worker of a journey that has two machines."""
    return site.all


@pytest.fixture
def server(pair: list[Machine]) -> Machine:
    return pair[0]


@pytest.fixture
def worker(pair: list[Machine]) -> Machine:
    return pair[1]
