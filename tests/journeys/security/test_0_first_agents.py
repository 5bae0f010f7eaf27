"""What the agents that have made the cluster's keys keep in their memory."""

from __future__ import annotations

from tests.lab import cluster
from tests.lab.lab import Machine


def test_no_agent_keeps_openssl_in_its_memory(four: list[Machine]) -> None:
    """Though all have made keys, met each other and joined a Swarm.

    With a name in `join` they do keep it: dnspython loads it.
    """
    for machine in four:
        pid = cluster.status(machine)["pid"]
        loaded = cluster.inside(machine, f"/proc/{pid}/maps").read_text("utf-8")
        assert "python" in loaded
        assert "libcrypto" not in loaded, machine.name
