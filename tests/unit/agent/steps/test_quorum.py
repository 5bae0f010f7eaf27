"""Consul's quorum: facts in, plan out."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.converge.markers import GracePeriod
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import quorum
from nodeagent.agent.steps.quorum import QuorumState
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import Member
from nodeagent.spec.spec import NodeSpec
from tests.unit.clusters.native import cluster, converge
from tests.unit.expect import plan_lines
from tests.unit.fakes import World, make_spec

SELF = Member("server11", "10.10.0.11", alive=True, server=True)
SECOND = Member("server12", "10.10.0.12", alive=True, server=True)
THIRD = Member("server13", "10.10.0.13", alive=True, server=True)
WORKER = Member("worker21", "10.10.0.21", alive=True, server=False)
JOIN = ("10.10.0.11", "10.10.0.12", "10.10.0.13")
ALONE = QuorumState("10.10.0.11", "", (SELF,), join_addresses=JOIN)
LED = QuorumState("10.10.0.11", "10.10.0.12:8300", (SELF, SECOND, THIRD))
BY_NAME = make_spec(join="[servers.example.com]")
TWO_NAMES = make_spec(join="[one.example.com, two.example.com]")
MIXED = make_spec(join="[10.10.0.12, servers.example.com]")
CLOUD = make_spec(join="['provider=digitalocean region=nyc3 tag_name=demo']")


def legacy_acls_at(now_s: float) -> GracePeriod:
    return GracePeriod(paths.CONSUL_LEGACY_ACLS, "10.0 legacy", now_s)


def alone_at(now_s: float) -> GracePeriod:
    return GracePeriod(paths.CONSUL_ALONE, "10.0 alone", now_s)


@pytest.mark.parametrize(
    ("spec", "state", "plan"),
    [
        pytest.param(
            make_spec(),
            replace(LED, servers_by_srv=("server11", "server12", "server13")),
            ["done 3 of 3 servers, leader 10.10.0.12"],
            id="all-there",
        ),
        pytest.param(
            make_spec(),
            replace(LED, is_token_known=None),
            ["do write /run/nodeagent/consul-legacy-acls"],
            id="a-leader-that-has-only-just-come",
        ),
        pytest.param(
            make_spec(),
            replace(LED, is_token_known=None, legacy_acls_grace=legacy_acls_at(69.0)),
            ["wait Consul to start its ACL system"],
            id="legacy-acl-mode-for-a-while",
        ),
        pytest.param(
            make_spec(),
            replace(LED, is_token_known=None, legacy_acls_grace=legacy_acls_at(70.0)),
            [
                "do remove /run/nodeagent/consul-legacy-acls",
                "do restart container consul in the System Engine: it has a leader, but stays "
                "in legacy ACL mode",
            ],
            id="legacy-acl-mode-for-a-minute",
        ),
        pytest.param(
            make_spec(role="worker"),
            replace(
                LED,
                is_token_known=None,
                legacy_acls_grace=replace(legacy_acls_at(70.0), content=None),
            ),
            ["wait Consul to start its ACL system"],
            id="a-worker-of-a-server-in-legacy-acl-mode",
        ),
        pytest.param(
            make_spec(),
            replace(LED, legacy_acls_grace=legacy_acls_at(70.0)),
            ["do remove /run/nodeagent/consul-legacy-acls"],
            id="it-has-left-legacy-acl-mode",
        ),
        pytest.param(
            make_spec(),
            replace(LED, is_token_known=False),
            [
                "block Consul does not know the server token that derives from "
                "/etc/nodeagent/secrets.json: it was deleted, or the cluster was created with "
                "another cluster key",
                "fix compare with another server's file; if it is the same, restart Consul on the "
                "leader, which creates the token again",
            ],
            id="a-server-of-another-cluster-key",
        ),
        pytest.param(
            make_spec("worker"),
            replace(LED, is_token_known=False),
            [
                "block Consul does not know the token that this node sends: it was deleted, this "
                "machine was renamed or off for longer than reaper.after, the servers' Consul has "
                "lost its data, or the tokens were rotated since this node's user-data was "
                "generated",
                "fix rm /var/lib/nodeagent/node-token.json, and it asks for another; if that does "
                "not help, use newer user-data",
            ],
            id="a-worker-whose-token-was-deleted",
        ),
        pytest.param(
            make_spec(),
            replace(ALONE, key_problem="10.10.0.12 cannot decrypt this node's gossip"),
            [
                "block 10.10.0.12 cannot decrypt this node's gossip",
                "fix compare the date here and there; if it is right, use secrets.json from a "
                "server that is in the cluster (to a worker: newer user-data): nodeagent install "
                "--secrets FILE",
            ],
            id="keys-that-do-not-fit",
        ),
        pytest.param(
            make_spec(),
            replace(
                LED,
                members=(SELF, SECOND, THIRD, replace(WORKER, server=True)),
                servers_by_srv=("server11", "server12", "server13", "worker21"),
                voters=("server11", "server12", "server13"),
            ),
            [
                "done 3 of 3 servers, leader 10.10.0.12; claiming to be servers, but "
                "without a vote: worker21"
            ],
            id="a-worker-that-calls-itself-a-server",
        ),
        pytest.param(
            make_spec(),
            replace(LED, servers_by_srv=("server11", "server12")),
            ["done 2 of 3 servers, leader 10.10.0.12"],
            id="majority-is-enough",
        ),
        pytest.param(
            make_spec(),
            replace(LED, servers_by_srv=("server11",)),
            ["wait DNS to name a majority of the servers: consul.service.consul has 1 of 3"],
            id="leader-but-dns-names-one",
        ),
        pytest.param(
            make_spec(domain="example"),
            LED,
            ["wait DNS to name a majority of the servers: consul.service.example has 0 of 3"],
            id="leader-but-dns-names-nobody",
        ),
        pytest.param(
            make_spec(servers=1, join="[]"),
            replace(LED, servers_by_srv=("server11",)),
            ["done 1 of 1 servers, leader 10.10.0.12"],
            id="one-server-cluster",
        ),
        pytest.param(
            make_spec(),
            ALONE,
            ["wait Consul's quorum: 1 of 3 servers are alive; not seen: 10.10.0.12, 10.10.0.13"],
            id="first-of-three-names-who-is-missing",
        ),
        pytest.param(
            make_spec(),
            replace(ALONE, members=(SELF, SECOND)),
            ["wait Consul's quorum: 2 of 3 servers are alive; not seen: 10.10.0.13"],
            id="second-has-come",
        ),
        pytest.param(
            make_spec(),
            replace(ALONE, members=(SELF, SECOND, THIRD)),
            ["wait Consul to elect a leader among 3 servers"],
            id="all-alive-before-the-election",
        ),
        pytest.param(
            make_spec(),
            replace(ALONE, members=(SELF, replace(SECOND, alive=False), THIRD)),
            ["wait Consul's quorum: 2 of 3 servers are alive; not seen: 10.10.0.12"],
            id="one-has-failed",
        ),
        pytest.param(
            make_spec("worker"),
            QuorumState("10.10.0.21", "", (WORKER, SELF), join_addresses=JOIN),
            ["wait Consul's quorum: 1 of 3 servers are alive; not seen: 10.10.0.12, 10.10.0.13"],
            id="a-worker-does-not-count",
        ),
        pytest.param(
            BY_NAME,
            ALONE,
            ["do join Consul through 10.10.0.12, 10.10.0.13"],
            id="name-resolves-to-servers-not-joined",
        ),
        pytest.param(
            BY_NAME,
            replace(ALONE, members=(SELF, SECOND, THIRD)),
            ["wait Consul to elect a leader among 3 servers"],
            id="name-resolves-to-servers-joined-already",
        ),
        pytest.param(
            BY_NAME,
            replace(ALONE, join_addresses=("10.10.0.11",)),
            ["wait Consul's quorum: 1 of 3 servers are alive"],
            id="name-resolves-to-itself-only",
        ),
        pytest.param(
            BY_NAME,
            replace(ALONE, join_addresses=(), unresolved_names=("servers.example.com",)),
            ["wait a DNS answer for servers.example.com, given as join in the spec"],
            id="name-does-not-resolve",
        ),
        pytest.param(
            TWO_NAMES,
            replace(
                ALONE, join_addresses=(), unresolved_names=("one.example.com", "two.example.com")
            ),
            ["wait a DNS answer for one.example.com, two.example.com, given as join in the spec"],
            id="neither-name-resolves",
        ),
        pytest.param(
            TWO_NAMES,
            replace(ALONE, join_addresses=("10.10.0.12",), unresolved_names=("two.example.com",)),
            ["do join Consul through 10.10.0.12"],
            id="the-name-that-resolves-is-used",
        ),
        pytest.param(
            BY_NAME,
            replace(
                ALONE,
                members=(SELF, SECOND),
                join_addresses=(),
                unresolved_names=("servers.example.com",),
            ),
            ["wait Consul's quorum: 2 of 3 servers are alive"],
            id="name-stopped-resolving-but-a-majority-is-there",
        ),
        pytest.param(
            MIXED,
            replace(ALONE, join_addresses=("10.10.0.12", "10.10.0.13")),
            ["do join Consul through 10.10.0.12, 10.10.0.13"],
            id="address-and-name",
        ),
        pytest.param(
            CLOUD,
            replace(ALONE, join_addresses=()),
            ["wait Consul's quorum: 1 of 3 servers are alive"],
            id="cloud-auto-join-is-left-to-consul",
        ),
        pytest.param(
            CLOUD,
            replace(ALONE, join_addresses=(), is_alone=True, alone_grace=alone_at(69.0)),
            ["wait Consul's quorum: 1 of 3 servers are alive"],
            id="it-has-met-nobody-for-a-moment",
        ),
        pytest.param(
            CLOUD,
            replace(ALONE, join_addresses=(), is_alone=True, alone_grace=alone_at(70.0)),
            [
                "do remove /run/nodeagent/consul-alone",
                "do restart container consul in the System Engine: it has found no other "
                "node, and has to ask the cloud again",
            ],
            id="it-has-met-nobody-for-a-minute",
        ),
    ],
)
def test_each_state_of_the_quorum_has_its_plan(
    spec: NodeSpec, state: QuorumState, plan: list[str]
) -> None:
    assert plan_lines(quorum.diff(spec, state)) == plan


def test_a_clouds_list_decides_whether_a_node_is_alone() -> None:
    world = World()
    machine = world.machine(CLOUD, "10.10.0.11")
    run_cycle(CLOUD, machine.host, STEPS, lambda _: None)
    assert quorum.observe(CLOUD, machine.host).is_alone
    other = world.machine(CLOUD, "10.10.0.12")
    run_cycle(CLOUD, other.host, STEPS, lambda _: None)
    assert not quorum.observe(CLOUD, machine.host).is_alone


class Refused:
    """Consul's agent on a machine with keys that are not the cluster's."""

    def __init__(self, *others: Member, leader: str | None = "") -> None:
        self.others, self.led, self.asked = others, leader, list[str]()

    def leader(self) -> str:
        if self.led is None:
            raise HostError("ask", "Consul", "500 rpc error making call: EOF")
        return self.led

    def members(self) -> tuple[Member, ...]:
        return (SELF, *self.others)

    def probe_gossip(self, address: str) -> str:
        self.asked.append(address)
        return "No installed keys could decrypt the message"

    def probe_tls(self, address: str, name: str) -> str:
        self.asked.append(f"{name} at {address}")
        return "its certificate is refused here: certificate has expired"


def refused(consul: Refused, spec: NodeSpec) -> str:
    machine = World().machine(spec, "10.10.0.11")
    host = replace(machine.host, consul=consul)
    return quorum.observe(spec, host).key_problem


def test_a_node_that_is_alone_knocks_at_one_other_in_each_round() -> None:
    consul = Refused()
    assert refused(consul, make_spec()).endswith(
        "cannot decrypt this node's gossip: the key that it uses, of "
        "/etc/nodeagent/secrets.json, is not the cluster's"
    )
    assert len(consul.asked) == 1
    assert consul.asked[0] in JOIN[1:]


@pytest.mark.parametrize("leader", ["", None], ids=["no-leader", "no-answer"])
def test_a_node_among_servers_that_elect_nobody_checks_their_certificates(
    leader: str | None,
) -> None:
    consul = Refused(SECOND, THIRD, leader=leader)
    assert refused(consul, make_spec()) == (
        "no encrypted connection to the server at 10.10.0.12: its certificate is refused here: "
        "certificate has expired"
    )
    assert consul.asked == ["server.dc1.consul at 10.10.0.12"]


@pytest.mark.parametrize(
    ("spec", "others"),
    [
        pytest.param(make_spec(security="off"), (), id="security-off"),
        pytest.param(make_spec(), (WORKER,), id="too-few-servers-to-elect-one"),
    ],
)
def test_nobody_is_asked_without_need(spec: NodeSpec, others: tuple[Member, ...]) -> None:
    consul = Refused(*others)
    assert refused(consul, spec) == ""
    assert not consul.asked


def test_a_leader_without_a_working_read_is_no_quorum() -> None:
    world = World()
    machines = [world.machine(make_spec(), address) for address in JOIN]
    host = machines[0].host

    class Stale:
        """Consul's agent when its leader has just gone: named still, but nothing answers."""

        def leader(self) -> str:
            return "10.10.0.12:8300"

        def members(self) -> tuple[Member, ...]:
            return (SELF, SECOND, THIRD)

        def knows_token(self) -> bool:
            return True

        def get(self, prefix: str) -> None:
            raise HostError("read", prefix, "500 No cluster leader")

    class Named:
        """DNS, which still answers from what it knew."""

        def consul_servers(self, domain: str) -> tuple[str, ...]:
            return (f"server12.node.dc1.{domain}.", f"server13.node.dc1.{domain}.")

    stale = replace(host, consul=Stale(), resolver=Named())
    with pytest.raises(HostError, match="No cluster leader"):
        quorum.observe(make_spec(security="off"), stale)


