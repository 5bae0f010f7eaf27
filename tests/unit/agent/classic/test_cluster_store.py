"""An Engine starts with what it can have, and with its store if that comes in time."""

from __future__ import annotations

import json
import logging
from typing import Any

import pytest

from nodeagent.agent.classic import cluster_store
from nodeagent.agent.classic.cluster_store import QUORUM_TIMEOUT_S, prepare
from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import apply_change
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.spec import daemon_json
from tests.unit.clusters.classic import CLASSIC_ENGINE, converge_classic, ready_classic_cluster
from tests.unit.clusters.native import cycle
from tests.unit.fakes import Machine, World, make_spec

STORE = {
    "cluster-store": daemon_json.CLUSTER_STORE_URL,
    "cluster-advertise": "10.10.0.11:2376",
}
OTHERS = {"debug": True, "log-opts": {"max-size": "1m"}}
OWNERS_ADVERTISE = {**STORE, "cluster-advertise": "eth0:2376"}
CLASSIC = {"live-restore": True, "tlsverify": True}


def machine_with(
    file: object | None, ours: dict[str, str] | None = None, version: str = CLASSIC_ENGINE
) -> Machine:
    """One whose daemon.json is this, and of which these options are recorded as ours."""
    machine = World().machine(make_spec(servers=1, join="[]"), "10.10.0.11")
    machine.program.installed_version = version
    if file is not None:
        text = file if isinstance(file, str) else json.dumps(file)
        machine.files.texts[paths.DAEMON_JSON] = text
    record = {"options": STORE if ours is None else ours}
    machine.files.texts[paths.ENGINE_RECORD] = json.dumps(record)
    return machine


def file_of(machine: Machine) -> Any:
    return json.loads(machine.files.texts[paths.DAEMON_JSON])


@pytest.mark.parametrize(
    ("version", "has_consul"),
    [
        pytest.param("23.0.0", True, id="23.0"),
        pytest.param("26.1.5", True, id="26.1"),
        pytest.param("20.10.24+dfsg1", False, id="20.10-without-consul"),
        pytest.param("", True, id="no-engine-at-all"),
    ],
)
@pytest.mark.parametrize(
    ("file", "ours", "left"),
    [
        pytest.param({**STORE, **OTHERS}, STORE, OTHERS, id="both-are-ours"),
        pytest.param(STORE, STORE, {}, id="nothing-else-there"),
        pytest.param(
            {**OWNERS_ADVERTISE, **OTHERS}, {"cluster-store": daemon_json.CLUSTER_STORE_URL},
            {"cluster-advertise": "eth0:2376", **OTHERS}, id="the-owners-key-of-the-same-name",
        ),
        pytest.param(
            OWNERS_ADVERTISE, STORE, {"cluster-advertise": "eth0:2376"},
            id="the-owner-has-changed-ours",
        ),
        pytest.param(STORE, {}, STORE, id="both-are-the-owners"),
        pytest.param({**STORE, **CLASSIC}, STORE, CLASSIC, id="what-else-is-ours-harms-nothing"),
    ],
)  # fmt: skip
def test_our_options_that_the_engine_cannot_have_are_removed(
    file: object, ours: dict[str, str], left: object, version: str, has_consul: bool
) -> None:
    machine = machine_with(file, ours, version)
    machine.program.is_with_consul = has_consul
    machine.files.modes[paths.DAEMON_JSON] = 0o640
    prepare(machine.host)
    assert file_of(machine) == left
    assert machine.files.modes[paths.DAEMON_JSON] == 0o640
    assert machine.clock.t == 1000.0, "nothing to wait for"


def test_a_file_of_the_owners_alone_stays_as_it_is_to_the_byte() -> None:
    text = json.dumps(STORE, separators=(" , ", " : "))
    machine = machine_with(text, ours={}, version="26.1.5")
    prepare(machine.host)
    assert machine.files.texts[paths.DAEMON_JSON] == text


def test_removed_options_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, "nodeagent")
    prepare(
        machine_with({**STORE, "registry-mirrors": ["https://me:secret@r"]}, version="26.1.5").host
    )
    assert caplog.messages == [
        "taken out of /etc/docker/daemon.json: cluster-advertise, cluster-store (cluster-store was "
        "removed in Docker Engine 23.0 and this is 26.1.5)"
    ]


@pytest.mark.parametrize(
    "file",
    [
        pytest.param(None, id="no-file"),
        pytest.param("", id="empty"),
        pytest.param(OTHERS, id="no-store"),
        pytest.param({"cluster-store": "etcd://10.0.0.1:2379"}, id="another-store"),
        pytest.param({"cluster-store": "consul://10.0.0.1:8500"}, id="another-consul"),
    ],
)
@pytest.mark.parametrize("version", [CLASSIC_ENGINE, "26.1.5"])
def test_an_engine_without_our_store_is_not_held(file: object | None, version: str) -> None:
    machine = machine_with(file, version=version)
    before = dict(machine.files.texts)
    prepare(machine.host)
    assert machine.files.texts == before
    assert machine.clock.t == 1000.0


