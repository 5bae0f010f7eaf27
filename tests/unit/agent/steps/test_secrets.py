"""A node's keys and certificate: facts in, plan out; and Consul finds what it is to use."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import secrets
from nodeagent.agent.steps.secrets import SecretsState
from nodeagent.core import paths
from nodeagent.core.errors import Secret
from nodeagent.spec.cluster_secrets import (
    DerivedKeys,
    NodeTokens,
    ServerSecrets,
    WorkerSecrets,
    dump,
    for_workers,
    gossip_key,
    new,
)
from tests.unit.expect import plan_lines
from tests.unit.fakes import NOW, PKI, Machine, World, make_spec, server_secrets, worker_secrets

DAY, HOUR = 86400.0, 3600.0
DIRECTORY = "/var/lib/nodeagent/consul"
CA, CERTIFICATE, KEYS, TOKENS = (
    f"do write {DIRECTORY}/{name}"
    for name in ("config/ca.pem", "config/node.pem", "config/keys.json", "tokens.json")
)
PENDING = "do write /run/nodeagent/consul-reload-pending"
MAKE = "do create this node's own token"
NEW = new(PKI, NOW)  # another cluster's, or what comes by a rotation
OTHER_CA = replace(
    server_secrets(),
    rotated={"ca": (NEW.cluster_key, server_secrets().cluster_key)},
    authorities=(*NEW.authorities, *server_secrets().authorities),
    rotating="ca",
    phase="switched",
    serial=2,
)


def issue(reason: str, name: str = "server11") -> str:
    return f"do issue a certificate for {name}.server.dc1.consul: {reason}"


def node(role: str = "server", **spec: object) -> Machine:
    number = 11 if role == "server" else 21
    machine = World().machine(make_spec(role, **spec), f"10.10.0.{number}")
    machine.clock.t = 0.0
    return machine


def plan(machine: Machine) -> list[str]:
    return plan_lines(secrets.diff(machine.spec, secrets.observe(machine.spec, machine.host)))


def converge(machine: Machine) -> list[str]:
    """Make every change there is to make; return what was said in the end."""
    for _ in range(10):
        next_plan = secrets.diff(machine.spec, secrets.observe(machine.spec, machine.host))
        if not next_plan.changes:
            return plan_lines(next_plan)
        for change in next_plan.changes:
            change.apply(machine.host)
    raise AssertionError(plan_lines(next_plan))


def converged(role: str = "server", **spec: object) -> Machine:
    machine = node(role, **spec)
    assert converge(machine)[0].startswith("done ")
    return machine


def keep(machine: Machine, kept: ServerSecrets | WorkerSecrets) -> None:
    machine.files.write(paths.SECRETS, dump(kept).reveal(), 0o600)


def file(machine: Machine, path: Path) -> dict[str, object]:
    content = json.loads(machine.files.texts[path])
    assert isinstance(content, dict)
    return content


# -- the first boot


def test_a_servers_first_boot_writes_its_certificate_keys_and_tokens() -> None:
    machine = node()
    assert plan(machine) == [MAKE]
    secrets.diff(machine.spec, secrets.observe(machine.spec, machine.host)).changes[0].apply(
        machine.host
    )
    assert plan(machine) == [CA, issue("there is none"), KEYS, TOKENS]
    assert converge(machine) == ["done certificate valid for 90 more days"]


def test_a_workers_first_boot_writes_its_secret_files() -> None:
    machine = node("worker")
    assert plan(machine) == [MAKE]
    machine.files.write(paths.NODE_TOKEN, own_tokens(machine).dump().reveal(), 0o600)
    assert plan(machine) == [CA, CERTIFICATE, KEYS, TOKENS]
    assert converge(machine) == ["done certificate valid for 7300 more days"]


def derived(machine: Machine) -> DerivedKeys:
    """What derives from the secrets of this machine."""
    loaded = secrets.observe(machine.spec, machine.host).loaded
    return loaded.keys


def own_tokens(machine: Machine, in_use: str = "") -> NodeTokens:
    """As a worker makes them; `in_use` once servers have admitted it."""
    generation = derived(machine).generation
    return NodeTokens(Secret("recovery"), {generation: Secret("own")}, in_use and generation)


def test_a_server_shows_the_servers_token_and_a_new_worker_the_user_datas() -> None:
    server, worker = converged(), converged("worker")
    keys = derived(server)
    own = NodeTokens.parse(server.files.texts[paths.NODE_TOKEN])
    assert file(server, paths.CONSUL_TOKENS) == {
        "recovery": own.recovery.reveal(),
        "token": keys.server_token.reveal(),
        "agent": keys.server_token.reveal(),
        "serial": 0,
    }
    assert file(server, paths.CONSUL_KEYS) == {
        "encrypt": keys.gossip[0].reveal(),
        "acl": {
            "tokens": {
                "agent_master": own.recovery.reveal(),
                "agent": keys.server_token.reveal(),
                "master": keys.server_token.reveal(),
            }
        },
    }
    own = NodeTokens.parse(worker.files.texts[paths.NODE_TOKEN])
    assert file(worker, paths.CONSUL_TOKENS) == {
        "recovery": own.recovery.reveal(),
        "token": keys.enrolment.reveal(),
        "agent": "",
        "serial": 0,
    }
    assert file(worker, paths.CONSUL_KEYS) == {
        "encrypt": keys.gossip[0].reveal(),
        "acl": {"tokens": {"agent_master": own.recovery.reveal()}},
    }


def test_a_worker_shows_its_own_token_once_it_is_admitted() -> None:
    machine = converged("worker")
    machine.files.write(paths.NODE_TOKEN, own_tokens(machine, "yes").dump().reveal(), 0o600)
    converge(machine)
    shown = file(machine, paths.CONSUL_TOKENS)
    assert shown["token"] == shown["agent"] != worker_secrets().enrolment.reveal()
    assert file(machine, paths.CONSUL_KEYS)["acl"] == {
        "tokens": {"agent_master": "recovery", "agent": shown["token"]}
    }


def test_no_two_nodes_make_the_same_token() -> None:
    texts = [converged(role).files.texts[paths.NODE_TOKEN] for role in ("server", "worker") * 2]
    recoveries = [NodeTokens.parse(text).recovery for text in texts]
    assert len(set(recoveries)) == 4
    assert [len(NodeTokens.parse(text).tokens) for text in texts] == [0, 1, 0, 1]


def test_every_file_with_a_key_in_it_is_for_root_alone() -> None:
    for role in ("server", "worker"):
        machine = converged(role)
        ours = [path for path in machine.files.texts if paths.STATE in path.parents]
        assert len(ours) == 5
        assert {machine.files.modes[path] for path in ours} == {0o600}


@pytest.mark.parametrize(
    ("path", "written"), [(paths.CONSUL_AUTHORITIES, CA), (paths.CONSUL_KEYS, KEYS)]
)
def test_a_file_that_is_not_roots_alone_is_written_again(path: Path, written: str) -> None:
    machine = converged()
    machine.files.modes[path] = 0o644
    assert plan(machine) == [PENDING, written]
    converge(machine)
    assert machine.files.is_private(path)


def test_nothing_that_is_seen_shows_a_secret() -> None:
    for role in ("server", "worker"):
        machine = converged(role)
        shown = repr(secrets.observe(machine.spec, machine.host))
        texts = "".join(machine.files.texts.values())
        assert "PRIVATE KEY" in texts
        assert "PRIVATE KEY" not in shown
        own = NodeTokens.parse(machine.files.texts[paths.NODE_TOKEN])
        for secret in (server_secrets().cluster_key, worker_secrets().enrolment, own.recovery):
            assert secret.reveal() not in shown


# -- what is found, and what follows


Alteration = Callable[[Machine], object]


def altered(change: Alteration, role: str = "server") -> list[str]:
    """What a node that was all right plans after this."""
    machine = converged(role)
    change(machine)
    return plan(machine)


def at(when: float) -> Alteration:
    def move(machine: Machine) -> None:
        machine.clock.t += when

    return move


def without(gone: Path) -> Alteration:
    return lambda machine: machine.files.remove(gone)


def renamed(machine: Machine) -> None:
    machine.name = "server12"


def with_secrets(kept: ServerSecrets | WorkerSecrets) -> Alteration:
    return lambda machine: keep(machine, kept)


def with_keyring(*keys: Secret) -> Alteration:
    text = json.dumps([key.reveal() for key in keys])
    return lambda machine: machine.files.write(paths.CONSUL_KEYRING, text, 0o600)


def gossip(kept: ServerSecrets) -> Secret:
    return gossip_key(PKI, kept.seeds("gossip")[0])


def write(path: Path, text: str, mode: int = 0o600) -> Alteration:
    return lambda machine: machine.files.write(path, text, mode)


GOSSIP_SPREAD = replace(
    server_secrets(),
    rotated={"gossip": (server_secrets().cluster_key, NEW.cluster_key)},
    rotating="gossip",
    phase="spread",
    serial=1,
)
GOSSIP_SWITCHED = replace(
    GOSSIP_SPREAD,
    rotated={"gossip": (NEW.cluster_key, server_secrets().cluster_key)},
    phase="switched",
    serial=2,
)
TOKENS_SPREAD = replace(
    GOSSIP_SPREAD,
    rotated={"tokens": (server_secrets().cluster_key, NEW.cluster_key)},
    rotating="tokens",
)
TOKENS_SWITCHED = replace(
    TOKENS_SPREAD,
    rotated={"tokens": (NEW.cluster_key, server_secrets().cluster_key)},
    phase="switched",
    serial=2,
)
FIX_FILE = (
    "copy it again, from where you keep it or from /etc/nodeagent/secrets.json of another server"
)
OPEN = [
    "block /etc/nodeagent/secrets.json: others can read or change it; it must be a file of yours "
    "or root's with mode 600",
    "fix chmod 600 /etc/nodeagent/secrets.json; chown root /etc/nodeagent/secrets.json",
]
KEYRING = (
    "block Consul keeps other gossip keys in /var/lib/nodeagent/consul/data/serf/local.keyring "
    "than the one in /etc/nodeagent/secrets.json, and uses them first"
)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        pytest.param(at(0), ["done certificate valid for 90 more days"], id="nothing-happened"),
        pytest.param(
            at(44.9 * DAY), ["done certificate valid for 45 more days"], id="not-yet-half-its-time"
        ),
        pytest.param(
            at(45.1 * DAY),
            [PENDING, issue("half of the old one's lifetime is over")],
            id="half-of-its-time-is-over",
        ),
        pytest.param(
            at(300 * DAY),
            [PENDING, issue("half of the old one's lifetime is over")],
            id="it-ended-while-the-machine-was-off",
        ),
        pytest.param(
            at(-2 * HOUR),
            [
                "block the cluster's CA certificate in /etc/nodeagent/secrets.json is not valid "
                "yet, for another 1.0 hours, by this machine's clock",
                "fix date; timedatectl set-ntp true",
            ],
            id="the-clock-is-before-the-ca",
        ),
        pytest.param(
            at(20 * 365 * DAY + 3 * DAY),
            [
                "block the cluster's CA certificate in /etc/nodeagent/secrets.json expired 3 days "
                "ago, by this machine's clock",
                "fix date; if it is right, use the secrets of a server that is in the cluster",
            ],
            id="the-ca-has-ended",
        ),
        pytest.param(
            renamed,
            [PENDING, issue("the current one is for another server", "server12")],
            id="the-machine-has-another-name-now",
        ),
        pytest.param(
            with_secrets(OTHER_CA),
            [PENDING, CA, issue("the current one is from another CA"), TOKENS],
            id="another-ca-is-in-use",
        ),
        pytest.param(
            with_secrets(GOSSIP_SPREAD), [TOKENS], id="a-new-gossip-key-is-known-and-not-used"
        ),
        pytest.param(
            with_secrets(GOSSIP_SWITCHED), [PENDING, KEYS, TOKENS], id="a-new-gossip-key-is-used"
        ),
        pytest.param(with_secrets(TOKENS_SPREAD), [TOKENS], id="new-tokens-are-known-and-not-used"),
        pytest.param(
            with_secrets(TOKENS_SWITCHED), [PENDING, KEYS, TOKENS], id="new-tokens-are-used"
        ),
        pytest.param(
            without(paths.CONSUL_AUTHORITIES), [PENDING, CA], id="somebody-removed-the-ca"
        ),
        pytest.param(
            without(paths.CONSUL_CERTIFICATE),
            [PENDING, issue("there is none")],
            id="no-certificate",
        ),
        pytest.param(
            write(paths.CONSUL_CERTIFICATE, ""), [PENDING, issue("there is none")], id="it-is-empty"
        ),
        pytest.param(
            write(paths.CONSUL_CERTIFICATE, "junk"),
            [PENDING, issue("there is none")],
            id="it-is-damaged",
        ),
        pytest.param(without(paths.CONSUL_KEYS), [PENDING, KEYS], id="somebody-removed-the-keys"),
        pytest.param(
            write(paths.CONSUL_KEYS, "{}"), [PENDING, KEYS], id="somebody-edited-the-keys"
        ),
        pytest.param(without(paths.CONSUL_TOKENS), [TOKENS], id="killed-before-the-last-file"),
        pytest.param(without(paths.NODE_TOKEN), [MAKE], id="somebody-removed-the-nodes-token"),
        pytest.param(
            write(paths.NODE_TOKEN, '{"recovery'),
            [
                "block /var/lib/nodeagent/node-token.json is damaged",
                "fix rm /var/lib/nodeagent/node-token.json",
            ],
            id="the-nodes-token-is-cut-in-half",
        ),
        pytest.param(
            with_keyring(gossip(server_secrets())),
            ["done certificate valid for 90 more days"],
            id="the-keyring-has-our-key",
        ),
        pytest.param(
            with_keyring(gossip(NEW), gossip(server_secrets())),
            ["done certificate valid for 90 more days"],
            id="the-keyring-has-ours-and-another",
        ),
        pytest.param(
            with_keyring(gossip(NEW)),
            [
                KEYRING,
                "fix use secrets.json from a server that is in the cluster: nodeagent install "
                "--secrets FILE; if this stays, the key was rotated while this node was away: "
                "systemctl stop nodeagent.service nodeagent-consul.service && "
                f"mv {paths.CONSUL_KEYRING} {paths.CONSUL_KEYRING}.old && "
                "systemctl start nodeagent.service",
            ],
            id="the-keyring-is-anothers",
        ),
        pytest.param(
            write(paths.CONSUL_KEYRING, "junk"),
            ["done certificate valid for 90 more days"],
            id="the-keyring-is-damaged-which-consul-says-itself",
        ),
        pytest.param(
            without(paths.SECRETS),
            ["block /etc/nodeagent/secrets.json: there is no such file", f"fix {FIX_FILE}"],
            id="no-secrets",
        ),
        pytest.param(
            lambda machine: machine.files.modes.update({paths.SECRETS: 0o640}),
            OPEN,
            id="its-secrets-are-open-to-a-group",
        ),
        pytest.param(
            lambda machine: machine.files.modes.update({paths.SECRETS: 0o602}),
            OPEN,
            id="its-secrets-can-be-written-by-others",
        ),
        pytest.param(
            with_secrets(worker_secrets()),
            [
                "block /etc/nodeagent/secrets.json: holds a worker's secrets",
                "fix a server needs the cluster key",
            ],
            id="a-workers-secrets-on-a-server",
        ),
    ],
)
def test_a_change_to_a_servers_secret_files_has_its_plan(
    change: Alteration, expected: list[str]
) -> None:
    assert altered(change) == expected


@pytest.mark.parametrize("role", ["server", "worker"])
def test_a_keyring_with_which_consul_reaches_the_cluster_is_not_to_be_moved_away(role: str) -> None:
    """Who installs another cluster's secrets by mistake has a node that works, and keeps it."""
    world = World()
    servers = [world.machine(make_spec(), f"10.10.0.{number}") for number in (11, 12, 13)]
    worker = world.machine(make_spec("worker"), "10.10.0.21")
    for member in (*servers, worker) * 3:
        run_cycle(member.spec, member.host, STEPS, lambda _: None)
    machine = worker if role == "worker" else servers[0]
    with_keyring(gossip(server_secrets()))(machine)
    keep(machine, NEW if role == "server" else for_workers(NEW, machine.spec, PKI, NOW))
    before = dict(machine.files.texts)
    machine.files.remove(paths.CONSUL_RELOAD_PENDING)
    for _ in range(3):
        last = run_cycle(machine.spec, machine.host, STEPS, lambda _: None)
    result_of_secrets = next(result for result in last.results if result.name == "secrets")
    assert (result_of_secrets.state, result_of_secrets.message) == (
        "blocked",
        "the gossip key of /etc/nodeagent/secrets.json is not this cluster's: Consul reaches the "
        "cluster with the one in /var/lib/nodeagent/consul/data/serf/local.keyring",
    )
    assert "local.keyring" not in result_of_secrets.fix
    for path in (paths.CONSUL_KEYRING, paths.CONSUL_KEYS, paths.CONSUL_AUTHORITIES):
        assert machine.files.texts[path] == before[path]


