"""The step `role`: a server becomes a worker, a worker becomes a server, or a worker is renamed."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.departure import DepartureState
from nodeagent.agent.loop import Loop
from nodeagent.agent.role import change_role
from nodeagent.agent.status import StatusFile
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import identity
from nodeagent.agent.steps.identity import former_name
from nodeagent.core import paths
from nodeagent.machine.model import Entry, SwarmInfo
from nodeagent.machine.protocols import Host
from nodeagent.spec import cluster_secrets
from tests.unit.agent.test_leave import (
    BASE,
    DEMOTED,
    FEW,
    GONE,
    NAMES,
    SERVER,
    WAS_WORKER,
    WORKER,
    busy_cluster,
    rounds,
)
from tests.unit.branches import Killed, killer
from tests.unit.clusters.native import MAX_ROUNDS, converge, cycle
from tests.unit.expect import plan_lines
from tests.unit.fakes import PKI, Machine, World, server_secrets
from tests.unit.variants import full


@pytest.mark.parametrize(
    ("state", "plan"),
    [
        pytest.param(
            replace(BASE, alive=NAMES[1:2]),
            ["block without server11 there would be 1 Consul servers (server12), and a quorum "
             "takes 2", FEW], id="it-is-needed",
        ),
        pytest.param(
            replace(BASE, entries={"nodeagent/demo/servers/server11": Entry("server11", 3)}),
            ["do release the server name server11"], id="its-name-first",
        ),
        pytest.param(
            replace(BASE, server_data_directories=("/var/lib/nodeagent/cold",)),
            ["block /var/lib/nodeagent/cold may hold the cluster's keys, which a worker may not "
             "have", "fix move that data to another machine, or remove it"], id="kept-a-cold-copy",
        ),
        pytest.param(
            BASE, ["do deregister service nodeagent:nodeagent from Consul"], id="then-its-services"
        ),
        pytest.param(
            replace(BASE, services=()), ["do demote server11: others are the managers now"],
            id="demoted",
        ),
        pytest.param(
            replace(BASE, services=(), nodes=DEMOTED),
            ["wait the Swarm's managers to accept this node as a worker"], id="demotion-takes-time",
        ),
        pytest.param(
            replace(BASE, swarm=SwarmInfo("active", "id1"), nodes=None, services=()),
            ["do turn off the restart policy of container consul", "do leave Consul",
             "do remove container consul from the System Engine"], id="leaves-consul-as-a-server",
        ),
        pytest.param(
            replace(
                GONE, swarm=SwarmInfo("active", "id1"), secrets=server_secrets(),
                secrets_copies=("secrets.json.1f2e",),
            ),
            ["do remove /var/lib/nodeagent/consul/data/raft and what is in it",
             "do remove /var/lib/nodeagent/consul/config and what is in it",
             "do remove /var/lib/nodeagent/consul/tokens.json and what is in it",
             "do remove /var/lib/nodeagent/originals/secrets.json.1f2e and what is in it",
             "do take the cluster's key out of /etc/nodeagent/secrets.json: a worker may not have "
             "it",
             "do write /var/lib/nodeagent/identity.json"], id="keeps-no-key",
        ),
        pytest.param(WAS_WORKER, ["done worker, as its spec says"], id="is-a-worker"),
    ],
)  # fmt: skip
def test_server_becomes_worker(state: DepartureState, plan: list[str]) -> None:
    assert plan_lines(change_role(WORKER, state)) == plan


@pytest.mark.parametrize(
    ("state", "plan"),
    [
        pytest.param(
            replace(WAS_WORKER,
                    secrets_problem="/etc/nodeagent/secrets.json: holds a worker's secrets"),
            ["block this worker cannot become a server yet: /etc/nodeagent/secrets.json: holds a "
             "worker's secrets",
             "fix install a server's secrets.json: nodeagent install --spec "
             "/etc/nodeagent/node.yaml --secrets FILE; or go back to role: worker"], id="no-key",
        ),
        pytest.param(
            replace(WAS_WORKER, secrets=server_secrets()),
            ["do write /var/lib/nodeagent/identity.json"], id="with-the-key",
        ),
        pytest.param(BASE, ["done server, as its spec says"], id="is-a-server"),
    ],
)  # fmt: skip
def test_worker_becomes_server(state: DepartureState, plan: list[str]) -> None:
    assert plan_lines(change_role(SERVER, state)) == plan


def loop(machine: Machine, spec_path: Path, apply: Callable[[Change, Host], None] | None) -> Loop:
    names = [step.name for step in STEPS]
    status = StatusFile(machine.files, machine.clock, 1, machine.name, names)
    return Loop(machine.host, STEPS, status, spec_path, apply)


def one_round(
    machine: Machine, tmp_path: Path, apply: Callable[[Change, Host], None] | None = None
) -> Cycle:
    path = tmp_path / f"{machine.spec.role}.yaml"
    lines = {
        **{"cluster": "demo", "role": machine.spec.role, "servers": 3, "address": "10.10.0.0/16"},
        "join": ["10.10.0.11", "10.10.0.12", "10.10.0.13"],
    }
    path.write_text(json.dumps(lines))
    return loop(machine, path, apply).run(until=lambda _: True)


def turned(world: World, machine: Machine, tmp_path: Path) -> Cycle:
    """Rounds of everybody until this node is ready in its role."""
    for _ in range(2 * MAX_ROUNDS):
        found = one_round(machine, tmp_path)
        assert "failing" not in [result.state for result in found.results], found.message
        for other in world.machines.values():
            if other is not machine:
                cycle(other)
        if found.is_ready:
            return found
    raise AssertionError(found.message)


def test_a_server_becomes_a_worker_and_one_again(tmp_path: Path) -> None:
    world = busy_cluster()
    server = world.machines["server13"]
    server.files.write(paths.ORIGINALS / "secrets.json.1f2e", "an older key", 0o600)
    [swarm] = world.swarms.values()
    before = server.engine.node_id
    server.spec = WORKER
    turned(world, server, tmp_path)
    assert swarm.workers == {"server13", "worker21"}
    assert server.engine.node_id == before, "its Engine stayed in the Swarm, and its tasks there"
    assert swarm.tasks["server13"] == 2
    assert not server.consul.is_server
    assert "nodeagent/demo/servers/server13" not in world.kv
    key = server_secrets().cluster_key.reveal()
    derived = cluster_secrets.derive_token(
        PKI, server_secrets().cluster_key, "server token"
    ).reveal()
    texts = server.files.texts.items()
    assert [str(path) for path, text in texts if key in text or derived in text] == []
    assert not server.files.exists(paths.ORIGINALS / "secrets.json.1f2e")
    assert set(server.consul.registered) == {"nodeagent:nodeagent", "nodeagent:docker-engine"}

    server.spec = SERVER
    blocked = one_round(server, tmp_path)
    assert blocked.is_blocked
    assert "nodeagent install --spec" in blocked.message
    assert all(result.state == "done" for result in blocked.results[1:]), "it is a worker meanwhile"
    server.files.write(paths.SECRETS, cluster_secrets.dump(server_secrets()).reveal(), 0o600)
    turned(world, server, tmp_path)
    assert swarm.managers == set(NAMES)
    assert server.consul.is_server
    assert json.loads(server.files.texts[paths.IDENTITY])["role"] == "server"
    converge(world)


@pytest.mark.parametrize("is_resumed", [True, False])
def test_the_heartbeat_period_is_restored_after_an_interrupted_demotion(
    is_resumed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = busy_cluster()
    server = world.machines["server13"]
    [swarm] = world.swarms.values()
    swarm.heartbeat_ns, labels = 7 * 10**9, swarm.labels
    set_heartbeat = server.engine.swarm_set_heartbeat

    def die_afterwards(*arguments) -> None:
        set_heartbeat(*arguments)
        raise Killed

    server.spec = WORKER
    monkeypatch.setattr(server.engine, "swarm_set_heartbeat", die_afterwards)
    with pytest.raises(Killed):
        turned(world, server, tmp_path)
    monkeypatch.undo()
    acting = world.machines["server11"]
    cycle(acting)
    assert swarm.heartbeat_ns == 20 * 10**9, "the demotion may still be under way"
    if is_resumed:
        turned(world, server, tmp_path)
    else:
        acting.clock.wait(60)
        cycle(acting)
    assert (swarm.heartbeat_ns, swarm.labels) == (7 * 10**9, labels)


def test_a_server_that_is_needed_stays_one(tmp_path: Path) -> None:
    world = busy_cluster()
    world.machines["server11"].lose_power()
    server = world.machines["server13"]
    server.spec = WORKER
    found = one_round(server, tmp_path)
    assert found.message.startswith("blocked at role: without server13 there would be 1 Consul")
    states = {result.name: result.state for result in found.results}
    assert states["consul"] == states["access"] == "done", "as a server"
    assert server.consul.is_server


@pytest.mark.parametrize("death", [full("agent"), "power"])
def test_a_change_of_role_finishes_though_killed_after_every_change(
    death: str, tmp_path: Path
) -> None:
    for after in range(14):
        world = busy_cluster()
        server, apply = world.machines["server13"], killer(after)
        server.spec = WORKER
        with pytest.raises(Killed):
            rounds(partial(one_round, server, tmp_path, apply))
        if death == "power":
            server.lose_power()
            server.boot()
        turned(world, server, tmp_path)
        [swarm] = world.swarms.values()
        assert swarm.workers == {"server13", "worker21"}, after
        assert not server.consul.is_server
        text = server.files.texts[paths.SECRETS]
        assert isinstance(
            cluster_secrets.parse(text, "", "worker", PKI), cluster_secrets.WorkerSecrets
        )


def rename(machine: Machine, name: str, lasting: str = "") -> None:
    """`hostnamectl set-hostname NAME`; or by DHCP, for now."""
    machine.hostname = name
    machine.files.texts[identity.HOSTNAME_FILE] = f"{lasting or name}\n"


def converge_fully(world: World, machine: Machine, tmp_path: Path) -> None:
    """Everybody is ready, and what is seen to afterwards is done."""
    turned(world, machine, tmp_path)
    for _ in range(3):
        for machine in [*world.machines.values()]:
            cycle(machine)


def traces(world: World, name: str) -> list[str]:
    found = [key for key in world.kv if name in key.split("/")]
    return found + [
        token.description for token in world.tokens.values() if name in token.description
    ]


def test_a_worker_that_is_renamed_goes_on_and_its_old_name_ends(tmp_path: Path) -> None:
    world = busy_cluster()
    worker = world.machines["worker21"]
    [swarm] = world.swarms.values()
    before = worker.engine.node_id, worker.engine.joins
    assert traces(world, "worker21"), "what is looked for can be found"
    rename(worker, "web1")
    converge_fully(world, worker, tmp_path)
    assert swarm.workers == {"web1"}
    assert (worker.engine.node_id, worker.engine.joins) == before, "its tasks run on"
    assert traces(world, "worker21") == []
    assert json.loads(worker.files.texts[paths.IDENTITY])["hostname"] == "web1"


def test_a_rename_finishes_though_killed_after_every_change(tmp_path: Path) -> None:
    for after in range(14):
        world = busy_cluster()
        worker = world.machines["worker21"]
        rename(worker, "web1")
        with pytest.raises(Killed):
            rounds(partial(one_round, worker, tmp_path, killer(after)))
        worker.lose_power()
        worker.boot()
        converge_fully(world, worker, tmp_path)
        assert "web1" in world.machines, after
        assert traces(world, "worker21") == [], after


def test_a_name_for_a_moment_is_no_new_name(tmp_path: Path) -> None:
    """As DHCP gives them, or a boot before cloud-init."""
    world = busy_cluster()
    worker = world.machines["worker21"]
    token = worker.files.texts[paths.NODE_TOKEN]
    rename(worker, "debian", lasting="worker21")
    assert former_name(worker.spec, worker.host) == ""
    one_round(worker, tmp_path)
    rename(worker, "worker21")
    turned(world, worker, tmp_path)
    assert worker.files.texts[paths.NODE_TOKEN] == token
    assert worker.name == "worker21"
