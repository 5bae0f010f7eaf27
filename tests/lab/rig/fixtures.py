"""The lab as a pytest plugin: one lab for a session, and what a test that fails leaves to read."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Generator, Iterator

import pytest

from tests.lab.rig import images
from tests.lab.rig.host import LabError
from tests.lab.rig.lab import Lab, Machine

#: The state directory of the tests' lab. It is not the demo's, so that both can be up, and each
#: worker of pytest-xdist has its own. Two runs at a time need different names.
_RUN_NAME = os.environ.get("NODEAGENT_RUN_NAME", "tests")
TESTS = images.lab_dir() / f"{_RUN_NAME}{os.environ.get('PYTEST_XDIST_WORKER', '')}"


@pytest.fixture(scope="session")
def lab() -> Iterator[Lab]:
    with Lab(TESTS) as lab:
        yield lab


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
