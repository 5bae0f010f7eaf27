"""Certificates for Engines' ports: who asks, who is signed for, and what that opens."""

from __future__ import annotations

import base64
import datetime
import ipaddress
import json
from collections.abc import Callable
from dataclasses import replace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.x509 import verification

from nodeagent.agent.classic import classic_swarm, port, signing
from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import Cycle, run_cycle
from nodeagent.agent.operations.secrets import Rotation
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import acls
from nodeagent.agent.steps.acls import forget_now
from nodeagent.agent.steps.engine_state import PendingAction
from nodeagent.core import paths
from nodeagent.core.errors import Secret, UsageError
from nodeagent.machine.model import Op, Service
from nodeagent.machine.protocols import Host
from nodeagent.shared.records import kv_keys
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import PURPOSES, NodeTokens, ServerSecrets
from nodeagent.spec.worker_requests import EngineRequest, request_id
from tests.unit.agent.classic.test_port import SPREAD
from tests.unit.agent.steps.test_access import denied
from tests.unit.branches import Apply, Killed, killed_at_each_change
from tests.unit.expect import plan_lines
from tests.unit.fakes import (
    NOW,
    PKI,
    Machine,
    World,
    made_once,
    make_spec,
    server_secrets,
    worker_secrets,
)

CLASSIC = "20.10.5+dfsg1"
NAMES = ("identity", "kernel", "secrets", "dns", "consul", "port", "engine", "quorum", "guard")
THESE = tuple(step for step in STEPS if step.name in (*NAMES, "access", "signing"))
SPEC = make_spec(servers=1)
KEYS = kv_keys.KvKeys(SPEC.key_prefix)
OTHER = cluster_secrets.new(PKI, NOW)  # another cluster
MADE_UP = Secret("made up")
DAY = 86400.0


def cycle(machine: Machine, apply: Callable[[Change, Host], None] | None = None) -> Cycle:
    result = run_cycle(machine.spec, machine.host, THESE, lambda _: None, apply)
    pending = PendingAction.parse(machine.files.read(paths.ENGINE_RESTART_PENDING))
    began_s = machine.systemd.units[paths.ENGINE_UNIT].started_at_s
    if pending and pending.kind == "restart" and pending.at_s > 0 and began_s <= pending.at_s:
        machine.systemd.restart(paths.ENGINE_UNIT)  # as the step `restart` does with the lock
    return result


def cycles(world: World) -> list[Cycle]:
    return [cycle(machine) for machine in world.machines.values() if not machine.is_off]


def converge(world: World) -> None:
    for _ in range(12):
        results = cycles(world)
        if all(result.is_ready and not result.made_changes for result in results):
            return
    raise AssertionError([result.message for result in results])


def add(world: World, role: str, number: int, servers: int = 1) -> Machine:
    machine = world.machine(make_spec(role, servers=servers), f"10.10.0.{number}")
    machine.program.installed_version = CLASSIC
    return machine


@made_once
def cluster() -> World:
    """A server and a worker whose Engines have their ports."""
    world = World()
    add(world, "server", 11)
    add(world, "worker", 21)
    converge(world)
    return world


def server(world: World) -> Machine:
    return world.machines["server11"]


def worker(world: World) -> Machine:
    return world.machines["worker21"]


def plan(machine: Machine) -> list[str]:
    return plan_lines(signing.diff(machine.spec, signing.observe(machine.spec, machine.host)))


def put(world: World, key: str, value: str) -> None:
    assert server(world).consul.transact(Op("set", key, value))


def asked(world: World, node: str = "worker21") -> EngineRequest:
    content = EngineRequest.parse(world.kv[KEYS.engine_request(node)].value)
    assert content is not None
    return content


def shown(machine: Machine) -> tuple[str, str, str]:
    """Certificate with key, CAs, and token of a running Engine's port."""
    open_port = machine.systemd.port
    assert not open_port.is_plain
    assert open_port.address == f"{machine.address}:2376"
    return open_port.certificate, open_port.authorities, open_port.token