def test_a_foreign_keyring_on_the_only_server_is_to_be_moved_away() -> None:
    """Its Consul leads itself with any key, and nobody could join it."""
    server = World().machine(make_spec(servers=1, join="[]"), "10.10.0.11")
    for _ in range(3):
        run_cycle(server.spec, server.host, STEPS, lambda _: None)
    assert server.host.consul.leader()
    with_keyring(gossip(NEW))(server)
    last = run_cycle(server.spec, server.host, STEPS, lambda _: None)
    result_of_secrets = next(result for result in last.results if result.name == "secrets")
    assert result_of_secrets.state == "blocked"
    assert f"mv {paths.CONSUL_KEYRING} " in result_of_secrets.fix


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        pytest.param(at(0), ["done certificate valid for 7300 more days"], id="nothing-happened"),
        pytest.param(at(15 * 365 * DAY), ["done certificate valid for 1825 more days"], id="later"),
        pytest.param(
            with_secrets(for_workers(OTHER_CA, make_spec(), PKI, NOW)),
            [PENDING, CA, CERTIFICATE, TOKENS],
            id="another-ca-is-in-use",
        ),
        pytest.param(
            with_secrets(for_workers(GOSSIP_SPREAD, make_spec(), PKI, NOW)),
            [PENDING, CERTIFICATE, TOKENS],
            id="a-new-gossip-key-is-not-for-workers-yet",
        ),
        pytest.param(
            with_secrets(replace(worker_secrets(), gossip_key=gossip(NEW), serial=2)),
            [PENDING, KEYS, TOKENS],
            id="a-new-gossip-key",
        ),
        pytest.param(
            with_secrets(replace(worker_secrets(), generation="ffff", enrolment=Secret("next"))),
            [MAKE],
            id="new-tokens-ask-for-one-of-its-own-first",
        ),
        pytest.param(
            without(paths.CONSUL_CERTIFICATE),
            [PENDING, CERTIFICATE],
            id="somebody-removed-the-certificate",
        ),
        pytest.param(
            write(paths.CONSUL_CERTIFICATE, "junk"),
            [PENDING, CERTIFICATE],
            id="somebody-damaged-the-certificate",
        ),
        pytest.param(
            with_secrets(server_secrets()),
            [
                "block /etc/nodeagent/secrets.json: cluster_key: is the cluster's key, which no "
                "worker may have",
                "fix give this machine what `nodeagent user-data --role worker` writes",
            ],
            id="the-cluster-key-on-a-worker",
        ),
    ],
)
def test_a_change_to_a_workers_secret_files_has_its_plan(
    change: Alteration, expected: list[str]
) -> None:
    assert altered(change, "worker") == expected


