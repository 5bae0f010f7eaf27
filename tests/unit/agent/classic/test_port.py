"""The port of a classic Swarm's Engine: facts in, plan out; never open without TLS, nor half."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.agent.classic import port
from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import run_cycle, undo_steps
from nodeagent.agent.converge.plan import AnyStep
from nodeagent.agent.steps import engine, secrets
from nodeagent.agent.steps.engine_state import PendingAction
from nodeagent.core import paths
from nodeagent.core.errors import HostError, Secret
from nodeagent.machine.model import CommandWord, Unit
from nodeagent.machine.pki.certificate import ENGINE_CERTIFICATE_LIFETIME_S
from nodeagent.machine.protocols import Host
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import NodeTokens, ServerSecrets, engine_authorities
from tests.unit.agent.steps.test_secrets import at, without
from tests.unit.branches import Apply, Killed, killed_at_each_change, killer
from tests.unit.expect import plan_lines
from tests.unit.fakes import NOW, PKI, Machine, World, make_spec, server_secrets, worker_secrets

DAY, HOUR = 86400.0, 3600.0
CLASSIC = "20.10.5+dfsg1"
STEPS = tuple(replace(step, requires=()) for step in (secrets.STEP, port.STEP, engine.STEP))
NEW = cluster_secrets.new(PKI, NOW)  # another cluster's, or what comes by a rotation
SPREAD = replace(
    server_secrets(),
    rotated={"ca": (server_secrets().cluster_key, NEW.cluster_key)},
    authorities=(*server_secrets().authorities, *NEW.authorities),
    rotating="ca",
    phase="spread",
    serial=1,
)
SWITCHED = replace(
    SPREAD,
    rotated={"ca": (NEW.cluster_key, server_secrets().cluster_key)},
    authorities=(*NEW.authorities, *server_secrets().authorities),
    phase="switched",
    serial=2,
)
RETIRED = replace(
    SWITCHED,
    rotated={"ca": (NEW.cluster_key,)},
    authorities=NEW.authorities,
    rotating="",
    phase="",
    serial=3,
)


def node(role: str = "server", *, version: str = CLASSIC, **spec: object) -> Machine:
    number = 11 if role == "server" else 21
    machine = World().machine(make_spec(role, **spec), f"10.10.0.{number}")
    machine.program.installed_version = version
    return machine


def signed(machine: Machine, kept: ServerSecrets | None = None, address: str = "") -> str:
    """What servers answer to a worker's request."""
    request_and_key = PKI.request(machine.name).reveal()
    [request], [key] = (
        cluster_secrets.pem_blocks(request_and_key, kind)
        for kind in ("CERTIFICATE REQUEST", "PRIVATE KEY")
    )
    authorities = engine_authorities(kept or server_secrets(), PKI)
    certificate = PKI.sign(
        *authorities[0],
        request,
        (machine.name,),
        (address or machine.address,),
        ENGINE_CERTIFICATE_LIFETIME_S,
        machine.clock.now(),
    )
    return "".join((certificate, key, *(pem for _, pem in authorities)))


def with_answer(machine: Machine) -> None:
    machine.files.write(paths.ENGINE_SIGNED, signed(machine), 0o600)


def plan(machine: Machine) -> list[str]:
    return plan_lines(port.diff(machine.spec, port.observe(machine.spec, machine.host)))


def cycle(machine: Machine, apply: Callable[[Change, Host], None] | None = None) -> str:
    result = run_cycle(machine.spec, machine.host, STEPS, lambda _: None, apply)
    return next((step.message for step in result.results if step.state != "done"), "done")


def converged(role: str = "server", **spec: object) -> Machine:
    machine = node(role, version=CLASSIC, **spec)
    run_cycle(machine.spec, machine.host, STEPS[:1], lambda _: None)
    if role == "worker":
        with_answer(machine)
    for _ in range(3):
        cycle(machine)
    assert cycle(machine) == "done"
    return machine


def keep(machine: Machine, kept: ServerSecrets) -> None:
    text = (
        kept if machine.spec.is_server else cluster_secrets.for_workers(kept, make_spec(), PKI, NOW)
    )
    machine.files.write(paths.SECRETS, cluster_secrets.dump(text).reveal(), 0o600)


