"""Keys are rotated on a cluster in memory, killed at every instant, and asked for again."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from dataclasses import replace

import pytest

from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.operations.secrets import Rotation
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import access, acls, quorum
from nodeagent.agent.steps.acls import forget_now
from nodeagent.core import paths
from nodeagent.core.errors import HostError, UsageError
from nodeagent.machine.model import Entry, Op
from nodeagent.shared.records import kv_keys
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import PURPOSES, Purpose, ServerSecrets, WorkerSecrets
from tests.unit.branches import Killed
from tests.unit.fakes import PKI, Machine, World, made_once, make_spec
from tests.unit.variants import full

ADDRESSES = ("10.10.0.11", "10.10.0.12", "10.10.0.13")
MAX_ROUNDS = 12


@made_once
def cluster() -> World:
    world = World()
    for address in ADDRESSES:
        world.machine(make_spec(), address)
    world.machine(make_spec("worker"), "10.10.0.21")
    converge(world)
    return world


def cycles(world: World) -> None:
    for machine in world.machines.values():
        if not machine.is_off:
            run_cycle(machine.spec, machine.host, STEPS, lambda _: None)


def converge(world: World) -> None:
    for _ in range(MAX_ROUNDS):
        cycles = [
            run_cycle(machine.spec, machine.host, STEPS, lambda _: None)
            for machine in world.machines.values()
        ]
        if all(cycle.is_ready for cycle in cycles):
            return
    raise AssertionError([cycle.message for cycle in cycles])


def rotation(world: World, *, without: tuple[str, ...] = ()) -> tuple[Rotation, list[str]]:
    """The command on the first server, while all agents run whenever it waits."""
    machine = world.machines["server11"]
    lines: list[str] = []
    waits = iter(range(MAX_ROUNDS))

    def on_wait() -> None:
        assert next(waits, None) is not None, lines
        cycles(world)

    machine.clock.on_wait = on_wait
    return Rotation(machine.spec, machine.host, lines.append, without), lines


def kept(machine: Machine) -> cluster_secrets.Secrets:
    text = machine.files.texts[paths.SECRETS]
    return cluster_secrets.parse(text, "kept", machine.spec.role, PKI)


def assert_all_use(world: World, purpose: Purpose, old: ServerSecrets) -> None:
    """Every node has one and the same new key of this purpose, and the old one is worth nothing."""
    first = kept(world.machines["server11"])
    assert isinstance(first, ServerSecrets)
    assert len(first.seeds(purpose)) == 1
    assert first.seeds(purpose) != old.seeds(purpose)
    assert not first.rotating
    for machine in world.machines.values():
        own_secrets = kept(machine)
        assert own_secrets.serial == first.serial
        assert own_secrets.authorities == first.authorities
        if isinstance(own_secrets, WorkerSecrets):
            assert (
                cluster_secrets.derive_keys(own_secrets, PKI).gossip
                == cluster_secrets.derive_keys(first, PKI).gossip
            )
            assert own_secrets.generation == cluster_secrets.derive_keys(first, PKI).generation
        else:
            assert own_secrets == first
        pem = machine.files.texts[paths.CONSUL_CERTIFICATE]
        assert PKI.is_signed(pem, first.authorities[0])
    assert world.gossip_keys == [
        key.reveal() for key in cluster_secrets.derive_keys(first, PKI).gossip
    ]
    generation = cluster_secrets.derive_keys(first, PKI).generation
    ours = [t.description.split() for t in world.tokens.values() if "nodeagent" in t.description]
    assert {fields[1] for fields in ours} == {generation}
    assert ["node", "worker21"] in [fields[2:4] for fields in ours]


@pytest.mark.parametrize("purpose", PURPOSES)
def test_a_key_is_rotated_without_a_restart(purpose: Purpose) -> None:
    world = cluster()
    old = kept(world.machines["server11"])
    runs = {name: machine.system_engine.runs for name, machine in world.machines.items()}
    command, lines = rotation(world)
    command.rotate(purpose)
    converge(world)
    assert_all_use(world, purpose, old)
    assert runs == {name: machine.system_engine.runs for name, machine in world.machines.items()}
    assert [line for line in lines if line.startswith("done")] == [
        f"done: every node to know the new {purpose} key",
        f"done: every node to use the new {purpose} key",
        f"done: every node to forget the old {purpose} key",
    ]


def test_a_late_server_leaves_the_new_tokens_of_a_rotation_alone() -> None:
    world = cluster()
    old = kept(world.machines["server11"])
    command, _ = rotation(world)
    clock, late = world.machines["server11"].clock, world.machines["server13"]
    all_agents = clock.on_wait

    def on_wait() -> None:
        for _ in range(4):  # until the worker has its new token
            for machine in world.machines.values():
                if machine is not late:
                    run_cycle(machine.spec, machine.host, STEPS, lambda _: None)
        all_agents()

    clock.on_wait = on_wait
    command.rotate("tokens")
    converge(world)
    assert_all_use(world, "tokens", old)


def test_keys_can_be_rotated_one_after_another_and_again() -> None:
    world = cluster()
    for purpose in (*PURPOSES, "tokens", "ca"):
        rotation(world)[0].rotate(purpose)
        converge(world)
    assert kept(world.machines["server11"]).serial == 15


def killed_after(world: World, calls: int) -> Callable[..., bool]:
    """Have the command's own writes to Consul end after so many; agents write as they like."""
    consul = world.machines["server11"].consul
    whole = {"transact": consul.transact, "change_keyring": consul.change_keyring}
    left = [calls]

    def dying(name: str) -> Callable[..., bool]:
        def call(*arguments: object) -> bool:
            is_command = name == "change_keyring" or (
                isinstance(arguments[0], Op) and arguments[0].key.endswith("secrets/state")
            )
            if is_command:
                if not left[0]:
                    raise Killed
                left[0] -= 1
            return bool(whole[name](*arguments))

        return call

    for name in whole:
        setattr(consul, name, dying(name))

    def restore() -> bool:
        for name, function in whole.items():
            setattr(consul, name, function)
        return left[0] == 0

    return restore


