"""Keeps a step that fails from hiding the next ones.

The steps of a journey share its fixture `site`, and so do those of a file in a campaign. With the
fixture `whole_afterwards`, which all journeys have, the cluster has to be whole after each step,
and after the last step of a file `diagnose` has to find nothing. A cluster that is not whole is
destroyed, and the next step gets a new one. No step is ever tried again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterator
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
_lost_clusters: Counter[str] = Counter()  # by `_group`


def _group(item: pytest.Item) -> str:
    """Return the name that all steps on one cluster share."""
    return str(next(item.iter_markers("xdist_group")).args[0])


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
) -> None:
    if fixturedef.argname == "site":
        request.config.stash[_SITE] = (fixturedef, request)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    lost = _lost_clusters[_group(item)]
    if lost > MAX_NEW_CLUSTERS:
        pytest.fail(f"not reached: earlier steps have lost {lost} clusters", pytrace=False)


@pytest.fixture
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
        _lost_clusters[_group(step)] += 1
        raise
    if step is [item for item in request.session.items if item.path == step.path][-1]:
        wait_healthy(site.servers[0], HEALTHY_S)


def _wait_whole(site: Site) -> None:
    cluster.wait_ready(site.all, WHOLE_S)
    if site.flavour != "classic":
        wait_listed_ready(site.servers[0], site.machines)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """End `site` and all fixtures that need it; pytest makes them again for the next step."""
    try:
        return (yield)
    finally:
        if item.stash.get(_NEEDS_NEW_CLUSTER, False):
            fixture, request = item.config.stash[_SITE]
            fixture.finish(request)


@pytest.fixture(scope="module")
def four(site: Site) -> list[Machine]:
    """The three servers of a cluster that has so many, and then its worker."""
    return site.all


@pytest.fixture(scope="module")
def pair(site: Site) -> list[Machine]:
    """The server and the worker of a cluster that has two machines."""
    return site.all


@pytest.fixture
def server(pair: list[Machine]) -> Machine:
    return pair[0]


@pytest.fixture
def worker(pair: list[Machine]) -> Machine:
    return pair[1]
