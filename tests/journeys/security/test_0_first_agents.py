"""What the agents that have made the cluster's keys keep in their memory."""

from __future__ import annotations

from tests.lab.bench import agent_load
from tests.lab.clusters import cluster
from tests.lab.rig.lab import Machine

MAX_RSS_BYTES = 48e6  # docs/decisions/0019


def test_each_agent_stays_within_its_memory(four: list[Machine]) -> None:
    """Though all have made keys, met each other and joined a Swarm."""
    for machine in four:
        pid = cluster.status(machine)["pid"]
        loaded = cluster.inside(machine, f"/proc/{pid}/maps").read_text("utf-8")
        assert "python" in loaded
        assert "cryptography" not in loaded, machine.name
        assert agent_load.used(machine).memory_bytes <= MAX_RSS_BYTES, machine.name