def engine_tokens(world: World) -> dict[str, str]:
    """The digest of each Engine's token, by node."""
    descriptions = [token.description.split() for token in world.tokens.values()]
    digests = [
        (fields[2], fields[3]) for fields in descriptions if fields[:2] == ["nodeagent", "engine"]
    ]
    assert len(digests) == len(dict(digests)), "one for each"
    return dict(digests)


# -- the way of it


def test_every_engine_has_its_token_and_its_certificate() -> None:
    world = cluster()
    for machine in world.machines.values():
        certificate, _, token = shown(machine)
        [about] = PKI.certificates(certificate)
        assert about.names == (machine.name,)
        extra = ("127.0.0.1",) if machine.spec.is_server else ()
        assert about.addresses == (machine.address, *extra)
        [registered] = [known for known in world.tokens.values() if known.secret == Secret(token)]
        assert registered.policies == (f"nodeagent-demo-engine-{machine.name}",)
        assert (
            registered.description == f"nodeagent engine {machine.name} {request_id(Secret(token))}"
        )
        assert machine.files.exists(paths.CLUSTER_STORE_READY)
        assert machine.systemd.restarts == 1
    assert shown(server(world))[1] == shown(worker(world))[1]


def test_an_engines_token_allows_only_what_an_engine_needs() -> None:
    world = cluster()
    assert set(world.policies["nodeagent-demo-engine-worker21"].rules) == {
        ("node_prefix", "", "read"),
        ("service_prefix", "", "read"),
        ("session", "worker21", "write"),
        ("key_prefix", "docker/", "write"),
        ("key", "docker/swarm/leader", "read"),
    }
    machine = worker(world)
    token = shown(machine)[2]
    text = json.dumps(json.loads(machine.files.texts[paths.CONSUL_TOKENS]) | {"token": token})
    machine.files.write(paths.CONSUL_TOKENS, text, 0o600)
    assert machine.consul.transact(Op("set", "docker/swarm/nodes/10.10.0.21:2376", "x"))
    for key in (
        KEYS.server_secrets,
        KEYS.engine_request("worker21"),
        "elsewhere",
        classic_swarm.LEADER_KEY,
    ):
        assert denied(lambda key=key: machine.consul.transact(Op("set", key, "x")))
    assert machine.consul.get("nodeagent/") == {}
    assert denied(machine.consul.tokens)
    assert denied(lambda: machine.consul.register(Service("swarm-manager", 4000, (), {}, ttl_s=9)))


def test_a_worker_keeps_its_key_to_itself() -> None:
    world = cluster()
    [key] = cluster_secrets.pem_blocks(shown(worker(world))[0], "PRIVATE KEY")
    middle = key.splitlines()[1]
    assert middle not in "".join(entry.value for entry in world.kv.values())
    assert middle not in "".join(server(world).files.texts.values())
    token = shown(worker(world))[2]
    assert token not in "".join(entry.value for entry in world.kv.values())
    for machine in world.machines.values():
        state = repr(signing.observe(machine.spec, machine.host))
        for secret in (middle, token, server_secrets().cluster_key.reveal()):
            assert secret not in state


def test_native_signs_nothing() -> None:
    machine = World().machine(SPEC, "10.10.0.11")
    assert plan(machine) == [
        "done not needed: only a classic Swarm needs certificates for its Engines"
    ]


# -- what it opens (as `crypto/x509` and OpenSSL verify it, too)


def accepted(pem: str, authorities: str, *, as_client: bool, address: str = "10.10.0.21") -> bool:
    [first, *_] = cluster_secrets.pem_blocks(pem, "CERTIFICATE")
    store = verification.Store(x509.load_pem_x509_certificates(authorities.encode()))
    now = datetime.datetime.fromtimestamp(NOW + 2000, datetime.timezone.utc)
    policy = verification.PolicyBuilder().store(store).time(now)
    leaf = x509.load_pem_x509_certificate(first.encode())
    try:
        if as_client:
            policy.build_client_verifier().verify(leaf, [])
        else:
            name = x509.IPAddress(ipaddress.ip_address(address))
            policy.build_server_verifier(name).verify(leaf, [])
    except verification.VerificationError:
        return False
    return True