BEGIN = [
    "do write /run/nodeagent/engine-port-pending",
    "do write /run/nodeagent/engine-restart-pending",
]
TLS = "/etc/nodeagent/engine-tls"
ENVIRONMENT = "do write /etc/nodeagent/engine.env"
CA, CERTIFICATE = f"do write {TLS}/ca.pem", f"do write {TLS}/node.pem"
DROP_IN = "do write /etc/systemd/system/docker.service.d/nodeagent.conf"
UNIT = "nodeagent-engine-port.socket"
SOCKET, STOP = f"do write /etc/systemd/system/{UNIT}", f"do stop and disable {UNIT}"
READ = ["do have systemd read its units again", BEGIN[0]]


def done(role: str = "server") -> list[str]:
    return [f"done the Engine's port is 10.10.0.{11 if role == 'server' else 21}:2376"]


def issue(reason: str, name: str = "server11", address: str = "10.10.0.11") -> str:
    return f"do issue a certificate for {name} at {address}: {reason}"


# -- the first boot


def test_a_servers_first_boot_opens_the_engines_port_with_tls() -> None:
    machine = node()
    run_cycle(machine.spec, machine.host, STEPS[:1], lambda _: None)
    steps = []
    for _ in range(4):
        next_plan = port.diff(machine.spec, port.observe(machine.spec, machine.host))
        steps.append(plan_lines(next_plan))
        for change in next_plan.changes:
            change.apply(machine.host)
    assert steps == [
        [*BEGIN, ENVIRONMENT, CA, issue("there is none"), DROP_IN, SOCKET],
        READ,
        [BEGIN[1], "do remove /run/nodeagent/engine-port-pending"],
        [f"do enable {UNIT}"],
    ]
    assert plan(machine) == done()
    assert cycle(machine) == "done"
    assert machine.systemd.restarts == 1
    shown = machine.systemd.port
    assert (shown.address, shown.is_plain) == ("10.10.0.11:2376", False)


def test_a_workers_first_boot_opens_the_engines_port_with_tls() -> None:
    machine = node("worker")
    run_cycle(machine.spec, machine.host, STEPS[:1], lambda _: None)
    assert plan(machine) == ["wait this node to be admitted to Consul"]
    own = NodeTokens.parse(machine.files.texts[paths.NODE_TOKEN])
    admitted = replace(own, in_use=worker_secrets().generation)
    machine.files.write(paths.NODE_TOKEN, admitted.dump().reveal(), 0o600)
    assert plan(machine) == ["wait a server to sign the certificate of its Engine's port"]
    assert machine.systemd.port is None
    with_answer(machine)
    assert plan(machine) == [*BEGIN, ENVIRONMENT, CA, CERTIFICATE, DROP_IN, SOCKET]
    for _ in range(2):
        last = cycle(machine)
    assert last == "done"
    assert machine.systemd.restarts == 1
    assert machine.systemd.port is not None


def test_the_engine_is_given_the_files_for_its_port() -> None:
    machine = converged()
    shown = machine.systemd.port
    texts = machine.files.texts
    assert shown.certificate == texts[paths.ENGINE_CERTIFICATE]
    assert Secret(shown.token) == port.read_engine_token(machine.host)
    own = NodeTokens.parse(texts[paths.NODE_TOKEN])
    assert shown.token != own.recovery.reveal()
    secret_files = [*machine.files.modes]
    secret_files = [p for p in secret_files if paths.ENGINE_TLS in p.parents]
    assert len(secret_files) == 2
    for path in (*secret_files, paths.ENGINE_ENVIRONMENT):
        assert machine.files.modes[path] == 0o600, path
    assert "PRIVATE KEY" not in repr(port.observe(machine.spec, machine.host))
    assert shown.token not in repr(port.observe(machine.spec, machine.host))


def test_no_token_before_there_is_one() -> None:
    machine = node()
    assert port.read_engine_token(machine.host) is None


def test_no_two_engines_have_the_same_token() -> None:
    tokens = [port.read_engine_token(converged(role).host) for role in ("server", "worker") * 2]
    assert len(set(tokens)) == 4
    assert None not in tokens


# -- what is found, and what follows

Alteration = Callable[[Machine], object]


def write(path: Path, text: str) -> Alteration:
    return lambda machine: machine.files.write(path, text, 0o600)


def with_secrets(kept: ServerSecrets) -> Alteration:
    return lambda machine: keep(machine, kept)


def moved(machine: Machine) -> None:
    machine.address = "10.10.0.99"


