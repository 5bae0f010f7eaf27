"""Makes sure that Consul holds no election while a test changes something."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from typing import Any

from tests.lab.bench.pauses import LOOK_S, watched
from tests.lab.clusters import cluster
from tests.lab.observers.membership import wait_listed_ready
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Machine

TOKENS = "/var/lib/nodeagent/consul/tokens.json"

# Asks who leads, twenty times a second, until its file is gone; each answer is a line.
WATCH_LEADER = """
touch /run/watching
while [ -e /run/watching ]; do
    curl -s -m 2 --rate 20/s -w ",%{http_code}\\n" "http://127.0.0.1:8500/v1/status/leader?[1-5]"
done > /run/leaders
"""

# For which a leader goes on without hearing from the others, under raft_multiplier 1
# (https://developer.hashicorp.com/consul/docs/install/performance; hashicorp/raft, config.go).
LEASE_S = 0.5
# It asks the others after at most this long (replication.go there), so a pause of the box that is
# shorter than a lease can still cost the lead.
HEARTBEAT_S = 0.2


def token(machine: Machine, kind: str = "token") -> str:
    return str(json.loads(machine.read(TOKENS))[kind])


def ask(machine: Machine, path: str, shown: str) -> tuple[int, str]:
    """Status and body of an answer of the local Consul to this token."""
    said = machine.run(
        *("curl", "-s", "-w", "\n%{http_code}", "-H", f"X-Consul-Token: {shown}"),
        f"http://127.0.0.1:8500/v1/{path}",
    ).stdout
    body, _, status = said.rpartition("\n")
    return int(status), body


def raft(machine: Machine) -> dict[str, Any]:
    _, body = ask(machine, "agent/self", token(machine, "recovery"))
    return dict(json.loads(body)["Stats"]["raft"])


@contextlib.contextmanager
def undisturbed(four: list[Machine]) -> Iterator[None]:
    """Inside, no election is held, no Consul ends, no read finds no leader, and no node is lost.

    A box that has processes wait for long enough brings elections about itself.
    """
    servers = [machine for machine in four if machine.name.startswith("server")]
    terms = {server.name: raft(server)["term"] for server in servers}
    pids = {machine.name: cluster.consul_pid(machine) for machine in four}
    servers[-1].sh(f"rm -f /run/leaders; nohup sh -c '{WATCH_LEADER}' > /dev/null 2>&1 &")
    answers = cluster.inside(servers[-1], "/run/leaders")
    with watched(servers[-1].root.parent) as pauses:
        try:
            wait_until(lambda: answers.exists() and answers.stat().st_size, 30, "a first answer")
            yield
        finally:
            servers[-1].sh("rm -f /run/watching")
        leaders = answers.read_text("utf-8").split("\n")[:-1]  # the last one may not be whole
        after = {server.name: raft(server)["term"] for server in servers}
    assert leaders
    if pauses.longest_s + LOOK_S < LEASE_S - HEARTBEAT_S:
        assert len(set(leaders)) == 1, (set(leaders), pauses.longest_s)
        assert leaders[0].endswith(':8300",200')
        assert after == terms, pauses.longest_s
    assert {machine.name: cluster.consul_pid(machine) for machine in four} == pids
    cluster.wait_ready(four)
    wait_listed_ready(servers[0], [machine.name for machine in four])