def test_a_servers_certificate_opens_engines_and_is_a_servers_there_alone() -> None:
    world = cluster()
    pem, authorities, _ = shown(server(world))
    assert accepted(pem, authorities, as_client=True)
    for address in ("10.10.0.11", "127.0.0.1"):
        assert accepted(pem, authorities, as_client=False, address=address)
    assert not accepted(pem, authorities, as_client=False, address="10.10.0.21")


def test_a_workers_certificate_opens_no_engine_and_is_its_own_addresss() -> None:
    world = cluster()
    pem, authorities, _ = shown(worker(world))
    assert not accepted(pem, authorities, as_client=True)
    assert accepted(pem, authorities, as_client=False)
    for address in ("127.0.0.1", "10.10.0.11"):
        assert not accepted(pem, authorities, as_client=False, address=address)


def test_nothing_else_opens_an_engine() -> None:
    world = cluster()
    authorities = shown(worker(world))[1]
    strangers = {
        "what all workers show to Consul": worker_secrets().certificate.reveal(),
        "what a server shows to Consul": server(world).files.texts[paths.CONSUL_CERTIFICATE],
        "another cluster's": PKI.issue(
            *cluster_secrets.engine_authorities(OTHER, PKI)[0], ("x",), 1e6, NOW, ("10.10.0.21",)
        ).reveal(),
    }
    for name, pem in strangers.items():
        assert not accepted(pem, authorities, as_client=True), name
        assert not accepted(pem, authorities, as_client=False), name
        assert not any(
            PKI.is_signed(pem, authority)
            for authority in cluster_secrets.pem_blocks(authorities, "CERTIFICATE")
        )


# -- what a server finds, and what follows


def member(world: World, name: str = "worker22") -> Machine:
    """A worker that is a member with a token of its own, and has not asked to be signed for."""
    machine = add(world, "worker", 22)
    if name != machine.name:
        world.machines[name] = world.machines.pop(machine.name)
        machine.name = name
    for _ in range(5):
        run_cycle(machine.spec, machine.host, THESE[:-1], lambda _: None)
        cycle(server(world))
    return machine


def request(
    node: str = "worker22",
    *,
    address: str = "10.10.0.22",
    serial: int = 0,
    authority: str = server_secrets().authorities[0],
    text: str | None = None,
    id_: str = "",
    secret: Secret = MADE_UP,
    **answer: str,
) -> EngineRequest:
    request_and_key = PKI.request("x").reveal()
    [signing_request] = cluster_secrets.pem_blocks(request_and_key, "CERTIFICATE REQUEST")
    token = cluster_secrets.engine_token(secret, node)
    return EngineRequest(
        id=id_ or request_id(token),
        address=address,
        serial=serial,
        request=signing_request if text is None else text,
        sealed=PKI.seal(authority, secret),
        **answer,
    )


def ask(node: str = "worker22", **values: object) -> Callable[[World], None]:
    def change(world: World) -> None:
        member(world)
        content = request(node, **values)
        put(world, KEYS.engine_request(node), content.dump())

    return change


def of_no_member(world: World) -> None:
    put(world, KEYS.engine_request("worker22"), request().dump())


def of_a_dead_member(world: World) -> None:
    ask()(world)
    world.machines["worker22"].lose_power()


def at_the_address_of_another(world: World) -> None:
    """Its gossip claims the address of a server as its own."""
    ask(address="10.10.0.11")(world)
    world.machines["worker22"].address = "10.10.0.11"


def at_the_address_of_a_dead_worker(world: World) -> None:
    worker(world).lose_power()
    ask()(world)
    worker(world).address = "10.10.0.22"


def in_the_name_of_a_server(world: World) -> None:
    put(world, KEYS.engine_request("server11"), request("server11", address="10.10.0.11").dump())


def in_the_name_of_a_server_that_is_away(world: World) -> None:
    ask()(world)
    put(world, KEYS.server("worker22"), "worker22")


def junk(world: World) -> None:
    for number, text in enumerate(("", "junk", "{}", "[]", "null", "7", "[" * 100_000)):
        put(world, f"{SPEC.key_prefix}nodes/junk{number}/engine", text)
    good = request()
    for number, bad in enumerate(
        (
            replace(good, id="x"),
            replace(good, id="0123456789abcde\n"),
            replace(good, serial="0"),
            replace(good, address="10.10.0.22\n"),
            replace(good, request=7),
        )
    ):
        put(world, f"{SPEC.key_prefix}nodes/bad{number}/engine", bad.dump())
    put(world, f"{SPEC.key_prefix}nodes/a b/engine", good.dump())
    put(world, f"{SPEC.key_prefix}nodes/engine", good.dump())


