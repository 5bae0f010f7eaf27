"""Root on a worker has false members join the gossip, under the names of others or as a server."""

from __future__ import annotations

import contextlib
import functools
import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from nodeagent.spec.worker_requests import ADMITTED
from tests.lab.clusters import cluster
from tests.lab.observers.secret_searches import (
    MANAGER_TOKEN,
    PREFIX,
    STRANGER,
    as_server,
    ask,
    foreign_consul,
    managers_secret,
    members,
    own_token,
    raft_peers,
    raft_state,
    search,
    wait_forgotten,
)
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.stolen_keys import (
    Loot,
    catalogued,
    consuls_words,
    granted,
    is_known,
    search_worker,
    wait_said,
)

pytestmark = pytest.mark.in_order


@pytest.fixture(scope="module")
def loot(four: list[Machine]) -> Loot:
    return search_worker(four[-1])


def drop(server: Machine, node: str) -> None:
    """Remove what a request under a name that a test has made up has created."""
    root = own_token(server)
    ask(server, "DELETE", f"kv/{PREFIX}enrol/{node}", token=root)
    for each in as_server(server, "acl/tokens"):
        if f" node {node} " in each["Description"]:
            ask(server, "DELETE", f"acl/token/{each['AccessorID']}", token=root)
    for each in as_server(server, "acl/policies"):
        if each["Name"].endswith(f"-node-{node}"):
            ask(server, "DELETE", f"acl/policy/{each['ID']}", token=root)


def forget(servers: Sequence[Machine], node: str) -> None:
    """Leave nothing of a node that a test has made up."""
    drop(servers[0], node)
    wait_forgotten(servers, node)


def wait_member(server: Machine, name: str, address: str = STRANGER) -> None:
    def joined() -> bool | Waiting:
        found = members(server).get(name, {})
        return (found.get("Addr"), found.get("Status")) == (address, 1) or Waiting(found)

    wait_until(joined, 90, f"{name} at {address} to be a member")


NONSENSE: dict[str, Callable[[Loot], str]] = {
    "no UUID": lambda _: "not-a-uuid",
    "the token of whoever shows none": lambda _: "anonymous",
    "a token that exists": lambda loot: loot.enrolment,
}


def test_a_worker_that_asks_for_nonsense_stops_no_server(
    lab: Lab, four: list[Machine], loot: Loot
) -> None:
    """Under a name that is still free: that one whoever has a worker's user-data can have."""
    server, node = four[0], "worker9"
    before = ask(server, "GET", "acl/token/self", token=loot.enrolment).json()["Policies"]
    try:
        with foreign_consul(lab, node, files=loot.worker):
            wait_member(server, node)
            for text in NONSENSE.values():
                loot.enrol(node, str(uuid.uuid4()), text=text(loot))
                loot.answer_to(server, node)
                cluster.wait_ready(four, 20)
                # Another server may be at work on the same request yet; this waits for its round.
                cluster.on_all(four[:3], "nodeagent apply >/dev/null")
                drop(server, node)
            token, second = str(uuid.uuid4()), str(uuid.uuid4())
            loot.enrol(node, token)
            assert loot.answer_to(server, node) == ADMITTED
            loot.enrol(node, second)
            why = f"a machine named {node} has a token already"
            assert loot.answer_to(server, node) == why
            assert not is_known(server, granted(node, second))
            token = granted(node, token)
            own, others = (f"kv/{PREFIX}nodes/{name}/x" for name in (node, loot.worker.name))
            assert ask(loot.worker, "PUT", own, "x", token=token).text == "true"
            assert ask(loot.worker, "PUT", others, "x", token=token).status == 403
            assert ask(loot.worker, "DELETE", own, token=token).text == "true"
    finally:
        forget(four[:3], node)
    after = ask(server, "GET", "acl/token/self", token=loot.enrolment).json()["Policies"]
    assert after == before
    cluster.wait_ready(four, 60)


def test_a_name_that_no_rule_can_have_stops_no_server(
    lab: Lab, four: list[Machine], loot: Loot
) -> None:
    server, node = four[0], "db.example"
    try:
        with foreign_consul(lab, node, files=loot.worker):
            wait_member(server, node)
            loot.enrol(node, str(uuid.uuid4()))
            loot.enrol("server1", str(uuid.uuid4()))
            assert loot.answer_to(server, "server1"), "the servers go on to the next"
            tokens = [each["Description"] for each in as_server(server, "acl/tokens")]
            assert [each for each in tokens if node in each] == []
            cluster.wait_ready(four, 20)
    finally:
        drop(server, "server1")
        forget(four[:3], node)
    cluster.wait_ready(four, 60)


def test_a_name_in_other_letters_is_the_same_name(
    lab: Lab, four: list[Machine], loot: Loot
) -> None:
    """Consul's catalogue makes no difference between SERVER1 and server1; its rules do."""
    server, node = four[1], "SERVER1"
    token = str(uuid.uuid4())
    try:
        with foreign_consul(lab, node, files=loot.worker):
            wait_member(server, node)
            loot.enrol(node, token)
            loot.enrol("server1", str(uuid.uuid4()))
            assert loot.answer_to(server, "server1") == "server1 is the name of a server"
            assert not is_known(server, granted(node, token)), "who is no node gets no answer"
            moved = {"Node": node, "Address": STRANGER}
            token = granted(node, token)
            assert ask(loot.worker, "PUT", "catalog/register", moved, token=token).status == 403
    finally:
        drop(server, "server1")
        forget(four[:3], node)
        wait_catalogued(server, four[0])