@pytest.mark.parametrize("purpose", [each if each == "ca" else full(each) for each in PURPOSES])
def test_a_rotation_finishes_though_killed_after_each_of_its_writes(purpose: Purpose) -> None:
    most = 6 if purpose == "gossip" else 3
    for calls in range(most):
        world = cluster()
        old = kept(world.machines["server11"])
        restore = killed_after(world, calls)
        with pytest.raises(Killed):
            rotation(world)[0].rotate(purpose)
        assert restore()
        converge(world)  # with two keys, in the middle, everything works
        rotation(world)[0].rotate(purpose)
        converge(world)
        assert_all_use(world, purpose, old)


def test_another_rotation_waits_until_the_first_is_finished() -> None:
    world = cluster()
    restore = killed_after(world, 1)
    with pytest.raises(Killed):
        rotation(world)[0].rotate("ca")
    restore()
    with pytest.raises(UsageError, match="the rotation of ca is not finished"):
        rotation(world)[0].rotate("tokens")


def test_a_node_that_is_away_is_waited_for_and_named() -> None:
    world = cluster()
    world.machines["worker21"].lose_power()
    command, lines = rotation(world)
    with pytest.raises(AssertionError):
        command.rotate("ca")
    assert lines[-1] == "waiting for every node to know the new ca key: worker21 (which is down)"
    rotation(world, without=("worker21",))[0].rotate("ca")


