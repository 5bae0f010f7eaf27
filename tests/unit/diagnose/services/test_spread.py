"""Which services get the note that all their replicas are on one node."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.diagnose.services import spread
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read
from tests.unit.diagnose.services.test_failing import node, service, state_of, task

VOLUME = {"Image": "web:2", "Mounts": [{"Type": "volume", "Source": "db", "Target": "/db"}]}
BOTH = (task("running"), task("running"))
STORIES: dict[str, tuple[tuple[Any, ...], list[list[str]]]] = {
    "together": ((service(mode=2), *BOTH), [["server"]]),
    "spread": ((service(mode=2), task("running"), task("running", on="server")), []),
    "one replica": ((service(), task("running")), []),
    "being scaled": ((service(mode=3), *BOTH), []),
    "being updated": ((service(mode=2, update="updating"), *BOTH), []),
    "constrained": ((service("node.role==worker", mode=2), *BOTH), []),
    "with data": ((service(mode=2, ContainerSpec=VOLUME), *BOTH), []),
    "drained": ((service(mode=2), *BOTH, node("server", Availability="drain")), []),
    "rejected there": ((service(mode=2), *BOTH, task("rejected", on="server")), []),
}


@pytest.mark.parametrize(("objects", "free_nodes"), STORIES.values(), ids=STORIES)
def test_the_note_needs_another_node_that_can_help(
    objects: tuple[Any, ...], free_nodes: list[list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spread, "read_listing", lambda _context: state_of(*objects).swarm)
    assert [each["free_nodes"] for each in read("meant.spread", FakeProbes())] == free_nodes
