"""Consul: on this node, and its cluster."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.consul import responses
from nodeagent.machine.model import CONTAINER_ID_PREFIX as CONTAINER
from tests.unit.diagnose.cases import NOW, Case
from tests.unit.diagnose.cases.host import listens
from tests.unit.diagnose.cases.units import due, step

CLOCK: Callable[..., Any] = functools.partial(dict, now=NOW)  # and the rest of the healthy one


def alter(**values: Any) -> Callable[[Any], Any]:
    """A copy of a source with values replaced: `config__values={…}` is ["config"]["values"]."""

    def change(value: Any) -> Any:
        out = copy.deepcopy(value)
        for path, new in values.items():
            at = out
            *parents, last = path.split("__")
            for key in parents:
                at = at[key]
            at[last] = new(at.get(last)) if callable(new) else new
        return out

    return change


def log(*texts: str, is_up: bool = True, ago_s: float = 5.0) -> dict[str, Any]:
    """Consul's log, whose end is as old as `ago_s`, and the clock that goes with it."""
    at = NOW - ago_s
    entries = [{"at": at, "text": text, "count": 3} for text in texts]
    path = "/var/lib/nodeagent/engine/data/containers/c1/c1-json.log"
    source = {"entries": entries, "last": at, "is_up": is_up, "path": path}
    source["damage"] = responses.database_damage(texts)
    return {"consul.log": source, "clock": CLOCK}


ELECTION = "agent.server.raft: heartbeat timeout reached, starting election: last-leader="


def elections(text: str) -> dict[str, Any]:
    """An entry of the log about five elections, 15 s apart."""
    times = [NOW - 15 * number for number in (5, 4, 3, 2, 1)]
    return {"at": times[-1], "text": text, "count": 5, "times": times}


def down(*texts: str, status: str = "restarting", **more: Any) -> dict[str, Any]:
    """A container that is started again and again, and what its log says last."""
    return {
        "consul.agent": {"http": "refused", "listener": {}},
        "consul.led": {},
        "consul.dns": alter(answer="refused"),
        "consul.status": alter(status=status, restarts=7, exit_code=1, state="", pid=0, **more),
        **log(*texts, is_up=False),
    }


def member(number: int, status: str = "alive", **more: Any) -> dict[str, Any]:
    return {
        "name": f"server{number}",
        "address": f"10.10.0.1{number}",
        "status": status,
        "is_server": True,
        "id": f"id-{number}",
        "datacenter": "lab",
        "version": "1.8.7",
        "expect": "3",
        "is_bootstrap": False,
        **more,
    }


def trio(
    *alive: int, leader: str = "", peers: tuple[int, ...] = (1, 2, 3), **own: Any
) -> dict[str, Any]:
    """The first of three servers, what it sees of the others, and who votes."""
    raft = [{"is_voter": True, "id": f"id-{n}", "address": f"10.10.0.1{n}"} for n in peers]
    self = {"node_name": "server1", "address": "10.10.0.11", "server": True, "expect": 3}
    self |= {"datacenter": "lab", "node_id": "id-1", "version": "1.8.7", "dns": [], "raft": raft}
    members = [member(n, "alive" if n in alive else "failed") for n in (1, 2, 3)]
    agent = {
        "http": "ok",
        "errors": {},
        "self": self | {"raft_state": "Follower"} | own,
        "members": members if len(alive) > 1 or peers else members[:1],
        "leader": leader,
        "peers": [f"10.10.0.1{n}:8300" for n in peers],
        "names": {},
    }
    return {
        "spec": alter(servers=3, join=["10.10.0.11", "10.10.0.12", "10.10.0.13"]),
        "consul.agent": agent,
        "consul.led": alter(leader=leader) if leader else {},
        **log(),
    }


