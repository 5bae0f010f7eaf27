"""Whatever stands in a file that the steps read: a message, and never a traceback."""

from __future__ import annotations

import functools
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.agent.converge.cycle import MAX_MESSAGE_LENGTH
from nodeagent.core import paths
from tests.unit.clusters.classic import ready_classic_cluster
from tests.unit.clusters.garbling import FIELDS, TEXTS, with_wrong_field
from tests.unit.clusters.native import cycle
from tests.unit.clusters.test_garbled_record import native_cluster
from tests.unit.fakes import FakeFiles, Machine, World

#: In any file; the last ones where a time is to stand before a word.
ANYWHERE = (
    *(TEXTS[name] for name in ("nothing", "no-utf-8", "a-number", "null", "a-list", "a-text")),
    *(TEXTS[name] for name in ("levels-without-end", "5000-digits", "half-a-megabyte")),
    "nan Consul",
    f"{'9' * 400} Consul",
    "restart 1.2.3\n",
)
NODES = {"a server": "server11", "a worker": "worker21"}
CLUSTERS = {"a server": native_cluster, "a worker": ready_classic_cluster}


@functools.cache
def files_read(role: str) -> tuple[World, list[Path]]:
    """Return a cluster, and which files the steps of one of its nodes read."""
    world = CLUSTERS[role]()
    found = set()
    read = FakeFiles.read

    def noting_read(files: FakeFiles, path: Path) -> str | None:
        found.add(path)
        return read(files, path)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FakeFiles, "read", noting_read)
        cycle(world.machines[NODES[role]])
    return world, sorted(found)


def garbled(text: str) -> Iterator[str]:
    """Yield what may stand in a file in place of this text."""
    yield from ANYWHERE
    if text.lstrip().startswith("{"):
        for number, wrong in enumerate(FIELDS.values()):
            yield with_wrong_field(text, number, wrong)
        for number in range(len(json.loads(text))):
            yield with_wrong_field(text, number, "null")


def assert_clean_messages(machine: Machine) -> None:
    for result in cycle(machine).results:
        assert "a bug in nodeagent" not in result.message
        assert result.message.isprintable()
        assert len(result.message) <= MAX_MESSAGE_LENGTH + 1


@pytest.mark.parametrize("role", NODES)
@pytest.mark.full
def test_no_file_gives_more_than_a_message(role: str) -> None:
    ready, files = files_read(role)
    assert {paths.DAEMON_JSON, paths.SECRETS, paths.IDENTITY, paths.ENGINE_RECORD} <= set(files)
    for path in files:
        text = ready.machines[NODES[role]].files.read(path) or ""
        for wrong in garbled(text):
            machine = ready.copy().machines[NODES[role]]
            machine.files.write(path, wrong, None)
            assert_clean_messages(machine)
