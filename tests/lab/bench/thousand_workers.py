"""What up to a thousand workers cost their three servers.

The servers are real, with their agents. So is one worker, whose agent's requests at rest are
recorded. `replayed_workers.py` replays them for workers that are not there, each with a token, keys
and an entry in Consul's catalogue of its own. It asks the servers by HTTP where a worker's own
Consul would pass the request on. These workers do not gossip, and are in no Swarm.
"""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import IO, Any

from nodeagent.core import paths
from tests.lab.bench import agent_load
from tests.lab.clusters import cluster
from tests.lab.rig.lab import Lab, Machine

PREFIX = "nodeagent/demo/"
#: What a worker's own Consul answers by itself.
LOCAL = "/v1/agent/"
Request = tuple[str, str, Any]
CHANGES = 5  # whose way to all nodes is timed


class Crowd:
    """The workers that are not there, in the network of one server."""

    def __init__(self, server: Machine) -> None:
        command = ("nsenter", "--net", "--target", str(server.leader), sys.executable)
        self._process = subprocess.Popen(
            [*command, "-m", "tests.lab.bench.replayed_workers"],
            cwd=cluster.PROJECT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def ask(self, **command: Any) -> Any:
        _send(self._process.stdin, command)
        answer = json.loads(self._process.stdout.readline())
        if answer["failed"]:
            raise RuntimeError(f"{answer['failed']} requests failed")
        return answer["answer"]

    def end(self) -> None:
        self._process.kill()
        self._process.wait()


def _send(pipe: IO[str], command: Any) -> None:
    pipe.write(json.dumps(command) + "\n")
    pipe.flush()


@contextlib.contextmanager
def booted(lab: Lab) -> Iterator[list[Machine]]:
    """Three servers that do not look for workers which are gone, and a worker."""
    nodes = {**cluster.SERVERS, **dict([next(iter(cluster.WORKERS.items()))])}
    file = cluster.cluster_file(lab, reaper={"after": "never"})
    with cluster.ready(cluster.make(lab, file, nodes)) as machines:
        yield machines


@dataclass(frozen=True)
class Record:
    """What a worker's agent asked of the servers: method, path and body of each request."""

    start: Sequence[Request]  # from a boot until the node was ready
    minute: Sequence[Request]  # at rest


def record(worker: Machine) -> Record:
    """Have a worker boot, and then rest for a minute, and record both."""
    agent_load.count([worker])
    worker.reboot()
    cluster.wait_ready([worker])
    start = _of_servers(worker, agent_load.asked(worker))
    time.sleep(agent_load.SETTLE_S)  # no agent tells that it is at rest
    known = len(agent_load.asked(worker))
    time.sleep(60)  # it is the record
    minute = _of_servers(worker, agent_load.asked(worker)[known:])
    worker.sh(cluster.DRIVE_NO_MORE)
    cluster.wait_ready([worker])
    return Record(start, minute)


def _of_servers(worker: Machine, lines: Sequence[str]) -> list[Request]:
    """Return those of an agent's requests that its own Consul passes on to the servers."""
    requests: list[Request] = []
    for line in lines:
        request = re.fullmatch(r"consul (GET|PUT) (\S+)( .*)?", line)
        if request is None or request[2].startswith(LOCAL) or "index=" in request[2]:
            continue
        body = None
        if request[2].startswith("/v1/txn"):  # the bodies are not recorded; it reads these
            own = (f"nodes/{worker.name}/", f"enrol/{worker.name}", "engine-restart")
            reads = (f"{PREFIX}{path}" for path in ("worker/", *own))
            body = [{"KV": {"Verb": "get-tree", "Key": path}} for path in reads]
        requests.append((request[1], request[2], body))
    return requests


def likeness(server: Machine, worker: Machine) -> dict[str, Any]:
    """What Consul has of a real worker, for others that are like it."""
    admin = json.loads(server.read(str(paths.CONSUL_TOKENS)))["token"]

    def ask(path: str) -> Any:
        url = f"http://127.0.0.1:8500/v1/{path}"
        return json.loads(server.run("curl", "-sSf", "-H", f"X-Consul-Token: {admin}", url).stdout)

    policies = {policy["Name"]: policy["ID"] for policy in ask("acl/policies")}
    [name] = [name for name in policies if name.endswith(f"-node-{worker.name}")]
    [service] = ask(f"catalog/service/nodeagent?filter=Node=={worker.name}")
    return {
        "name": worker.name,
        "rules": ask(f"acl/policy/{policies[name]}")["Rules"],
        "keys": [
            {"Key": row["Key"], "Value": row["Value"]}
            for row in ask(f"kv/{PREFIX}nodes/{worker.name}/?recurse=1")
        ],
        "entry": {
            "Service": {
                "ID": service["ServiceID"],
                "Service": "nodeagent",
                "Tags": service["ServiceTags"],
                "Meta": service["ServiceMeta"],
            },
            "Check": {
                "Name": "ready",
                "ServiceID": service["ServiceID"],
                "Status": "passing",
                "Output": "ready: worker in Swarm x; 3 of 3 servers",
            },
        },
    }


def measure(
    servers: Sequence[Machine],
    worker: Machine,
    counts: Sequence[int],
    rest_s: float,
    record: Record,
) -> Iterator[tuple[int, str, list[float]]]:
    """Yield how many workers there are, a quantity with its unit, and a value for each server."""
    crowd = Crowd(servers[1])
    admin = json.loads(servers[0].read(str(paths.CONSUL_TOKENS)))["token"]
    like = likeness(servers[0], worker)
    pids = {server.name: cluster.consul_pid(server) for server in servers}
    known = 0
    try:
        for count in sorted(counts):
            names = [f"w{number}" for number in range(known, count)]
            known = count
            began = time.monotonic()
            crowd.ask(join=names, admin=admin, like=like, prefix=PREFIX)
            if names:
                each_ms = 1000 * (time.monotonic() - began) / len(names)
                yield count, "to make a worker known to Consul, ms", [each_ms]
            before = [agent_load.processor_s(server, pids[server.name]) for server in servers]
            boot_s = crowd.ask(start=record.start, like=worker.name)
            yield count, "all boot at once: until the last has its answers, s", [boot_s]
            after = [agent_load.processor_s(server, pids[server.name]) for server in servers]
            used = [end - start for start, end in zip(before, after, strict=True)]
            yield count, "a server's Consul: processor time for that, s", used
            crowd.ask(begin=record.minute, like=worker.name)
            yield from _writes(crowd, servers, pids, admin, count)
            yield from _load(servers, pids, count, rest_s)
    finally:
        crowd.end()


def _writes(
    crowd: Crowd, servers: Sequence[Machine], pids: dict[str, int], admin: str, count: int
) -> Iterator[tuple[int, str, list[float]]]:
    """Write a key that all workers watch: time its way to the last one, and the servers' work."""

    def consuls_s() -> float:
        return sum(agent_load.processor_s(server, pids[server.name]) for server in servers)

    url = f"http://127.0.0.1:8500/v1/kv/{PREFIX}worker/bench"
    times_s, used_s = [], []
    for number in range(CHANGES):
        text = f"{count} {number}"
        before_s, began = consuls_s(), time.time()
        servers[0].run("curl", "-sSf", "-XPUT", "-d", text, "-H", f"X-Consul-Token: {admin}", url)
        times_s.append(max(crowd.ask(changed=text)) - began)
        used_s.append(consuls_s() - before_s)
    yield count, "one write: until it has reached all, s", times_s
    yield count, "one write: processor time of the three Consuls, s", used_s


def _load(
    servers: Sequence[Machine], pids: dict[str, int], count: int, seconds: float
) -> Iterator[tuple[int, str, list[float]]]:
    """Watch the servers' Consuls and agents for so long."""
    before = [agent_load.processor_s(server, pids[server.name]) for server in servers]
    agents = agent_load.at_rest(servers, seconds)
    after = [agent_load.processor_s(server, pids[server.name]) for server in servers]
    shares = [100 * (end - start) / seconds for start, end in zip(before, after, strict=True)]
    yield count, "a server's Consul: processor, % of one", shares
    memory = []
    for server in servers:
        status = cluster.inside(server, f"/proc/{pids[server.name]}/status").read_text("utf-8")
        resident = re.search(r"VmRSS:\s+(\d+) kB", status)
        assert resident is not None
        memory.append(int(resident[1]) * 1024 / 1e6)
    yield count, "a server's Consul: memory, MB", memory
    yield count, "a server's agent: processor, % of one", agents["processor, % of one"]
    yield count, "a server's agent: memory, MB", agents["memory, MB"]