def with_trio(changes: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {**changes, **more}


def member_of(changes: dict[str, Any], number: int, **values: Any) -> dict[str, Any]:
    out = copy.deepcopy(changes["consul.agent"])
    out["members"][number - 1] |= values
    return {**changes, "consul.agent": out}


JOIN_KEY = "* Failed to join 10.10.0.12: No installed keys could decrypt the message"
HEARD_KEY = (
    "agent.server.memberlist.lan: memberlist: failed to receive: No installed keys could decrypt "
    "the message from=10.10.0.13"
)
HUNG = {"program": "consul", "pid": 632, "state": "S", "ticks": 9, "busy_percent": 0}
START = 'agent: Error starting agent: error="'


def hangs(**listener: Any) -> dict[str, Any]:
    agent = {"http": "timeout", "listener": {**HUNG, **listener}}
    return {"consul.agent": agent, "consul.led": {}, "consul.dns": alter(answer="timeout"), **log()}


def file(**changes: Any) -> dict[str, Any]:
    return {"consul.files": alter(**changes)}


KEYS_DUE = due("secrets", f"write {paths.CONSUL_KEYS}", paths.CONSUL_KEYS)
TOKENS_DUE = due("secrets", f"write {paths.CONSUL_TOKENS}", paths.CONSUL_TOKENS)
CONFIG_DUE = due("consul", f"write {paths.CONSUL_CONFIG}", paths.CONSUL_CONFIG)
CANDIDATE_DUE = due("consul", f"write {paths.CONSUL_CANDIDATE}", paths.CONSUL_CANDIDATE)
ISSUE = "issue a certificate for server-d1.server.lab.consul"
FORGOTTEN = {
    **step("members", "done"),
    "notice": "Consul has lost its data, or these workers' tokens: worker-d1; restore its snapshot",
    "detail": "Consul has lost its data, or these workers' tokens: worker-d1",
}

ON_THIS_NODE = (
    Case(
        "not-json",
        "consul.config",
        "consul.json is not JSON: Expecting property name",
        {
            **down(
                "==> failed to parse /consul/config/consul.json: invalid character '}' looking for "
                "beginning of object key string"
            ),
            **file(
                config={
                    "problem": "is not JSON: Expecting property name: line 41 column 1 (char 936)"
                }
            ),
        },
    ),
    Case(
        "gone-but-runs",
        "consul.config",
        "is not there; Consul still runs",
        file(config={"problem": "is not there"}),
    ),
    Case(
        "keys-gone",
        "consul.config",
        "keys.json is not what the agent would write",
        {**down("==> encrypt has invalid key"), **KEYS_DUE},
    ),
    Case(
        "started-without-keys",
        "consul.config",
        "keys.json",
        {
            **KEYS_DUE,
            "consul.agent": alter(self=None, errors={"self": "403 ACL not found"}),
        },
    ),
    Case("other-values", "consul.config", "consul.json", CANDIDATE_DUE),
    Case(
        "other-join",
        "consul.config",
        "consul.json",
        {
            **CANDIDATE_DUE,
            "consul.agent": alter(leader="", peers=None, members=lambda old: old[:1]),
            "consul.led": {},
        },
        role="worker",
    ),
    Case(
        "unknown-key",
        "consul.config",
        "consul.json",
        {
            **down(
                "==> failed to parse /consul/config/consul.json: 1 error occurred:",
                "* invalid config key retry_joinn",
            ),
            **CONFIG_DUE,
        },
    ),
    Case(
        "refused",
        "consul.container",
        "Consul does not start: encrypt has invalid key",
        down("==> encrypt has invalid key: illegal base64 data at input byte 4"),
    ),
    Case(
        "raft-damaged",
        "consul.disk",
        "its raft database or snapshot is damaged",
        down(START + 'Failed to start Consul server: Failed to start Raft: invalid database"'),
    ),
    Case(
        "snapshot-not-allowed",
        "consul.disk",
        "it has no permission",
        down(
            'failed to open state file: error="open state.bin: permission denied"',
            START + 'Failed to start Raft: failed to load any existing snapshots"',
        ),
    ),
    Case(
        "raft-setting-is-no-damage",
        "consul.container",
        "SnapshotInterval is too low",
        down(START + 'Failed to start Raft: SnapshotInterval is too low"'),
    ),
    Case(
        "read-only",
        "consul.disk",
        "its file system is read-only",
        down(
            "==> failed to setup node ID: failed to write NodeID to disk: open "
            "/consul/data/node-id: read-only file system"
        ),
    ),
    Case(
        "full-while-it-runs",
        "consul.disk",
        "the disk is full",
        log(
            "agent.server.raft: failed to commit logs: error=write /consul/data/raft/raft.db: no "
            "space left on device"
        ),
    ),
    Case(
        "not-an-address-of-ours",
        "consul.config",
        "consul.json",
        {
            **down(
                START + "Failed to start Consul server: Failed to start RPC layer: listen tcp "
                '10.99.0.1:8300: bind: cannot assign requested address"'
            ),
            **CONFIG_DUE,
        },
    ),
    Case(
        "several-addresses",
        "consul.container",
        "Multiple private IPv4 addresses",
        down(
            "==> Multiple private IPv4 addresses found. Please configure one with 'bind' and/or "
            "'advertise'."
        ),
    ),
    Case(
        "rpc-port-taken",
        "consul.bind",
        "port 8300, which Consul needs, is taken by another program",
        down(
            START + "Failed to start Consul server: Failed to start RPC layer: listen tcp "
            '10.10.6.11:8300: bind: address already in use"',
        ),
    ),
    Case(
        "expired",
        "consul.tls",
        "Consul's certificate (node.pem) expired 2.0 days ago",
        file(certificate__not_after=NOW - 2 * 86400) | {"clock": CLOCK},
    ),
    Case(
        "not-yet",
        "consul.tls",
        "not valid yet",
        due("secrets", f"{ISSUE}: the current one is not valid yet", paths.CONSUL_CERTIFICATE),
    ),
    Case("other-key", "consul.tls", "has no key, or another", file(certificate__has_key=False)),
    Case(
        "other-ca",
        "consul.tls",
        "from another CA",
        due("secrets", f"{ISSUE}: the current one is from another CA", paths.CONSUL_CERTIFICATE),
    ),
    Case(
        "other-names",
        "consul.tls",
        "is for another server",
        due("secrets", f"{ISSUE}: the current one is for another server", paths.CONSUL_CERTIFICATE),
    ),
    Case(
        "unreadable",
        "consul.tls",
        "there is none",
        {
            **down("==> Failed to load cert/key pair: open /consul/config/node.pem: no such file"),
            **file(certificate=None),
            **due("secrets", f"{ISSUE}: there is none", paths.CONSUL_CERTIFICATE),
        },
    ),
    Case(
        "soon",
        "consul.tls",
        "expires in 2.0 days and is not renewed",
        file(certificate__not_before=NOW - 28 * 86400, certificate__not_after=NOW + 2 * 86400)
        | {"clock": CLOCK},
    ),
    Case(
        "refused-by-others",
        "consul.tls",
        "server2 refuses this node's certificate: bad certificate",
        with_trio(
            trio(1, 2, 3),
            **log(
                'agent.server.raft: failed to make requestVote RPC: target="{Voter id-2 '
                '10.10.0.12:8300}" error="remote error: tls: bad certificate"'
            ),
        ),
    ),
    Case(
        "of-another-server",
        "consul.tls",
        "this node refuses the certificate of server3: certificate has expired or is not yet valid",
        with_trio(
            trio(1, 2, 3, peers=()),
            **log(
                "agent.server: Failed to confirm peer status for server (will retry).: "
                'server=server3 retry_interval=4s error="rpc error getting client: failed to get '
                'conn: x509: certificate has expired or is not yet valid"',
                ago_s=900,
            ),
        ),
    ),
    Case(
        "of-another-server-in-a-newer-wording",
        "consul.tls",
        "this node refuses the certificate of server3: certificate signed by unknown authority",
        with_trio(
            trio(1, 2, 3, peers=()),
            **log(
                'agent.server.raft: failed to make requestVote RPC: target="{Voter id-3 '
                '10.10.0.13:8300}" error="tls: failed to verify certificate: x509: certificate '
                'signed by unknown authority"'
            ),
        ),
    ),
    Case(
        "stopped",
        "consul.container",
        "Consul's container is exited: exit status 0",
        down(status="exited") | {"consul.status": alter(status="exited", exit_code=0, restarts=0)},
    ),
    Case("gone", "consul.container", "there is no Consul container", down(status="absent")),
    Case(
        "paused",
        "consul.container",
        "is paused",
        hangs() | {"consul.status": alter(status="paused")},
    ),
    Case(
        "authorities-cut-off",
        "consul.tls",
        "ca.pem",
        down("==> Couldn't parse PEM -----BEGIN CERTIFICATE-----")
        | due("secrets", f"write {paths.CONSUL_AUTHORITIES}", paths.CONSUL_AUTHORITIES),
    ),
    Case(
        "lost",
        "consul.container",
        "Consul has ended, and the System Engine has not noticed",
        down(status="lost"),
    ),
    Case(
        "killed",
        "consul.container",
        "killed for memory",
        down(status="exited", is_oom=True),
    ),
    Case(
        "own-message",
        "consul.container",
        "Consul does not start: something new",
        down(START + 'something new"'),
    ),
    Case(
        "ends-again-and-again",
        "consul.container",
        "Consul has exited 4 times, last 9 s ago",
        {"consul.status": alter(restarts=4, age_s=9)},
    ),
    Case(
        "engine-hangs",
        "consul.container",
        "the System Engine, in which Consul runs, does not answer: timeout",
        {"consul.status": {"kind": "container", "engine": "timeout"}},
    ),
    Case(
        "unit-failed",
        "unit.consul",
        "Consul is stopped, and nothing starts it",
        {
            **down(),
            "spec": alter(runtime="binary"),
            "consul.status": {
                "kind": "unit",
                "status": "failed",
                "exit_code": 1,
                "restarts": 5,
                "pid": 0,
                "state": "",
                "ticks": 0,
            },
        },
    ),
    Case(
        "stopped", "consul.http", "is stopped by a signal: consul (process 632)", hangs(state="T")
    ),
    Case("busy", "consul.http", "uses 180 % of a CPU", hangs(state="R", busy_percent=180)),
    Case("disk", "consul.http", "waits for a disk", hangs(state="D")),
    Case("hangs", "consul.http", "Consul hangs: consul (process 632)", hangs()),
    Case(
        "published-by-a-service",
        "consul.bind",
        "the Swarm's service web publishes port 8300 and receives the traffic for Consul",
        {"consul.ingress": {"8300": "web"}},
    ),
    Case(
        "published-by-a-service-whose-docker-proxy-listens",
        "consul.bind",
        "the Swarm's service web publishes port 8300 and receives the traffic for Consul",
        {"consul.ingress": {"8300": "web"}, **listens(8300, "docker-proxy")},
    ),
    Case(
        "published-by-a-service-that-a-worker-cannot-name",
        "consul.bind",
        "a service of the Swarm publishes port 8500 and receives the traffic for Consul",
        {
            "consul.ingress": {"8500": ""},
            "consul.agent": {"http": "foreign", "listener": {**HUNG}},
            "consul.led": {},
        },
    ),
    Case(
        "foreign",
        "consul.http",
        "127.0.0.1:8500 belongs to nginx (process 9), not to Consul",
        {
            **down(START + 'listen tcp 127.0.0.1:8500: bind: address already in use"'),
            "consul.agent": {"http": "foreign", "listener": {**HUNG, "program": "nginx", "pid": 9}},
        },
    ),
    Case(
        "silent-holder",
        "consul.http",
        "port 8500, which Consul needs, is taken by another program",
        down(
            START + 'listen tcp 127.0.0.1:8500: bind: address already in use"',
        ),
    ),
    Case(
        "another-consul",
        "consul.http",
        "another Consul runs here already: node server-d1",
        {
            "steps": [
                step(
                    "consul",
                    "blocked",
                    "another Consul runs here already: node server-d1",
                    "other-consul-running",
                )
            ],
            "consul.status": alter(status="restarting", restarts=7),
            **log(START + 'listen tcp 127.0.0.1:8500: bind: address already in use"'),
        },
    ),
    Case(
        "refused",
        "consul.http",
        "Consul does not answer on 127.0.0.1:8500: refused",
        {"consul.agent": {"http": "refused", "listener": {}}, "consul.led": {}},
    ),
)

CLUSTER = (
    Case(
        "spec-is-wrong",
        "consul.dc",
        "this node is in datacenter 'lab', not that of server2 (datacenter 'dc1')",
        with_trio(
            trio(1, peers=()),
            **log("* Failed to join 10.10.0.12: Member 'server2' part of wrong datacenter 'dc1'"),
        ),
    ),
    Case(
        "stranger-knocks",
        "consul.dc",
        "not that of server9 (datacenter 'dc1')",
        log(
            "agent.server.memberlist.lan: memberlist: Failed push/pull merge: Member 'server9' "
            "part of wrong datacenter 'dc1' from=10.10.0.19"
        ),
    ),
    Case(
        "clone",
        "consul.nodeid",
        "server9 has the Consul node id of this node: a copied disk",
        log(
            "agent.server.memberlist.lan: memberlist: Failed push/pull merge: Member 'server9' has "
            "conflicting node ID 'id-1' with this agent's ID from=10.10.0.19"
        ),
    ),
    Case(
        "twins",
        "consul.nodeid",
        "members have the same Consul node id, from a copied disk: server2 (10.10.0.12), server3",
        member_of(trio(1, 2, 3, peers=()), 3, id="id-2"),
    ),
    Case(
        "same-name",
        "consul.nodename",
        "another machine is called server-d1 too: 10.10.0.13",
        log(
            "agent.server.serf.lan: serf: Node name conflicts with another node at "
            "10.10.0.13:8301. Names must be unique! (Resolution enabled: false)"
        ),
    ),
    Case(
        "others-of-one-name",
        "consul.nodename",
        "two machines have the same name: 10.9.0.1, 10.9.0.3",
        log(
            "agent.server.serf.lan: serf: Name conflict for 't1' both 10.9.0.1:8301 and "
            "10.9.0.3:8301 are claiming"
        ),
    ),
    Case(
        "keyring-of-another",
        "consul.gossip",
        "keeps other gossip keys",
        {
            "steps": [
                step(
                    "secrets",
                    "blocked",
                    f"Consul keeps other gossip keys in {paths.CONSUL_KEYRING}",
                    "other-gossip-key",
                )
            ]
        },
    ),
    Case(
        "this-node-is-odd",
        "consul.gossip",
        "is not that of 10.10.0.12, 10.10.0.13",
        with_trio(trio(1, peers=()), **log(JOIN_KEY, HEARD_KEY)),
    ),
    Case(
        "this-node-is-odd-and-raft-still-works",
        "consul.gossip",
        "is not that of server2 (10.10.0.12), server3 (10.10.0.13)",
        with_trio(trio(1, leader="10.10.0.12:8300"), **log(JOIN_KEY, HEARD_KEY)),
    ),
    Case(
        "another-is-odd",
        "consul.gossip",
        "server3 (10.10.0.13): another gossip key than this node and 1 others",
        with_trio(trio(1, 2, peers=()), **log(HEARD_KEY)),
    ),
    Case(
        "another-is-odd-and-there-is-a-leader",
        "consul.gossip",
        "server3 (10.10.0.13): another gossip key",
        with_trio(trio(1, 2, leader="10.10.0.12:8300"), **log(HEARD_KEY)),
    ),
    Case(
        "another-is-plain",
        "consul.gossip",
        "does not encrypt gossip",
        with_trio(
            trio(1, 2, leader="10.10.0.12:8300"),
            **log(
                HEARD_KEY.replace(
                    "No installed keys could decrypt the message",
                    "Encryption is configured but remote state is not encrypted",
                )
            ),
        ),
    ),
    Case(
        "tokens-gone",
        "consul.acl",
        "tokens.json",
        {
            **TOKENS_DUE,
            "consul.agent": alter(self=None, members=[], errors={"self": "403 Permission denied"}),
            "consul.led": alter(token="403 ACL not found", policies=[]),
        },
    ),
    Case(
        "unknown",
        "consul.acl",
        "Consul does not know this node's token, or has lost all its data: 403 ACL not found",
        {"consul.led": {"leader": "10.10.6.11:8300", "token": "403 ACL not found"}},
        role="worker",
    ),
    Case(
        "workers-forgotten",
        "consul.acl",
        "Consul has lost its data, or these workers' tokens: worker-d1",
        {"steps": [FORGOTTEN]},
    ),
    Case(
        "workers-forgotten-since-its-database-was-replaced",
        "consul.acl",
        "Consul has lost its data, or these workers' tokens: worker-d1",
        {
            "steps": [FORGOTTEN],
            **log(START + 'Failed to start Consul server: Failed to start Raft: invalid database"'),
        },
    ),
    Case(
        "no-pair",
        "consul.container",
        "Failed to load cert/key pair",
        down("==> Failed to load cert/key pair: tls: failed to find any PEM data"),
    ),
    Case("recovery-differs", "consul.acl", "tokens.json", TOKENS_DUE),
    Case(
        "recovery-refused",
        "consul.acl",
        "refuses this node's recovery token: 403",
        {"consul.agent": alter(self=None, errors={"self": "403 ACL not found"})},
    ),
    Case("nothing-allowed", "consul.acl", "no members at all", {"consul.agent": alter(members=[])}),
    Case(
        "agent-token",
        "consul.acl",
        "may not register this node",
        log("agent: Node info update blocked by ACLs: node=id-1 accessorID="),
    ),
    Case(
        "two-met",
        "consul.split",
        "two clusters have met, each with its own leader: ",
        {
            "consul.agent": alter(
                members=lambda old: [*old, member(2, is_bootstrap=True, expect="")],
            )
        },
    ),
    Case(
        "no-voter",
        "consul.split",
        "servers in gossip that are not among raft's 1: server2 (10.10.0.12)",
        {"consul.agent": alter(members=lambda old: [*old, member(2)])},
    ),
    Case(
        "other-cluster",
        "consul.split",
        "this node belongs to cluster 'demo', but its Consul has others: worker-d1 (blue)",
        {
            "consul.led": alter(
                nodes=lambda old: [{**old[0]}, {**old[1], "cluster": "blue"}],
            )
        },
    ),
    Case(
        "one-of-three",
        "consul.bootstrap",
        "1 of 3 servers are here, not seen: 10.10.0.12, 10.10.0.13",
        trio(1, peers=()),
    ),
    Case(
        "joins-by-name",
        "consul.bootstrap",
        "not seen: 10.10.0.12",
        with_trio(trio(1, peers=()), spec=alter(servers=3, join=["0.a.example", "10.10.0.12"])),
    ),
    Case(
        "expect-differs",
        "consul.bootstrap",
        "expect different numbers of servers, so the cluster cannot start: "
        "server1: 3, server2: 3, server3: 2",
        member_of(trio(1, 2, 3, peers=()), 3, expect="2"),
    ),
    Case("all-here", "consul.bootstrap", "though all 3 servers see", trio(1, 2, 3, peers=())),
    Case(
        "two-dead",
        "consul.quorum",
        "1 of 3 servers answer, missing: server2 (10.10.0.12), server3 (10.10.0.13)",
        trio(1),
    ),
    Case(
        "new-addresses",
        "consul.quorum",
        "addresses have changed: server2 from 10.10.0.12 to 10.10.0.22",
        member_of(trio(1, 2), 2, address="10.10.0.22"),
    ),
    Case("none-leads", "consul.quorum", "2 of 3 servers see each other and elect no", trio(1, 2)),
    Case(
        "not-of-raft",
        "consul.quorum",
        "this server (10.10.0.11) is not one of raft's: 10.10.0.12, 10.10.0.13",
        trio(1, peers=(2, 3)),
    ),
    Case(
        "worker-alone",
        "consul.quorum",
        "this worker sees no server alive: server-d1 (10.10.6.11)",
        {
            "consul.agent": alter(
                leader="",
                peers=None,
                errors={"leader": "500 No known Consul servers"},
                members=lambda old: [
                    {**each, "status": "failed"} if each["is_server"] else each for each in old
                ],
            ),
            "consul.led": {},
        },
        role="worker",
    ),
    Case(
        "worker-sees-no-leader",
        "consul.quorum",
        "the servers have no leader, or do not answer this worker: server-d1 (10.10.6.11)",
        {"consul.agent": alter(leader="", peers=None), "consul.led": {}},
        role="worker",
    ),
    Case(
        "calls-fail",
        "consul.quorum",
        "1 of 3 servers answer, missing: server2 (10.10.0.12), server3 (10.10.0.13)",
        with_trio(
            trio(1, 2),
            **log(
                'agent.server.raft: failed to make requestVote RPC: target="{Voter id-2 '
                '10.10.0.12:8300}" error="dial tcp 10.10.0.11:0->10.10.0.12:8300: i/o timeout"'
            ),
        ),
    ),
    Case(
        "udp-filtered",
        "consul.members",
        "gossip with worker-d1 passes over TCP but not over UDP, port 8301",
        {
            **log(),
            "consul.log": {
                "entries": [
                    {
                        "at": NOW - 3,
                        "text": "agent.server.memberlist.lan: memberlist: Was able to connect to "
                        "worker-d1 but other probes failed, network may be misconfigured",
                        "count": 9,
                    }
                ],
                "last": NOW,
                "is_up": True,
            },
        },
    ),
    Case(
        "worker-failed",
        "consul.members",
        "1 of 2 members failed: worker-d1 (10.10.6.21)",
        {
            "consul.agent": alter(
                members=lambda old: [
                    each if each["is_server"] else {**each, "status": "failed"} for each in old
                ]
            )
        },
    ),
    Case(
        "sick",
        "consul.autopilot",
        "unhealthy servers: server2 (alive, last contact 3.2s); 0 more may fail",
        {
            "consul.led": alter(
                autopilot={
                    "is_healthy": False,
                    "tolerance": 0,
                    "servers": [
                        {
                            "name": "server2",
                            "address": "10.10.0.12:8300",
                            "is_healthy": False,
                            "is_voter": True,
                            "last_contact": "3.2s",
                            "serf": "alive",
                            "version": "1.8.7",
                        }
                    ],
                }
            )
        },
    ),
    Case(
        "no-spare",
        "consul.autopilot",
        "none of the 4 servers may fail now",
        {"consul.led": alter(autopilot__servers=lambda old: old * 4, autopilot__tolerance=0)},
    ),
    Case(
        "recovered",
        "consul.autopilot",
        "`recover` has left 1 of 3 servers, missing: b, c",
        {"consul.led": alter(lost_servers='{"servers": 3, "logins": {"b": ["b"], "c": ["c"]}}')},
    ),
    Case(
        "too-few",
        "consul.autopilot",
        "raft has 1 servers, the spec says 3",
        {"spec": alter(servers=3)},
    ),
    Case(
        "minor",
        "consul.version",
        "Consul's versions differ: 1.15: worker-d1; 1.8: server-d1",
        {
            "consul.agent": alter(
                members=lambda old: [
                    each if each["is_server"] else {**each, "version": "1.15.2"} for each in old
                ]
            )
        },
    ),
    Case(
        "agents",
        "consul.version",
        "nodeagent's versions differ: 0.1.0, 0.2.0",
        {"consul.led": alter(nodes=lambda old: [{**old[0]}, {**old[1], "version": "0.2.0"}])},
    ),
    Case(
        "elections-called-here",
        "consul.elections",
        "this server calls for elections again and again",
        {"consul.log": alter(entries=[elections(f"{ELECTION}10.10.0.12:8300")])},
    ),
    Case(
        "elections-called-elsewhere",
        "consul.elections",
        "10.10.0.99 calls for elections again and again",
        {
            "consul.log": alter(
                entries=[
                    elections(
                        "agent.server.raft: rejecting vote request since we have a leader: "
                        "from=10.10.0.99:8300 leader=10.10.0.11:8300"
                    )
                ]
            )
        },
    ),
    Case("hidden", "consul.dns", "knows no servers", {"consul.dns": alter(answer="NXDOMAIN")}),
    Case("fails", "consul.dns", "says SERVFAIL", {"consul.dns": alter(answer="SERVFAIL")}),
    Case("refused", "consul.dns", "says refused", {"consul.dns": alter(answer="refused")}),
    Case(
        "port-taken",
        "consul.dns",
        "port 8600, which Consul needs, is taken by another program",
        down(
            START + "2 errors occurred:",
            "* listen udp 127.0.0.1:8600: bind: address already in use",
            "* listen tcp 127.0.0.1:8600: bind: address already in use",
        ),
    ),
    Case(
        "missing",
        "consul.services",
        "register service nodeagent",
        due("services", "register service nodeagent in Consul"),
    ),
    Case(
        "late",
        "consul.services",
        "nodeagent of this node is critical in Consul: the agent has not renewed its check",
        {
            "consul.led": alter(
                services=lambda old: {
                    **old,
                    "nodeagent:nodeagent": {"status": "critical", "output": "TTL expired"},
                }
            )
        },
    ),
    Case(
        "missing",
        "consul.containers",
        "Consul does not have web, which container web.1:80 offers",
        {
            "consul.led": alter(containers=[]),
            "containers": {"services": {f"{CONTAINER}web.1:80": "web"}, "unchanged_s": 60.0},
        },
    ),
    Case(
        "gone",
        "consul.containers",
        "Consul sends clients to container web.1:80, which does not run",
        {
            "consul.led": alter(containers=[f"{CONTAINER}web.1:80"]),
            "containers": {"services": {}, "unchanged_s": 60.0},
        },
    ),
    Case(
        "wrong-name",
        "consul.containers",
        "port 80 of shop is not in Consul",
        {
            "containers": {
                "services": {},
                "complaints": ["port 80 of shop is not in Consul: its name has to be shorter"],
                "unchanged_s": 60.0,
            },
        },
    ),
)
CASES = ON_THIS_NODE + CLUSTER
