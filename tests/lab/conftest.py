"""One lab for all tests of a session, and one cluster of four machines for all that need any."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Generator, Iterator
from typing import Any

import pytest

from tests.conftest import PROCESSOR, sharing_files
from tests.lab import cluster, host, images
from tests.lab.host import LabError
from tests.lab.lab import Lab, Machine
from tests.lab.leftovers import Leftovers, picture

#: The state directory of the tests' lab. It is not the demo's, so that both can be up, and each
#: worker of pytest-xdist has its own.
TESTS = images.lab_dir() / f"tests{os.environ.get('PYTEST_XDIST_WORKER', '')}"
LEFTOVERS = pytest.StashKey[Leftovers]()
PROCESSOR_AT_START = pytest.StashKey[float]()

_shared: list[Machine] = []  # the machines of the fixture `four`, while there are any


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests in this directory, which boot machines, and skip them without root."""
    for item in items:
        if "/tests/lab/" in str(item.path):
            item.add_marker(pytest.mark.lab)
            if os.geteuid() != 0:
                item.add_marker(pytest.mark.skip(reason="boots machines: needs root (sudo)"))


def _processor_s() -> float:
    return host.processor_s(Lab(TESTS).slug) + time.process_time()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    item.stash[PROCESSOR_AT_START] = _processor_s()
    return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    """Note what the test and its machines have taken; the lab's count ends with the lab."""
    taken_s = _processor_s() - item.stash[PROCESSOR_AT_START]
    item.user_properties.append((PROCESSOR, taken_s))


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport() -> Iterator[None]:
    """Add the last lines of each agent's journal to the report of a test that failed.

    They are few and short, so that the failure itself can still be seen.
    """
    outcome: Any = yield
    report: pytest.TestReport = outcome.get_result()
    if report.failed and TESTS.is_dir():
        for name, machine in Lab(TESTS).machines().items():
            with contextlib.suppress(LabError):
                journal = machine.run("journalctl", "-b", "-n8", "-oshort-monotonic", "-unodeagent")
                lines = [line[:160] for line in journal.stdout.splitlines()]
                report.sections.append((f"journal of {name}", "\n".join(lines)))


@pytest.fixture(scope="session")
def lab() -> Iterator[Lab]:
    """The lab of all tests of a session."""
    with Lab(TESTS) as lab:
        yield lab


@pytest.fixture(scope="module")
def four(request: pytest.FixtureRequest, lab: Lab) -> Iterator[list[Machine]]:
    """Three servers and a worker from user-data alone, ready; one file leaves them to the next."""
    if not _shared:
        names = {**cluster.SERVERS, **cluster.WORKERS}
        _shared.extend(cluster.make(lab, cluster.cluster_file(lab), names))
        for machine in _shared:
            machine.boot()
    cluster.wait_ready(_shared)
    leftovers = Leftovers(_shared, picture(_shared))
    request.node.stash[LEFTOVERS] = leftovers
    yield list(_shared)
    del request.node.stash[LEFTOVERS]
    if request.node.get_closest_marker("uses_up"):
        _destroy_shared()
        return
    try:
        leftovers.assert_none()
    except LabError:
        _destroy_shared()  # the next file gets others
        raise


@pytest.fixture(scope="module", autouse=True)
def end_shared_machines(request: pytest.FixtureRequest) -> None:
    """Before a file that has no use for them: at rest they take a tenth of a processor."""
    if request.path not in sharing_files(request.session.items):
        _destroy_shared()


def _destroy_shared() -> None:
    while _shared:
        _shared.pop().destroy()


@pytest.fixture(autouse=True)
def note_leftovers(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    stash = request.node.getparent(pytest.Module).stash
    if LEFTOVERS in stash:
        stash[LEFTOVERS].note(request.node.name)