def test_the_name_of_a_server_that_is_down_is_taken(
    lab: Lab, four: list[Machine], loot: Loot
) -> None:
    """Gossip gives the name of a dead member to another address after half a minute."""
    server, down = four[0], four[2]
    token = str(uuid.uuid4())
    down.kill()
    try:
        failed = 4  # hashicorp/serf: MemberStatus
        wait_until(lambda: members(server)[down.name]["Status"] == failed, 60, "its death to show")
        with foreign_consul(lab, down.name, files=loot.worker):
            wait_member(server, down.name)
            loot.enrol(down.name, token)
            assert loot.answer_to(server, down.name) != ADMITTED
            moved = {"Node": down.name, "Address": STRANGER}
            token = granted(down.name, token)
            assert ask(loot.worker, "PUT", "catalog/register", moved, token=token).status == 403
    finally:
        forget(four[:2], down.name)
        down.boot()
        cluster.wait_ready(four)
        wait_catalogued(server, down)
        wait_until(lambda: all(raft_peers(server).values()), 60, "its vote")


def wait_catalogued(server: Machine, machine: Machine) -> None:
    """What was forgotten in a node's name comes back: its Consul looks once a minute."""

    def back() -> bool | Waiting:
        found = catalogued(server, "swarm-manager")
        return (machine.name, machine.address, 2377) in found or Waiting(found)

    wait_until(back, 180, f"{machine.name} to be in the catalogue")


@contextlib.contextmanager
def reading(machine: Machine) -> Iterator[list[int]]:
    """Read through the leader without end; gives the statuses."""
    statuses: list[int] = []
    stop = threading.Event()
    token = own_token(machine)

    def read() -> None:
        while not stop.wait(0.05):
            try:
                said = ask(machine, "GET", f"kv/{PREFIX}swarm/state?consistent", token=token)
                statuses.append(said.status)
            except OSError:
                statuses.append(0)

    thread = threading.Thread(target=read)
    thread.start()
    try:
        yield statuses
    finally:
        stop.set()
        thread.join()


def test_a_worker_that_says_it_is_a_server_gets_nothing(
    lab: Lab, four: list[Machine], loot: Loot
) -> None:
    """Gossip believes it, so it is listed while it runs: as a member, as a peer without a vote
    and among the servers in DNS. No server sends it anything, for its certificate is none's.
    """
    servers = four[:3]
    token = managers_secret(servers[0])
    before = [raft_state(server) for server in servers]
    leader = next(server for server in servers if before[0][0] == f"{server.address}:8300")
    peers = raft_peers(servers[0])
    assert peers == dict.fromkeys((server.name for server in servers), True)
    # A new name each time: of one that was there before, the leader takes note once a minute.
    name = f"intruder-{uuid.uuid4().hex[:4]}"
    try:
        with (
            reading(servers[1]) as statuses,
            foreign_consul(
                lab, name, files=loot.worker, config={"server": True, "bootstrap_expect": 3}
            ) as intruder,
        ):

            def listed() -> bool | Waiting:
                found = raft_peers(servers[0])
                return name in found or Waiting(found)

            wait_until(listed, 30, "the servers to list it")
            peer = intruder.ask("GET", "agent/self").json()["Config"]["NodeID"]
            why = "certificate is valid for worker.lab.consul, not server.lab.consul"
            wait_said(
                functools.partial(consuls_words, leader),
                f"failed to appendEntries to: peer=.*{peer}.*{why}",
            )
            reads_by_then = len(statuses)
            wait_until(lambda: len(statuses) >= reads_by_then + 40, 60, "forty more reads")
            assert raft_peers(servers[0]) == {**peers, name: False}
            assert (name, STRANGER, 8300) in catalogued(servers[0], "consul")
            raft = intruder.ask("GET", "agent/self").json()["Stats"]["raft"]
            assert raft["last_contact"] == "never"
            assert {raft[key] for key in ("applied_index", "last_log_index", "term")} == {"0"}
            for key in (f"{PREFIX}swarm/state", MANAGER_TOKEN):
                said = intruder.ask("GET", f"kv/{key}?stale")
                assert (said.status, said.text) == (500, "No cluster leader")
            written = {path.name for path in intruder.data.rglob("*") if path.is_file()}
            assert "raft.db" in written
            assert search({"join token": token}, intruder.data) == {}
            states = {machine.name: cluster.status(machine)["state"] for machine in four}
            assert set(states.values()) == {"ready"}, states
        assert set(statuses) == {200}
    finally:
        wait_forgotten(servers, name)
    assert raft_peers(servers[0]) == peers
    assert [raft_state(server) for server in servers] == before
    # The control: the same search finds it where a server's Consul keeps it.
    kept = servers[0].state / "consul/data"
    assert {Path(file).name for file in search({"join token": token}, kept)} >= {"raft.db"}