@pytest.mark.parametrize(
    ("file", "record"),
    [
        pytest.param("{", "{}", id="file-torn"),
        pytest.param("[]", "{}", id="file-a-list"),
        pytest.param(json.dumps(STORE), "{", id="record-torn"),
        pytest.param(json.dumps(STORE), "[{}]", id="record-of-another-shape"),
        pytest.param(json.dumps(STORE), '{"options": [1]}', id="record-with-a-list"),
    ],
)
def test_an_unreadable_file_is_an_error_and_stays_as_it_is(file: str, record: str) -> None:
    """The unit goes on all the same: what the Engine says of it is worth more."""
    machine = machine_with(file)
    machine.files.texts[paths.ENGINE_RECORD] = record
    before = dict(machine.files.texts)
    with pytest.raises(HostError):
        prepare(machine.host)
    assert machine.files.texts == before


def down(machine: Machine) -> None:
    """As at boot: Consul is not up yet."""
    converge_classic(machine.world)
    machine.lose_power()
    machine.is_off = False


def alone() -> Machine:
    """A cluster of one, in classic Swarm."""
    machine = World().machine(make_spec(servers=1, join="[]"), "10.10.0.11")
    machine.program.installed_version = CLASSIC_ENGINE
    converge_classic(machine.world)
    return machine


def test_with_a_quorum_the_engine_is_not_held() -> None:
    machine = alone()
    before, began_s = dict(machine.files.texts), machine.clock.t
    prepare(machine.host)
    assert (machine.files.texts, machine.clock.t) == (before, began_s)


@pytest.mark.parametrize("after", [1, 3, 50])
def test_the_engine_is_held_until_there_is_a_quorum_and_no_longer(after: int) -> None:
    machine = alone()
    down(machine)
    waits: list[float] = []

    def wait() -> None:
        waits.append(machine.clock.t)
        if len(waits) == after:
            machine.systemd.start(paths.SYSTEM_ENGINE_UNIT)
            machine.system_engine.start_container("consul")

    machine.clock.on_wait = wait
    prepare(machine.host)
    assert len(waits) == after
    assert not machine.files.exists(paths.CLUSTER_STORE_MISSED)
    assert (
        json.loads(machine.files.texts[paths.DAEMON_JSON])["cluster-store"]
        == daemon_json.CLUSTER_STORE_URL
    )


def test_the_engine_is_started_at_last_without_its_store_and_that_is_marked() -> None:
    machine = alone()
    down(machine)
    began_s, file = machine.clock.t, machine.files.texts[paths.DAEMON_JSON]
    prepare(machine.host)
    assert QUORUM_TIMEOUT_S <= machine.clock.t - began_s <= QUORUM_TIMEOUT_S + cluster_store.RETRY_S
    assert machine.files.exists(paths.CLUSTER_STORE_MISSED)
    assert machine.files.texts[paths.DAEMON_JSON] == file, "it keeps the option, and tries"


def test_a_start_that_has_its_store_needs_no_other() -> None:
    """One by hand, for instance, after the one that had not."""
    machine = alone()
    machine.files.texts[paths.CLUSTER_STORE_MISSED] = ""
    prepare(machine.host)
    assert not machine.files.exists(paths.CLUSTER_STORE_MISSED)


def test_waiting_for_the_store_never_takes_the_agents_lock() -> None:
    """The agent holds it while it waits for this very start."""
    machine = alone()
    with machine.files.try_lock(paths.LOCK):
        prepare(machine.host)
        down_clock = machine.clock.t
        assert machine.files.is_locked(paths.LOCK)
    assert machine.clock.t == down_clock


def test_the_marker_leads_to_one_restart_under_the_lock() -> None:
    world = ready_classic_cluster(workers=1)
    for name in ("server11", "worker21"):
        world.machines[name].files.texts[paths.CLUSTER_STORE_MISSED] = ""
    before = {name: machine.systemd.restarts for name, machine in world.machines.items()}
    holders: list[tuple[str, str]] = []

    def apply(change: Change, host: Host) -> None:
        restarts = {name: machine.systemd.restarts for name, machine in world.machines.items()}
        apply_change(change, host)
        for name, machine in world.machines.items():
            if machine.systemd.restarts > restarts[name]:
                held = [e.value for key, e in world.kv.items() if key.endswith("engine-restart")]
                holders.append((name, held[0]))

    for _ in range(8):
        for machine in world.machines.values():
            cycle(machine, apply)
    assert holders == [("server11", "server11"), ("worker21", "worker21")]
    after = {
        name: machine.systemd.restarts - before[name] for name, machine in world.machines.items()
    }
    assert after == {"server11": 1, "server12": 0, "server13": 0, "worker21": 1}
    converge_classic(world)


def test_a_node_whose_engine_has_missed_its_store_is_not_ready() -> None:
    world = ready_classic_cluster(workers=0)
    machine = world.machines["server11"]
    machine.files.texts[paths.CLUSTER_STORE_MISSED] = ""
    machine.files.remove(
        paths.CLUSTER_STORE_READY
    )  # as after a boot, where the step `signing` writes it
    result = cycle(machine)
    assert not result.is_ready
    assert result.message == (
        "waiting at restart for the Engine's restart, because it has started without its store"
    )