def renamed(machine: Machine) -> None:
    machine.name = "other"


def of_another_cluster(machine: Machine) -> None:
    authority = engine_authorities(NEW, PKI)[0]
    names, addresses = (machine.name,), (machine.address, "127.0.0.1")
    certificate = PKI.issue(*authority, names, 1e6, NOW, addresses)
    machine.files.write(paths.ENGINE_CERTIFICATE, certificate.reveal(), 0o600)


def without_its_key(machine: Machine) -> None:
    [text] = cluster_secrets.pem_blocks(
        machine.files.texts[paths.ENGINE_CERTIFICATE], "CERTIFICATE"
    )
    machine.files.write(paths.ENGINE_CERTIFICATE, text, 0o600)


def with_anothers_key(machine: Machine) -> None:
    text = machine.files.texts[paths.ENGINE_CERTIFICATE]
    other = PKI.request("x").reveal()
    [certificate], [key] = (
        cluster_secrets.pem_blocks(text, "CERTIFICATE"),
        cluster_secrets.pem_blocks(other, "PRIVATE KEY"),
    )
    machine.files.write(paths.ENGINE_CERTIFICATE, certificate + key, 0o600)


def command(*arguments: str) -> Alteration:
    def change(machine: Machine) -> None:
        unit = machine.systemd.units[paths.ENGINE_UNIT]
        line = tuple(
            CommandWord(argument, "docker.service") for argument in ("dockerd", *arguments)
        )
        machine.systemd.units[paths.ENGINE_UNIT] = replace(unit, command=line)

    return change


def daemon_json(text: str) -> Alteration:
    return lambda machine: machine.files.write(paths.DAEMON_JSON, text, None)


def socket(active: str, enabled: str = "enabled") -> Alteration:
    unit = Unit("loaded", active, "", enabled)
    return lambda machine: machine.systemd.units.update({paths.ENGINE_PORT_UNIT: unit})


def stopped_before_a_restart(machine: Machine) -> None:
    socket("inactive")(machine)
    machine.files.write(paths.ENGINE_RESTART_PENDING, PendingAction("restart", 9.0).dump(), 0o600)


NO_FD = [
    "block docker.service does not take its sockets from systemd (there is no -H fd://), so the "
    "Engine gets no port for a classic Swarm",
    "fix systemctl edit --full docker.service, and give dockerd -H fd:// in ExecStart",
]
RENEW = [*BEGIN, issue("half of the old one's lifetime is over")]