def test_security_off_needs_nothing() -> None:
    machine = node(security="off")
    before = dict(machine.files.texts)
    assert plan(machine) == [
        "done security is off: nothing in this cluster is encrypted or authenticated"
    ]
    assert machine.files.texts == before
    assert secrets.observe(machine.spec, machine.host) == SecretsState(
        "server11", machine.clock.now()
    )


@pytest.mark.parametrize(
    ("lifetime", "after", "time_left"),
    [
        ("30d", 0.0, "30 more days"),
        ("2d", 0.0, "2 more days"),
        ("2d", 1.0, "47 more hours"),
        ("2h", 0.0, "2 more hours"),
        ("2h", 1.0, "119 more minutes"),
        ("5m", 0.0, "5 more minutes"),
    ],
)
def test_the_status_says_how_long_a_certificate_is_valid(
    lifetime: str, after: float, time_left: str
) -> None:
    machine = converged(consul=f"{{certificate_lifetime: {lifetime}}}")
    machine.clock.t += after
    assert plan(machine) == [f"done certificate valid for {time_left}"]


def test_a_shorter_lifetime_in_the_spec_waits_and_a_longer_one_does_not() -> None:
    machine = converged(consul="{certificate_lifetime: 30d}")
    machine.spec = make_spec(consul="{certificate_lifetime: 10d}")
    assert plan(machine) == ["done certificate valid for 30 more days"]
    machine.spec = make_spec(consul="{certificate_lifetime: 90d}")
    assert plan(machine) == [PENDING, issue("half of the old one's lifetime is over")]