def proved_by_nobody() -> str:
    """A request with another's key in it: its signature is wrong."""
    request_and_key = PKI.request("x").reveal()
    raw = x509.load_pem_x509_csr(
        cluster_secrets.pem_blocks(request_and_key, "CERTIFICATE REQUEST")[0].encode()
    )
    other = x509.load_pem_x509_csr(
        cluster_secrets.pem_blocks(PKI.request("x").reveal(), "CERTIFICATE REQUEST")[0].encode()
    )
    whole = raw.public_bytes(serialization.Encoding.DER)
    begin = whole.index(raw.tbs_certrequest_bytes)
    theirs, mine = other.tbs_certrequest_bytes, raw.tbs_certrequest_bytes
    assert len(theirs) == len(mine), "the length before them stays right"
    forged = whole[:begin] + theirs + whole[begin + len(mine) :]
    lines = base64.encodebytes(forged).decode()
    return f"-----BEGIN CERTIFICATE REQUEST-----\n{lines}-----END CERTIFICATE REQUEST-----\n"


POLICY = "do set Consul's access policy nodeagent-demo-engine-worker22"
TOKEN = (
    "do set Consul's token for nodeagent engine worker22 "
    f"{request_id(cluster_secrets.engine_token(MADE_UP, 'worker22'))}"
)
SIGN = "do sign the certificate of the Engine's port of worker22"
DONE = "done Engines with a token in Consul: 2"


def refuse(reason: str, node: str = "worker22") -> list[str]:
    return [f"do refuse to sign for the Engine of {node}: {reason}"]


def killed_after(count: int) -> Callable[[World], None]:
    def change(world: World) -> None:
        ask()(world)
        host = server(world).host
        for change_ in signing.diff(SPEC, signing.observe(SPEC, host)).changes[:count]:
            change_.apply(host)

    return change


def without_its_token(world: World) -> None:
    """An operator has deleted it."""
    ask()(world)
    converge_server(world)
    world.tokens = {
        name: token
        for name, token in world.tokens.items()
        if "engine worker22" not in token.description
    }


def converge_server(world: World) -> None:
    assert cycle(server(world)).is_ready


def with_another_token(world: World) -> None:
    """Its disk was lost, and it made up another."""
    ask()(world)
    converge_server(world)
    later = request(secret=Secret("another"))
    put(world, KEYS.engine_request("worker22"), later.dump())
    run = signing.diff(SPEC, signing.observe(SPEC, server(world).host))
    for change in run.changes:
        change.apply(server(world).host)