def closed(active: str) -> list[str]:
    return [
        f"block the Engine runs without its port: {UNIT} is {active}",
        "fix ss -ltnp 'sport = :2376'; once that is free: systemctl restart docker.service",
    ]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        pytest.param(at(0), done(), id="nothing-happened"),
        pytest.param(at(182 * DAY), done(), id="not-yet-half-its-time"),
        pytest.param(at(183 * DAY), RENEW, id="half-of-its-time-is-over"),
        pytest.param(at(500 * DAY), RENEW, id="it-ended-while-the-machine-was-off"),
        pytest.param(
            at(-2 * HOUR),
            [*BEGIN, issue("the current one is not valid yet")],
            id="the-clock-was-ahead",
        ),
        pytest.param(
            moved,
            [
                *BEGIN,
                issue("the current one is for another node", address="10.10.0.99"),
                STOP,
                SOCKET,
            ],
            id="another-address",
        ),
        pytest.param(
            renamed,
            [*BEGIN, ENVIRONMENT, issue("the current one is for another node", "other")],
            id="another-name-and-so-another-token",
        ),
        pytest.param(with_secrets(SPREAD), [*BEGIN, CA], id="a-new-ca-is-known"),
        pytest.param(
            with_secrets(SWITCHED),
            [*BEGIN, CA, issue("the current one is from another CA")],
            id="a-new-ca-is-used",
        ),
        pytest.param(
            with_secrets(RETIRED),
            [*BEGIN, CA, issue("there is none")],
            id="it-was-away-during-a-whole-rotation",
        ),
        pytest.param(of_another_cluster, [*BEGIN, issue("there is none")], id="anothers"),
        pytest.param(without_its_key, [*BEGIN, issue("there is none")], id="its-key-was-cut-off"),
        pytest.param(with_anothers_key, [*BEGIN, issue("there is none")], id="a-key-of-another"),
        pytest.param(
            write(paths.ENGINE_CERTIFICATE, "junk"),
            [*BEGIN, issue("there is none")],
            id="the-certificate-is-damaged",
        ),
        pytest.param(
            without(paths.ENGINE_CERTIFICATE),
            [*BEGIN, issue("there is none")],
            id="the-certificate-is-gone",
        ),
        pytest.param(without(paths.ENGINE_AUTHORITIES), [*BEGIN, CA], id="the-cas-are-gone"),
        pytest.param(write(paths.ENGINE_AUTHORITIES, "x"), [*BEGIN, CA], id="they-are-damaged"),
        pytest.param(
            without(paths.ENGINE_ENVIRONMENT), [*BEGIN, ENVIRONMENT], id="the-environment-is-gone"
        ),
        pytest.param(
            write(paths.ENGINE_ENVIRONMENT, "CONSUL_HTTP_TOKEN=\n"),
            [*BEGIN, ENVIRONMENT],
            id="somebody-took-the-token-out",
        ),
        pytest.param(without(paths.ENGINE_DROP_IN), [*BEGIN, DROP_IN], id="the-drop-in-is-gone"),
        pytest.param(
            without(paths.ENGINE_PORT_SOCKET), [*BEGIN, STOP, SOCKET], id="the-socket-is-gone"
        ),
        pytest.param(
            write(paths.ENGINE_PORT_SOCKET, "ListenStream=0.0.0.0:2376\n"),
            [*BEGIN, STOP, SOCKET],
            id="somebody-opened-it-everywhere",
        ),
        pytest.param(socket("active", "disabled"), [f"do enable {UNIT}"], id="it-was-disabled"),
        pytest.param(socket("failed"), closed("failed"), id="the-port-is-taken"),
        pytest.param(socket("inactive"), closed("inactive"), id="somebody-stopped-it"),
        pytest.param(stopped_before_a_restart, done(), id="its-restart-opens-it"),
        pytest.param(command("-H", "fd://"), done(), id="dockers-own-command"),
        pytest.param(command("--host=fd://", "--debug"), done(), id="a-command-with-host"),
        pytest.param(command("-H", "unix:///run/docker.sock"), NO_FD, id="no-socket-activation"),
        pytest.param(command("--debug"), NO_FD, id="no-host-at-all"),
        pytest.param(
            command("-H", "fd://docker.socket"), NO_FD, id="one-socket-of-systemds-by-name"
        ),
        pytest.param(daemon_json("{"), done(), id="a-damaged-file-is-the-next-steps-business"),
    ],
)
def test_a_change_to_a_servers_engine_port_has_its_plan(
    change: Alteration, expected: list[str]
) -> None:
    machine = converged()
    change(machine)
    assert plan(machine) == expected


def answered_anew(machine: Machine) -> None:
    keep(machine, SPREAD)
    machine.files.write(paths.ENGINE_SIGNED, signed(machine, SPREAD), 0o600)


def answered_for_another_address(machine: Machine) -> None:
    text = signed(machine, address="10.10.0.22")
    machine.files.write(paths.ENGINE_SIGNED, text, 0o600)


def moved_and_answered(machine: Machine) -> None:
    moved(machine)
    with_answer(machine)


SIGN = ["wait this node to be admitted to Consul"]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        pytest.param(at(0), done("worker"), id="nothing-happened"),
        pytest.param(at(300 * DAY), done("worker"), id="old-is-better-than-none"),
        pytest.param(at(500 * DAY), done("worker"), id="so-is-one-that-ended"),
        pytest.param(with_answer, [*BEGIN, CERTIFICATE], id="a-new-one-was-signed"),
        pytest.param(with_secrets(SPREAD), done("worker"), id="a-new-ca-is-known-here-and-not-yet"),
        pytest.param(answered_anew, [*BEGIN, CA, CERTIFICATE], id="a-new-ca-came-with-an-answer"),
        pytest.param(
            answered_for_another_address, done("worker"), id="an-answer-that-is-none-for-it"
        ),
        pytest.param(moved, SIGN, id="another-address"),
        pytest.param(
            moved_and_answered, [*BEGIN, CERTIFICATE, STOP, SOCKET], id="another-address-was-signed"
        ),
        pytest.param(
            write(paths.ENGINE_CERTIFICATE, "junk"), [*BEGIN, CERTIFICATE], id="it-is-damaged"
        ),
        pytest.param(without_its_key, [*BEGIN, CERTIFICATE], id="its-key-was-cut-off"),
        pytest.param(without(paths.ENGINE_AUTHORITIES), [*BEGIN, CA], id="the-cas-are-gone"),
        pytest.param(without(paths.ENGINE_SIGNED), done("worker"), id="what-was-signed-is-gone"),
        pytest.param(
            write(paths.ENGINE_SIGNED, "junk"), done("worker"), id="what-was-signed-is-damaged"
        ),
    ],
)
def test_a_change_to_a_workers_engine_port_has_its_plan(
    change: Alteration, expected: list[str]
) -> None:
    machine = converged("worker")
    change(machine)
    assert plan(machine) == expected