def test_a_certificate_is_renewed_before_consul_2_warns_of_it() -> None:
    """Consul warns once 30 whole days or fewer are left (agent/consul/leader_metrics.go)."""
    machine = converged()
    at(machine.spec.consul.certificate_lifetime_s - 31 * DAY)(machine)
    assert plan(machine) == [PENDING, issue("half of the old one's lifetime is over")]


def test_near_the_end_of_its_ca_a_server_does_not_issue_again_and_again() -> None:
    """No certificate outlives its CA, so half of the lifetime may be more than there is."""
    machine = node()
    machine.clock.t += 20 * 365 * DAY - 5 * DAY
    assert converge(machine) == ["done certificate valid for 5 more days"]
    machine.clock.t += DAY
    assert converge(machine) == ["done certificate valid for 4 more days"]


def test_a_clock_that_was_ahead_is_set_right() -> None:
    """The certificate of a machine whose clock was three days ahead is not valid yet."""
    machine = node()
    machine.clock.t += 3 * DAY
    converge(machine)
    machine.clock.t -= 3 * DAY
    assert plan(machine) == [PENDING, issue("the current one is not valid yet")]
    assert converge(machine) == ["done certificate valid for 90 more days"]


# -- kills


@pytest.mark.parametrize("role", ["server", "worker"])
@pytest.mark.parametrize("start", ["fresh", "other-ca"])
def test_killed_after_any_change_the_next_run_goes_on(role: str, start: str) -> None:
    """And Consul reads its files again afterwards, unless they are its first."""
    kept = OTHER_CA if role == "server" else for_workers(OTHER_CA, make_spec(), PKI, NOW)
    for after in range(12):
        machine = node(role) if start == "fresh" else converged(role)
        if start == "other-ca":
            keep(machine, kept)
        applied = 0
        while applied < after:
            next_plan = secrets.diff(machine.spec, secrets.observe(machine.spec, machine.host))
            if not next_plan.changes:
                break
            for change in next_plan.changes[: after - applied]:
                change.apply(machine.host)
                applied += 1
        assert converge(machine)[0].startswith("done certificate valid")
        if start == "other-ca":
            assert machine.files.exists(paths.CONSUL_RELOAD_PENDING), after
        own = NodeTokens.parse(machine.files.texts[paths.NODE_TOKEN])
        assert file(machine, paths.CONSUL_TOKENS)["recovery"] == own.recovery.reveal()


def test_a_node_whose_token_was_removed_still_reaches_its_running_consul() -> None:
    """Consul knows the recovery token with which it was started: another one would be refused."""
    machine = converged("worker")
    before = file(machine, paths.CONSUL_TOKENS)["recovery"]
    machine.files.remove(paths.NODE_TOKEN)
    converge(machine)
    assert file(machine, paths.CONSUL_TOKENS)["recovery"] == before