REFUSED = [
    pytest.param(
        ask(address="10.10.0.23"),
        refuse("worker22 is at 10.10.0.22 and not at 10.10.0.23"),
        id="for-an-address-that-is-not-its-own",
    ),
    pytest.param(
        at_the_address_of_another,
        refuse("10.10.0.11 is the address of server11, too"),
        id="it-claims-the-address-of-a-server",
    ),
    pytest.param(
        in_the_name_of_a_server,
        refuse("server11 is the name of a server", "server11"),
        id="in-the-name-of-a-server",
    ),
    pytest.param(
        in_the_name_of_a_server_that_is_away,
        refuse("worker22 is the name of a server"),
        id="in-the-name-of-a-server-that-is-away",
    ),
    pytest.param(
        ask(authority=OTHER.authorities[0]),
        refuse("it asks the servers of another cluster"),
        id="of-another-cluster",
    ),
    pytest.param(
        ask(text="junk"),
        refuse("its request cannot be read, or is for a key that it does not have"),
        id="no-request-to-sign",
    ),
    pytest.param(
        ask(text=proved_by_nobody()),
        refuse("its request cannot be read, or is for a key that it does not have"),
        id="for-a-key-that-it-does-not-have",
    ),
    pytest.param(
        ask(id_="0123456789abcdef"),
        refuse("its token is not the one that it names"),
        id="with-another-token-than-it-says",
    ),
]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        pytest.param(lambda _: None, [DONE], id="nobody-asks"),
        pytest.param(ask(), [POLICY, TOKEN, SIGN], id="a-living-member-asks"),
        pytest.param(of_no_member, [DONE], id="who-is-no-member-yet-has-no-answer-yet"),
        pytest.param(of_a_dead_member, [DONE], id="who-is-dead-has-no-answer"),
        pytest.param(ask(serial=1), [DONE], id="who-has-newer-secrets-has-no-answer-yet"),
        pytest.param(
            at_the_address_of_a_dead_worker,
            [POLICY, TOKEN, SIGN],
            id="at-an-address-that-was-a-dead-workers",
        ),
        pytest.param(killed_after(1), [POLICY, TOKEN, SIGN], id="killed-after-the-policy"),
        pytest.param(killed_after(2), [SIGN], id="killed-after-the-token"),
        pytest.param(killed_after(3), ["done Engines with a token in Consul: 3"], id="signed"),
        pytest.param(without_its_token, [POLICY, TOKEN], id="its-token-was-deleted"),
        pytest.param(
            with_another_token,
            [TOKEN.replace("set Consul's", "delete Consul's")],
            id="it-made-up-another-token",
        ),
        pytest.param(
            ask(refusal="worker22 is at 10.10.0.99 and not at 10.10.0.22"),
            [POLICY, TOKEN, SIGN],
            id="what-stood-against-it-has-gone",
        ),
        pytest.param(
            ask(address="10.10.0.23", refusal="worker22 is at 10.10.0.22 and not at 10.10.0.23"),
            [DONE],
            id="it-is-refused-once",
        ),
        pytest.param(junk, [DONE], id="junk"),
        *REFUSED,
    ],
)
def test_each_state_of_a_servers_engine_credentials_has_its_plan(
    change: Callable[[World], object], expected: list[str]
) -> None:
    world = cluster()
    change(world)
    assert plan(server(world)) == expected


@pytest.mark.parametrize(("change", "expected"), REFUSED)
def test_a_refusal_makes_nothing(change: Callable[[World], object], expected: list[str]) -> None:
    world = cluster()
    change(world)
    tokens, policies = dict(world.tokens), dict(world.policies)
    last = cycle(server(world))
    assert last.is_ready
    assert (world.tokens, world.policies) == (tokens, policies)
    assert cycle(server(world)).made_changes == 0
    node = "server11" if "server11: " in expected[0] else "worker22"
    assert asked(world, node).certificate == ""


def test_names_are_the_servers_choice_and_not_the_requests() -> None:
    world = cluster()
    ask()(world)
    converge_server(world)
    [about] = PKI.certificates(asked(world).certificate)
    [signed_for] = PKI.certificates(asked(world, "worker22").certificate)
    assert (signed_for.subject, signed_for.names, signed_for.addresses) == (
        "worker22",
        ("worker22",),
        ("10.10.0.22",),
    )
    assert about.subject == "worker21"


def test_several_servers_answer_once_and_alike() -> None:
    """Each has observed before any of them acts."""
    world = cluster()
    ask()(world)
    plans = [signing.diff(SPEC, signing.observe(SPEC, server(world).host)) for _ in range(2)]
    for next_plan in plans:
        for change in next_plan.changes:
            change.apply(server(world).host)
    assert len(engine_tokens(world)) == 3
    assert plan(server(world)) == ["done Engines with a token in Consul: 3"]


def test_a_servers_own_token_comes_back() -> None:
    world = cluster()
    before = engine_tokens(world)
    world.tokens = {
        name: token for name, token in world.tokens.items() if "engine" not in token.description
    }
    converge(world)
    assert engine_tokens(world) == before


def test_a_server_that_made_itself_another_token_has_one() -> None:
    world = cluster()
    machine, before = server(world), engine_tokens(world)
    own = NodeTokens.parse(machine.files.texts[paths.NODE_TOKEN])
    text = replace(own, recovery=Secret("other")).dump().reveal()
    machine.files.write(paths.NODE_TOKEN, text, 0o600)
    state = signing.observe(SPEC, machine.host)
    for _ in range(3):
        for change in signing.diff(SPEC, state).changes:
            change.apply(machine.host)
        state = signing.observe(SPEC, machine.host)
    assert plan_lines(signing.diff(SPEC, state)) == [DONE]
    assert engine_tokens(world)["server11"] != before["server11"]


