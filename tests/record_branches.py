"""The plug-in of tools/reword_messages.py: records each test's failure, and the branches taken."""

import json
import sys
from pathlib import Path

import pytest

PROGRAM = f"{Path(__file__).parents[1]}/nodeagent/"
TOOL = sys.monitoring.COVERAGE_ID
branches = set()


def record(code, source, destination):
    if code.co_filename.startswith(PROGRAM):
        file = code.co_filename.removeprefix(PROGRAM)
        branches.add(f"{file}:{code.co_qualname}:{source}-{destination}")
    return sys.monitoring.DISABLE


def pytest_collection_finish():
    events = sys.monitoring.events
    sys.monitoring.use_tool_id(TOOL, "branches")
    sys.monitoring.register_callback(TOOL, events.BRANCH_LEFT, record)
    sys.monitoring.register_callback(TOOL, events.BRANCH_RIGHT, record)
    sys.monitoring.set_events(TOOL, events.BRANCH_LEFT | events.BRANCH_RIGHT)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.when == "call" or report.failed:
        kind = "golden" if "NODEAGENT_GOLDEN=write" in report.longreprtext else "quote"
        result = {"failure": kind if report.failed else "", "branches": [*branches]}
        with (item.config.rootpath / "results.jsonl").open("a") as results:
            results.write(json.dumps([item.nodeid, result]) + "\n")
        branches.clear()
        sys.monitoring.restart_events()
    return report
