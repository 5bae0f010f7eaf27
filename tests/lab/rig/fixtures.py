"""The lab as a pytest plugin: one lab for a session, and what a test that fails leaves to read."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Generator, Iterator

import pytest

from tests.lab.rig import host, images
from tests.lab.rig.host import LabError
from tests.lab.rig.lab import Lab, Machine

#: The state directory of the tests' lab. It is not the demo's, so that both can be up, and each
#: worker of pytest-xdist has its own. Two runs at a time need different names.
_RUN_NAME = os.environ.get("NODEAGENT_RUN_NAME", "tests")
TESTS = images.lab_dir() / f"{_RUN_NAME}{os.environ.get('PYTEST_XDIST_WORKER', '')}"
#: The property of a test's last report with the processor time of the test and its machines, in s.
PROCESSOR = "processor"
_PROCESSOR_AT_START = pytest.StashKey[float]()


@pytest.fixture(scope="session")
def lab() -> Iterator[Lab]:
    with Lab(TESTS) as lab:
        yield lab


def _processor_s() -> float:
    return host.processor_s(Lab(TESTS).slug) + time.process_time()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    if item.get_closest_marker("lab"):
        item.stash[_PROCESSOR_AT_START] = _processor_s()
    return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    """Note the processor time before the fixtures end, for the lab's count ends with the lab."""
    if _PROCESSOR_AT_START in item.stash:
        item.user_properties.append((PROCESSOR, _processor_s() - item.stash[_PROCESSOR_AT_START]))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Save the evidence of each machine after a failure, and show the end of each agent's log."""
    report = yield
    if report.failed and item.get_closest_marker("lab") and TESTS.is_dir():
        for name, machine in Lab(TESTS).machines().items():
            with contextlib.suppress(LabError):
                log = machine.run("journalctl", "-b", "-n12", "-oshort-precise", "-unodeagent")
                lines = [line[:200] for line in log.stdout.splitlines()]
                report.sections.append((f"journal of {name}", "\n".join(lines)))
                _save_evidence(machine, item.name)
    return report


def _save_evidence(machine: Machine, test: str) -> None:
    """Write the whole journal and the bundle of `diagnose` below the lab's logs."""
    directory = machine.lab.logs_dir / re.sub(r"\W+", "_", test)[:100]
    directory.mkdir(parents=True, exist_ok=True)
    (directory / f"{machine.name}.journal").write_text(machine.journal(), "utf-8")
    bundle = machine.run("nodeagent", "diagnose", "--bundle", "-", check=False, timeout_s=60)
    (directory / f"{machine.name}.bundle").write_text(bundle.stdout, "utf-8")