# -- what a worker finds, and what follows

ASK = "do ask the servers for the certificate of the Engine's port"
WAIT = "wait a server to sign the certificate of the Engine's port"
TAKE = "do write /var/lib/nodeagent/engine-signed.pem"
READY = "do write /run/nodeagent/engine-store-ready"
SIGNED = "done a server has signed the certificate of worker21 at 10.10.0.21"


def key(reason: str) -> str:
    return f"do create a key for the Engine's port: {reason}"


def alter(**values: object) -> Callable[[World], None]:
    """Its request as it stands in Consul becomes another."""

    def change(world: World) -> None:
        content = replace(asked(world), **values)
        put(world, KEYS.engine_request("worker21"), content.dump())

    return change


def entry(text: str) -> Callable[[World], None]:
    return lambda world: put(world, KEYS.engine_request("worker21"), text)


def without(*gone: object) -> Callable[[World], None]:
    def change(world: World) -> None:
        for path in gone:
            worker(world).files.texts.pop(path)

    return change


def wiped(world: World) -> None:
    world.kv.pop(KEYS.engine_request("worker21"))


def at(when: float) -> Callable[[World], None]:
    def change(world: World) -> None:
        for machine in world.machines.values():
            machine.clock.t += when

    return change


def moved(world: World) -> None:
    worker(world).address = "10.10.0.29"


def moved_with_a_new_key(world: World) -> None:
    moved(world)
    host = worker(world).host
    spec = worker(world).spec
    for change in signing.diff(spec, signing.observe(spec, host)).changes:
        change.apply(host)


def with_another_ca(world: World) -> None:
    text = cluster_secrets.for_workers(SPREAD, SPEC, PKI, NOW)
    worker(world).files.write(paths.SECRETS, cluster_secrets.dump(text).reveal(), 0o600)


def later_serial(world: World) -> None:
    """It has asked, and then came other secrets: of another purpose."""
    alter(certificate="")(world)
    text = replace(worker_secrets(), serial=4)
    worker(world).files.write(paths.SECRETS, cluster_secrets.dump(text).reveal(), 0o600)


def answered_with_junk(world: World) -> None:
    alter(certificate="junk")(world)


def answered_for_another_key(world: World) -> None:
    request_and_key = PKI.request("x").reveal()
    [text] = cluster_secrets.pem_blocks(request_and_key, "CERTIFICATE REQUEST")
    authorities = cluster_secrets.engine_authorities(server_secrets(), PKI)
    pem = PKI.sign(*authorities[0], text, ("worker21",), ("10.10.0.21",), 1e8, NOW)
    alter(certificate=pem)(world)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        pytest.param(lambda _: None, [SIGNED], id="nothing-happened"),
        pytest.param(at(182 * DAY), [SIGNED], id="not-yet-half-its-time"),
        pytest.param(
            at(183 * DAY),
            [key("half of the old one's lifetime is over")],
            id="half-its-time-is-over",
        ),
        pytest.param(
            at(-3 * 3600.0),
            [
                "block the certificate of the Engine's port is not valid yet, for another 2.0 "
                "hours, by this machine's clock",
                "fix date; timedatectl set-ntp true",
            ],
            id="its-clock-is-behind",
        ),
        pytest.param(wiped, [ASK], id="consul-was-wiped"),
        pytest.param(entry("junk"), [ASK], id="junk-is-at-its-key"),
        pytest.param(entry("[" * 100_000), [ASK], id="junk-that-ends-pythons-parser"),
        pytest.param(alter(id="0123456789abcdef"), [ASK], id="it-has-another-token-now"),
        pytest.param(alter(certificate=""), [WAIT], id="it-has-asked"),
        pytest.param(
            alter(certificate="", refusal="worker21 is at x"),
            [
                "block the servers refuse to sign a certificate for this node's Engine: worker21 "
                "is at x",
                "fix compare address in /etc/nodeagent/node.yaml with `nodeagent consul "
                "members`, on a server",
            ],
            id="refused",
        ),
        pytest.param(later_serial, [ASK], id="other-secrets-came-before-the-answer"),
        pytest.param(answered_with_junk, [key("there is none")], id="answered-with-junk"),
        pytest.param(answered_for_another_key, [key("there is none")], id="for-another-key"),
        pytest.param(
            without(paths.ENGINE_REQUEST), [key("there is none")], id="its-key-was-removed"
        ),
        pytest.param(without(paths.ENGINE_SIGNED), [TAKE], id="the-answer-was-removed"),
        pytest.param(without(paths.CLUSTER_STORE_READY), [READY], id="after-a-boot"),
        pytest.param(
            moved, [key("the current one is for another node")], id="it-has-another-address"
        ),
        pytest.param(moved_with_a_new_key, [ASK], id="killed-after-the-new-key"),
        pytest.param(
            with_another_ca, [key("the cluster's CA is being changed")], id="another-ca-is-known"
        ),
    ],
)
def test_each_state_of_a_workers_engine_credentials_has_its_plan(
    change: Callable[[World], object], expected: list[str]
) -> None:
    world = cluster()
    change(world)
    assert plan(worker(world)) == expected