def test_names_are_resolved_again_each_time_and_addresses_taken_as_they_are() -> None:
    spec = make_spec(join="[10.10.0.12, servers.example.com, gone.example.com, 'provider=x a=b']")
    machine = World().machine(spec, "10.10.0.11")
    run_cycle(spec, machine.host, STEPS[:5], lambda _: None)
    assert quorum.observe(spec, machine.host).unresolved_names == (
        "servers.example.com",
        "gone.example.com",
    )
    machine.resolver.names["servers.example.com"] = ("10.10.0.12", "10.10.0.13")
    state = quorum.observe(spec, machine.host)
    assert state.join_addresses == ("10.10.0.12", "10.10.0.13")
    assert state.unresolved_names == ("gone.example.com",)


def test_a_server_joins_a_leader_that_is_not_in_its_gossip(monkeypatch: pytest.MonkeyPatch) -> None:
    """Seen with Consul 1.23.0-dev, after all machines had lost power at once."""
    world = cluster(workers=0)
    converge(world)
    follower = world.machines["server12"]
    leader = follower.consul.leader().partition(":")[0]
    assert leader != follower.address
    others = tuple(each for each in follower.consul.members() if each.address != leader)
    monkeypatch.setattr(follower.consul, "members", lambda: others)
    plan = quorum.diff(follower.spec, quorum.observe(follower.spec, follower.host))
    assert plan_lines(plan) == [f"do join Consul through {leader}"]
