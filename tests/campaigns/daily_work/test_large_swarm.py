"""One service whose 600 tasks each carry 100 variables: the Engine lists over 4 MiB of tasks."""

from __future__ import annotations

import json

import pytest

from tests.lab.bench import agent_load
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios.volumes import CREATE

TASKS = 600
MAX_GROWTH_BYTES = 12e6  # with a spec for each task, it was 57 MB
STACK = """
services:
  web:
    image: shop:1.0
    command: sh -c 'echo release $RELEASE; exec sleep 1d'
    stop_signal: KILL
    volumes: [data:/data]
volumes: {data: {}}
"""


def memory_of(owner) -> dict[str, int]:
    return {name: agent_load.used(each).memory_bytes for name, each in owner.machines.items()}


@pytest.fixture
def large(owner):
    """Yields the agents' memory before the service exists. Its tasks stay pending."""
    server = owner["server1"]
    before = memory_of(owner)
    print("The agents' memory before:", before)
    variables = " ".join(f"--env VARIABLE_{number}={'x' * 70}" for number in range(100))
    nowhere = "--constraint node.hostname==none --label com.docker.stack.namespace=large"
    server.sh(f"{CREATE} --name large_one --replicas {TASKS} {nowhere} {variables} shop:1.0")
    size = "curl -s --unix-socket /run/docker.sock http://engine/tasks | wc -c"
    wait_until(lambda: int(server.sh(size)) > 5 * 2**20, 120, "the tasks")
    yield before
    server.sh("docker service rm large_one")


def test_every_command_works_and_no_agent_keeps_the_listing(owner, large):
    laptop = owner.laptop
    (laptop.home / "small.yaml").write_text(STACK)
    for release in (1, 2):
        laptop.must(f"RELEASE={release} nodeagent deploy demo small.yaml --name small")
    laptop.must("nodeagent rollback demo small --yes")
    assert f"0/{TASKS}" in laptop.must("nodeagent ps demo")
    assert laptop.must("nodeagent ps demo large").count("pending") >= TASKS
    assert "release 1" in laptop.must("nodeagent logs demo small")
    assert "/data" in laptop.must("nodeagent exec demo web -- ls -d /data")
    status = json.loads(laptop.must("nodeagent status demo --json").removesuffix("exit 0"))
    assert any(node["tasks"] for node in status["nodes"])
    assert status["data_faults"] == []
    assert "large_one" in laptop.type("nodeagent diagnose demo")
    laptop.must("nodeagent push demo")

    def is_small() -> bool | Waiting:
        """An agent may be reading a listing right now."""
        growth = {name: size - large[name] for name, size in memory_of(owner).items()}
        print("The agents have grown by:", growth)
        return max(growth.values()) < MAX_GROWTH_BYTES or Waiting(growth)

    wait_until(is_small, 60, "the agents to free the listing", pause_s=1)
    laptop.must("nodeagent undeploy demo small --volumes --yes")