def test_a_workers_first_boot_gets_its_credentials_in_order() -> None:
    world = World()
    add(world, "server", 11)
    machine, steps = add(world, "worker", 21), []
    for _ in range(12):
        cycles(world)
        if machine.files.exists(paths.NODE_TOKEN) and machine.files.exists(paths.ENGINE_SIGNED):
            break
        if machine.consul_is_up:
            cycle_ = run_cycle(machine.spec, machine.host, THESE, lambda _: None)
            results = {result.name: result.message for result in cycle_.results}
            steps.append(results["port"])
    assert steps[0] == "this node to be admitted to Consul"
    assert "a server to sign the certificate of its Engine's port" in steps
    converge(world)


# -- killed


@pytest.mark.parametrize("name_of_killed", ["server11", "worker21"])
@pytest.mark.parametrize("loses_power", [False, True])
@pytest.mark.full
def test_engines_get_their_credentials_though_killed_after_any_change(
    name_of_killed: str, loses_power: bool
) -> None:
    """From two machines that are on for the first time to two whose Engines have their ports."""

    def scenario(apply: Apply) -> None:
        world = World()
        add(world, "server", 11)
        add(world, "worker", 21)
        try:
            for _ in range(8):
                for machine in world.machines.values():
                    cycle(machine, apply if machine.name == name_of_killed else None)
        except Killed:
            pass
        else:
            return
        if loses_power:
            world.machines[name_of_killed].lose_power()
            world.machines[name_of_killed].boot()
            assert world.machines[name_of_killed].systemd.port is None or shown(
                world.machines[name_of_killed]
            )
        converge(world)
        for machine in world.machines.values():
            assert shown(machine)[0] == machine.files.texts[paths.ENGINE_CERTIFICATE]
        assert engine_tokens(world) == {
            name: request_id(Secret(shown(machine)[2])) for name, machine in world.machines.items()
        }

    assert killed_at_each_change(scenario) > 20


def test_a_renewal_restarts_each_engine_once() -> None:
    world = cluster()
    before = {name: shown(machine)[0] for name, machine in world.machines.items()}
    restarts = {name: machine.systemd.restarts for name, machine in world.machines.items()}
    at(183 * DAY)(world)
    converge(world)
    for name, machine in world.machines.items():
        assert shown(machine)[0] != before[name]
        assert machine.systemd.restarts == restarts[name] + 1
    assert sum(result.made_changes for result in cycles(world)) == 0


# -- rotated, and forgotten


@made_once
def three() -> World:
    world = World()
    for number in (11, 12, 13):
        add(world, "server", number, servers=3)
    add(world, "worker", 21, servers=3)
    converge(world)
    return world


def rotation(world: World, check: Callable[[], None] = lambda: None) -> Rotation:
    machine = server(world)
    waits = iter(range(60))
    lines: list[str] = []

    def on_wait() -> None:
        assert next(waits, None) is not None, lines
        for machine in world.machines.values():
            cycle(machine)
            check()

    machine.clock.on_wait = on_wait
    return Rotation(machine.spec, machine.host, lines.append)