def test_near_the_end_of_its_ca_a_server_does_not_issue_again_and_again() -> None:
    machine = node()
    machine.clock.t += 20 * 365 * DAY - 5 * DAY
    for _ in range(3):
        cycle(machine)
    machine.clock.t += DAY
    assert plan(machine) == done()


def test_a_change_of_what_the_engine_reads_restarts_it_once() -> None:
    for change, is_restarted in ((at(183 * DAY), True), (renamed, True), (at(1), False)):
        machine = converged()
        before = machine.systemd.restarts
        change(machine)
        for _ in range(3):
            cycle(machine)
        assert machine.systemd.restarts - before == is_restarted
        shown = machine.systemd.port
        assert shown.certificate == machine.files.texts[paths.ENGINE_CERTIFICATE]
        assert Secret(shown.token) == port.read_engine_token(machine.host)


def test_a_new_address_is_where_the_port_is_after_the_restart() -> None:
    machine = converged()
    moved(machine)
    for _ in range(3):
        cycle(machine)
    assert machine.systemd.port.address == "10.10.0.99:2376"


# -- whether others may count on it


def other_cas(machine: Machine) -> None:
    keep(machine, SPREAD)


def waiting_for_a_restart(machine: Machine) -> None:
    machine.files.write(paths.ENGINE_RESTART_PENDING, PendingAction("restart", 5.0).dump(), 0o600)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        pytest.param(at(0), True, id="nothing-happened"),
        pytest.param(other_cas, False, id="a-new-ca-is-not-known-to-the-engine"),
        pytest.param(waiting_for_a_restart, False, id="the-engine-has-not-read-it"),
        pytest.param(write(paths.ENGINE_PORT_PENDING, "files\n"), False, id="killed-in-the-middle"),
        pytest.param(without(paths.ENGINE_CERTIFICATE), False, id="no-certificate"),
        pytest.param(
            lambda machine: setattr(machine.program, "installed_version", "26.1.5"),
            True,
            id="native-has-none",
        ),
    ],
)
def test_the_port_is_up_to_date_only_if_it_shows_the_cas_of_the_secrets(
    change: Alteration, expected: bool
) -> None:
    machine = converged()
    change(machine)
    loaded, _ = secrets.read_node_secrets(machine.spec, machine.host)
    assert port.is_up_to_date(machine.spec, machine.host, loaded) is expected


# -- kills


def is_never_plain(machine: Machine) -> None:
    """Whatever systemd does with what is on the disk now, or with what it has read earlier."""
    for is_boot in (False, True):
        if is_boot:
            machine.lose_power()
            machine.boot()
        else:
            machine.systemd.restart(paths.ENGINE_UNIT)
        assert machine.engine_is_up
        assert machine.systemd.port is None or not machine.systemd.port.is_plain


def to_native(machine: Machine) -> None:
    machine.spec = make_spec(machine.spec.role, swarm="{mode: native}")


BEFORE: dict[str, tuple[Callable[[], Machine], Alteration]] = {
    "fresh-server": (node, lambda _: None),
    "fresh-worker": (lambda: node("worker"), with_answer),
    "renewal": (converged, at(183 * DAY)),
    "worker-renewal": (lambda: converged("worker"), with_answer),
    "another-address": (converged, moved),
    "another-ca": (converged, with_secrets(SWITCHED)),
    "another-ca-of-a-worker": (lambda: converged("worker"), answered_anew),
    "to-native": (converged, to_native),
}