def test_a_long_wait_gets_a_hint() -> None:
    world = cluster()
    world.machines["worker21"].lose_power()
    command, lines = rotation(world)
    clock = world.machines["server11"].clock
    whole = clock.on_wait

    def on_wait() -> None:
        clock.t += 2
        whole()

    clock.on_wait = on_wait
    with pytest.raises(AssertionError):
        command.rotate("ca")
    assert lines[-1] == (
        "waiting for every node to know the new ca key: worker21 (which is down); nodeagent "
        "status --cluster shows who is paused; for nodes that are gone, add --without NODE"
    )


def test_a_node_that_gossip_has_forgotten_is_waited_for_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Where the command runs, the server was rebooted while the worker was away."""
    world = cluster()
    world.machines["worker21"].lose_power()
    command, lines = rotation(world)
    consul = command.host.consul
    remaining = tuple(member for member in consul.members() if member.name != "worker21")
    monkeypatch.setattr(consul, "members", lambda: remaining)
    with pytest.raises(AssertionError):
        command.rotate("tokens")
    assert (
        lines[-1] == "waiting for every node to know the new tokens key: worker21 (which is down)"
    )


def test_a_node_that_goes_away_after_its_word_is_waited_for_before_the_next_step() -> None:
    """Or a gossip key would be installed without it, and used."""
    world = cluster()
    worker, applied = world.machines["worker21"], "nodeagent/demo/nodes/worker21/secrets"
    command, lines = rotation(world)
    consul = world.machines["server11"].consul
    clock = world.machines["server11"].clock
    whole = clock.on_wait

    def on_wait() -> None:
        whole()
        if applied in world.kv and not worker.is_off:
            worker.lose_power()

    clock.on_wait = on_wait
    with pytest.raises(AssertionError):
        command.rotate("gossip")
    assert (
        lines[-1] == "waiting for every node to know the new gossip key: worker21 (which is down)"
    )
    assert len(consul.world.gossip_keys) == 1, "nothing is installed yet"
    worker.boot()
    clock.on_wait = whole
    old = cluster_secrets.derive_keys(kept(world.machines["server11"]), PKI).gossip[0].reveal()
    rotation(world)[0].rotate("gossip")
    assert old not in world.gossip_keys


def test_a_node_that_goes_away_once_the_new_key_is_in_use_forgets_the_old_one_later() -> None:
    """Else who says --without begins another rotation, without that node."""
    world = cluster()
    worker = world.machines["worker21"]
    command, lines = rotation(world)

    def say(line: str) -> None:
        lines.append(line)
        if line == "done: every node to use the new tokens key":
            worker.lose_power()

    replace(command, say=say).rotate("tokens")
    assert lines[-1] == "done: every node to forget the old tokens key"
    worker.boot()
    converge(world)
    assert kept(worker).serial == kept(world.machines["server11"]).serial


def test_a_worker_made_from_old_user_data_learns_why_it_is_not_admitted() -> None:
    world = cluster()
    rotation(world)[0].rotate("tokens")
    late = world.machine(make_spec("worker"), "10.10.0.29")
    for _ in range(10):
        cycle = run_cycle(late.spec, late.host, STEPS, lambda _: None)
    assert cycle.is_blocked
    assert "the tokens were rotated since this node's user-data was generated" in cycle.message


def test_servers_whose_consul_was_wiped_after_a_rotation_do_not_lock_themselves_out() -> None:
    """Consul then makes the token that is in use itself, as on the first day."""
    world = cluster()
    rotation(world)[0].rotate("tokens")
    converge(world)
    world.kv.clear()
    world.policies.clear()
    world.tokens = {acls.ANONYMOUS_ACCESSOR: World().tokens[acls.ANONYMOUS_ACCESSOR]}
    servers = [machine for machine in world.machines.values() if machine.spec.is_server]
    for machine in servers:
        machine.consul.load()  # it is started again
    for _ in range(5):
        cycles(world)
    assert [machine.consul.knows_token() for machine in servers] == [True, True, True]


def test_secrets_that_go_away_in_the_middle_of_a_round_are_missed_and_not_died_of() -> None:
    world = cluster()
    machine = world.machines["server11"]
    for path in (paths.SECRETS, paths.NODE_TOKEN):
        text = machine.files.texts.pop(path)
        for step in (quorum.STEP, access.STEP):
            with pytest.raises(HostError, match=path.name):
                step.observe(machine.spec, machine.host)
        machine.files.write(path, text, 0o600)


def test_join_tokens_are_rotated_and_published() -> None:
    world = cluster()
    before = dict(world.kv)
    command, lines = rotation(world)
    command.rotate_swarm()
    converge(world)
    changed = {key for key in world.kv if world.kv[key] != before.get(key)}
    keys = {"nodeagent/demo/swarm/manager-token", "nodeagent/demo/worker/swarm"}
    assert changed == keys
    assert lines[-1] == "they are published to the cluster"
    late = world.machine(make_spec("worker"), "10.10.0.29")
    converge(world)
    assert late.engine.swarm_id


def test_join_tokens_that_could_not_be_published_are_not_rotated() -> None:
    world = cluster()
    [swarm] = world.swarms.values()
    del world.kv["nodeagent/demo/swarm/state"]
    with pytest.raises(HostError, match="this cluster has no Swarm yet"):
        rotation(world)[0].rotate_swarm()
    assert swarm.rotations == 0


def test_a_node_that_was_forgotten_is_admitted_anew() -> None:
    world = cluster()
    world.machines.pop("worker21")
    again = world.machine(make_spec("worker"), "10.10.0.21")
    for _ in range(5):
        cycles(world)
    cycle = run_cycle(again.spec, again.host, STEPS, lambda _: None)
    assert "a machine named worker21 has a token already" in cycle.message
    command, lines = rotation(world)
    forget_now(command.spec, command.host, "worker21", command.say)
    name = "nodeagent-demo-node-worker21"
    assert lines[0].startswith("delete Consul's token for nodeagent ")
    assert " node worker21 " in lines[0]
    assert lines[1:] == [
        "delete the requests of worker21",
        f"delete Consul's access policy {name}",
        "forget worker21",
    ]
    converge(world)
    with pytest.raises(UsageError, match="no machine named nobody"):
        forget_now(command.spec, command.host, "nobody", command.say)


def test_a_server_that_began_from_older_secrets_writes_over_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Two who begin together: what the faster one has written is there at the other's next read."""
    world = cluster()
    command, _ = rotation(world)
    newest = kept(world.machines["server12"])
    consul, secrets_key = (
        world.machines["server11"].consul,
        kv_keys.KvKeys(make_spec().key_prefix).server_secrets,
    )
    older_text = cluster_secrets.dump(replace(newest, serial=1)).reveal()
    whole, calls = consul.get, itertools.count()

    def get(prefix: str) -> Mapping[str, Entry]:
        if next(calls) == 1:
            consul.transact(Op("set", secrets_key, older_text))
        return whole(prefix)

    monkeypatch.setattr(consul, "get", get)
    with pytest.raises(HostError, match="somebody else is rotating keys"):
        command.rotate("ca")
    assert world.kv[secrets_key].value == older_text


def test_secrets_that_no_server_knows_are_not_written_over_others() -> None:
    """Two who rotate at the same instant: one wins, the other gets an error."""
    world = cluster()
    command, _ = rotation(world)
    host = world.machines["server12"].host
    newest = kept(world.machines["server12"])
    secrets_key = kv_keys.KvKeys(make_spec().key_prefix).server_secrets
    consul = world.machines["server11"].consul
    whole = consul.transact

    def late(*ops: Op) -> bool:
        consul.transact = whole
        host.consul.transact(Op("cas", secrets_key, cluster_secrets.dump(newest).reveal()))
        return whole(*ops)

    consul.transact = late
    with pytest.raises(HostError, match="somebody else is rotating keys"):
        command.rotate("ca")
