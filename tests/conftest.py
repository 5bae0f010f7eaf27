"""What runs when, and where: pytest-xdist gives each worker whole groups (`--dist loadgroup`)."""

from __future__ import annotations

import itertools
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from tests import parts, time_limits

#: The longest of all begin first, or a worker would have nothing to do while they end; and what
#: looks at the shared machines as their first boot has left them. Then come all others that share.
FIRST = ("test_cluster.py", "test_droplet.py", "test_soak.py")
#: Of the lab, all else is taken in parts.
CORE = ("lab/test_cluster.py",)
SLICE = "slice"  # the property by which a test's reports tell in which it is
PROCESSOR = "processor"  # and its last report, how many seconds of one its lab has taken


def pytest_addoption(parser: pytest.Parser) -> None:
    about = "only this part of what `make test` has no time for, from 1; any number will do"
    parser.addoption("--part", type=int, metavar="N", help=about)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(time_limits)


def pytest_report_header(config: pytest.Config) -> str:
    number = config.getoption("--part")
    return "" if number is None else parts.title(number)


@pytest.hookimpl(tryfirst=True)  # xdist reads the marks in the same hook
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    rest: dict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        file = f"{item.path.parent.name}/{item.path.name}"
        if file.startswith("lab/") and file not in CORE:
            item.add_marker(pytest.mark.full)
        if item.get_closest_marker("full"):
            rest[file].append(item)
        else:
            item.add_marker(pytest.mark.xdist_group(file))
    slice_of = {}
    for file, tests in rest.items():
        of = parts.slices(file)
        for position, item in enumerate(tests):
            which = position * of // len(tests)
            slice_of[item] = (file, which, of)
            item.add_marker(pytest.mark.xdist_group(f"{file} {which}"))
            item.user_properties.append((SLICE, slice_of[item]))
    number = config.getoption("--part")
    if number is not None:
        wanted = parts.part(number)
        config.hook.pytest_deselected(
            items=[item for item in items if slice_of.get(item) not in wanted]
        )
        items[:] = [item for item in items if slice_of.get(item) in wanted]
    sharing = sharing_files(items)

    def place(item: pytest.Item) -> tuple[bool, ...]:
        uses_up = item.get_closest_marker("uses_up") is not None
        return item.path.name not in FIRST, item.path not in sharing, uses_up

    items.sort(key=place)


def sharing_files(items: list[pytest.Item]) -> set[Path]:
    """The files of which a test takes the lab's shared machines."""
    return {item.path for item in items if "four" in getattr(item, "fixturenames", ())}


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    taken_s: dict[parts.Slice, float] = defaultdict(float)
    processor_s: dict[parts.Slice, float] = defaultdict(float)
    for report in itertools.chain(*terminalreporter.stats.values()):
        if not isinstance(report, pytest.TestReport):
            continue
        properties: dict[str, Any] = dict(report.user_properties)
        if SLICE in properties:
            taken_s[properties[SLICE]] += report.duration
            processor_s[properties[SLICE]] += properties.get(PROCESSOR, 0)
    for line in parts.times(taken_s, processor_s):
        terminalreporter.write_line(line)