@pytest.mark.parametrize("rude", ["goes-on", "engine-restarts", "power-is-lost"])
@pytest.mark.parametrize("start", BEFORE)
@pytest.mark.full
def test_the_port_is_opened_though_killed_after_any_change(start: str, rude: str) -> None:
    """An Engine started then starts, is never open without TLS, and has all of it in the end."""
    make_machine, change = BEFORE[start]

    def scenario(apply: Apply) -> None:
        machine = make_machine()
        run_cycle(machine.spec, machine.host, STEPS[:1], lambda _: None)
        change(machine)
        try:
            for _ in range(3):
                cycle(machine, apply)
        except Killed:
            pass
        else:
            return
        if rude == "engine-restarts":
            machine.systemd.restart(paths.ENGINE_UNIT)
            assert machine.engine_is_up
            assert machine.systemd.port is None or not machine.systemd.port.is_plain
        if rude == "power-is-lost":
            is_never_plain(machine)
        for _ in range(4):
            last = cycle(machine)
        assert last == "done"
        shown, texts = machine.systemd.port, machine.files.texts
        if start == "to-native":
            assert shown is None
            assert not [path for path in texts if "engine-port" in str(path)]
        else:
            assert not shown.is_plain
            assert shown.certificate == texts[paths.ENGINE_CERTIFICATE]
            assert shown.authorities == texts[paths.ENGINE_AUTHORITIES]
            assert Secret(shown.token) == port.read_engine_token(machine.host)
            assert shown.address == f"{machine.address}:2376"

    assert killed_at_each_change(scenario) > 4


# -- away again


def test_a_native_node_has_no_engine_port() -> None:
    machine = node(version="26.1.5")
    run_cycle(machine.spec, machine.host, STEPS[:1], lambda _: None)
    assert plan(machine) == ["done not needed: only a classic Swarm reaches its Engines over TCP"]


def test_with_security_off_the_step_does_nothing() -> None:
    machine = node(security="off")
    assert plan(machine) == ["done not needed: only a classic Swarm reaches its Engines over TCP"]


OURS = (
    paths.ENGINE_PORT_SOCKET,
    paths.ENGINE_DROP_IN,
    paths.ENGINE_ENVIRONMENT,
    paths.ENGINE_REQUEST,
    paths.ENGINE_SIGNED,
    paths.ENGINE_AUTHORITIES,
    paths.ENGINE_CERTIFICATE,
)


@pytest.mark.parametrize("role", ["server", "worker"])
def test_in_a_native_swarm_the_engine_port_is_removed(role: str) -> None:
    machine = converged(role)
    before = machine.systemd.restarts
    to_native(machine)
    assert plan(machine) == [
        *BEGIN,
        STOP,
        f"do remove {paths.ENGINE_PORT_SOCKET}",
        f"do remove {paths.ENGINE_DROP_IN}",
    ]
    for _ in range(3):
        last = cycle(machine)
    assert last == "done"
    assert machine.systemd.restarts == before + 1
    assert machine.systemd.port is None
    assert not set(OURS) & {*machine.files.texts, *machine.files.links}
    assert paths.ENGINE_PORT_UNIT not in machine.systemd.units


@pytest.mark.parametrize("role", ["server", "worker"])
def test_undo_restarts_the_engine_and_leaves_nothing(role: str) -> None:
    for count in range(40):
        machine = converged(role)
        steps: tuple[AnyStep, ...] = (engine.STEP, port.STEP)
        undone = tuple(
            replace(step, requires=(), diff=step.undo, undo=None) for step in steps if step.undo
        )
        try:
            result = run_cycle(machine.spec, machine.host, undone, lambda _: None, killer(count))
        except Killed:
            machine.systemd.restart(paths.ENGINE_UNIT)
            assert machine.engine_is_up
            assert machine.systemd.port is None or not machine.systemd.port.is_plain
            result = undo_steps(machine.spec, machine.host, STEPS[1:], lambda _: None)
            assert result.is_ready
        else:
            assert count > 8
            break
        assert result.results[-1].message == "the Engine has no port from nodeagent"
        assert machine.systemd.port is None
        assert not set(OURS) & {*machine.files.texts, *machine.files.links}
        assert not machine.files.exists(paths.ENGINE_PORT_PENDING)
    else:
        raise AssertionError("it never comes to an end")


def test_secrets_that_have_gone_are_missed_and_not_died_of() -> None:
    machine = converged()
    machine.files.remove(paths.NODE_TOKEN)
    with pytest.raises(HostError, match="node-token"):
        port.observe(machine.spec, machine.host)