@pytest.mark.parametrize("purpose", PURPOSES)
def test_a_key_is_rotated_and_engines_and_managers_know_each_other_at_every_instant(
    purpose: str,
) -> None:
    world = three()
    before = {name: shown(machine) for name, machine in world.machines.items()}
    tokens = engine_tokens(world)

    def all_open() -> None:
        """What a manager shows is what its node's files are now, and to Engines as they run."""
        for one in world.machines.values():
            for other in world.machines.values():
                mine = one.files.texts[paths.ENGINE_CERTIFICATE]
                theirs, trusted, _ = shown(other)
                own = one.files.texts[paths.ENGINE_AUTHORITIES]
                if one.spec.is_server:
                    assert accepted(mine, trusted, as_client=True), (one.name, other.name)
                    at_ = other.address
                    assert accepted(theirs, own, as_client=False, address=at_), (one.name, at_)

    rotation(world, all_open).rotate(purpose)
    converge(world)
    assert engine_tokens(world) == tokens
    after = {name: shown(machine) for name, machine in world.machines.items()}
    if purpose != "ca":
        assert after == before
        return
    for name, (certificate, authorities, token) in after.items():
        assert token == before[name][2]
        assert len(cluster_secrets.pem_blocks(authorities, "CERTIFICATE")) == 1
        assert accepted(
            certificate, authorities, as_client=False, address=world.machines[name].address
        )
        assert not accepted(before[name][0], authorities, as_client=True)
        assert not accepted(certificate, before[name][1], as_client=False)


def test_a_node_that_is_forgotten_has_no_token_for_its_engine() -> None:
    world = cluster()
    worker(world).lose_power()
    said_: list[str] = []
    tokens = sorted(world.tokens.values(), key=lambda known: "engine" in known.description)
    forget_now(SPEC, server(world).host, "worker21", said_.append)
    assert [line for line in said_ if "token" in line] == [
        f"delete Consul's token for {token.description}"
        for token in tokens
        if "worker21" in token.description
    ]
    cycle(server(world))
    assert engine_tokens(world).keys() == {"server11"}
    with pytest.raises(UsageError, match="no machine named worker21"):
        forget_now(SPEC, server(world).host, "worker21", said_.append)
    world.machines.pop("worker21")
    add(world, "worker", 21)
    converge(world)
    assert engine_tokens(world).keys() == {"server11", "worker21"}


def test_a_token_that_was_made_for_a_node_while_it_was_forgotten_goes() -> None:
    """A server had observed before, and acts afterwards."""
    world = cluster()
    ask()(world)
    late = signing.diff(SPEC, signing.observe(SPEC, server(world).host))
    forget_now(SPEC, server(world).host, "worker22", print)
    world.machines.pop("worker22")
    for change in late.changes:
        change.apply(server(world).host)
    assert "worker22" in engine_tokens(world)
    converge_server(world)
    assert "worker22" not in engine_tokens(world)


def test_a_worker_named_node_is_nobody_elses_engine() -> None:
    """The description of one kind of token is not mistaken for that of another."""
    token = acls.engine_token(SPEC, "node", "0123456789abcdef")
    assert acls.node_token_holder(token) == ""
    assert acls.engine_token_holder(token) == "node"
    entry_ = {"x": replace(token, accessor="x")}
    assert list(acls.stale_tokens(SPEC, server_secrets(), PKI, entry_)) == []


def test_requests_are_read_back_as_they_were_written() -> None:
    content = request(refusal="no", certificate="c", authorities="a")
    assert EngineRequest.parse(content.dump()) == content
    assert EngineRequest.parse(None) is None


def test_the_servers_secrets_say_all_and_a_workers_say_nothing_of_these_cas() -> None:
    kept: ServerSecrets = server_secrets()
    seeds = [seed.reveal() for seed, _ in cluster_secrets.engine_authorities(kept, PKI)]
    assert len(seeds) == 1
    assert seeds[0] not in cluster_secrets.dump(worker_secrets()).reveal()
    assert port.read_engine_token(worker(cluster()).host) is not None
