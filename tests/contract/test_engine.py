"""What the program relies on in a Docker Engine, asked of the fakes and of real Engines."""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import UnixStreamServer
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError, NoAnswer, Secret
from nodeagent.machine.docker.containers import PublishedPort, RunningContainer
from nodeagent.machine.docker.engine import JOIN_TIMEOUT_S, TIMEOUT_S, DockerDaemon
from nodeagent.machine.docker.protocols import ContainerEngine, SwarmEngine
from nodeagent.machine.model import Container, ContainerState, JsonObject, SwarmInfo, Unit
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import with_force_update
from tests.contract.surroundings import needs_root
from tests.lab.rig import images
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.servers import serving
from tests.unit.fakes import World, make_spec

REAL = pytest.param("real", marks=[pytest.mark.lab, needs_root])
CANARY = "canary-7d20aa"
LABELS = {"nodeagent.cluster": "demo", "other": "Zürich"}
CONVERGE_S = 20  # for what a Swarm does soon, but not before it answers
DAEMON_TIMEOUT_S = 2 * TIMEOUT_S  # a bound for "does not hang" where the adapter allows TIMEOUT_S


#: A service that the Swarm publishes on every node; its id is the Engine's to choose.
PUBLISHED = RunningContainer(
    id="",
    name="shop_web",
    image="empty:1",
    pid=0,
    ports=(PublishedPort(80, "tcp", "", 8080),),
    variables=(("SERVICE_TAGS", "blue"),),
    labels=(("SERVICE_TEAM", "shop"),),
    service="shop_web",
    is_ingress=True,
)


def ignore() -> None:
    """For `alive`, where a test does not ask about it."""


def daemon(machine: Machine) -> DockerDaemon:
    """The Engine of a lab machine; a unix socket can be reached through another root."""
    root = Path(f"/proc/{machine.leader}/root")
    return DockerDaemon(socket=root / "run/docker.sock", name=machine.name, root=root)


@dataclass
class Rig:
    """Two Engines in no Swarm, and a way to put something into the first one's."""

    one: SwarmEngine
    two: SwarmEngine
    address: str
    other_address: str
    use_swarm: Callable[[], object]
    lose_other: Callable[[], object]
    publish: Callable[[], object]  # PUBLISHED, and another service for which that does not hold

    @property
    def manager(self) -> str:
        return f"{self.address}:2377"


def swarm(engine: SwarmEngine) -> SwarmInfo:
    info = engine.info()
    assert info is not None
    return info.swarm


def fake_rig() -> Rig:
    world = World()
    one, two = (world.machine(make_spec("server"), f"10.10.0.1{n}") for n in (1, 2))

    def use_swarm() -> None:
        world.swarms[one.engine.swarm_id].services += 1

    def lose() -> None:
        two.systemd.stop("docker.service")

    def publish() -> None:
        world.swarms[one.engine.swarm_id].published = (PUBLISHED,)

    return Rig(one.engine, two.engine, one.address, two.address, use_swarm, lose, publish)


@pytest.fixture(params=["fake", REAL])
def rig(request: pytest.FixtureRequest) -> Iterator[Rig]:
    if request.param == "fake":
        yield fake_rig()
        return
    first, second = request.getfixturevalue("machines")
    engines = daemon(first), daemon(second)

    def make_secret() -> None:
        first.sh("echo x | docker secret create used -")

    def lose_other() -> None:
        second.sh("systemctl stop docker.socket docker.service", timeout_s=60)

    def create_services() -> None:
        create = "docker service create --detach --no-resolve-image --replicas 0"
        first.sh(
            f"{create} --name shop_web --publish 8080:80 --label SERVICE_TEAM=shop "
            "--env SERVICE_TAGS=blue empty:1 x; "
            f"{create} --name other --publish mode=host,published=81,target=81 empty:1 x"
        )

    yield Rig(*engines, first.address, second.address, make_secret, lose_other, create_services)
    second.sh("systemctl start docker.socket docker.service", timeout_s=60)
    for engine in reversed(engines):

        def left(engine: DockerDaemon = engine) -> bool | Waiting:
            try:
                engine.swarm_leave()
            except HostError as error:  # one that was lost looks for a leader first
                return Waiting(error)
            return True

        wait_until(left, 120, "it to leave")


# -- Swarm


def test_an_engine_in_no_swarm_reports_an_empty_swarm_info(rig: Rig) -> None:
    info = rig.one.info()
    assert int(info.version.split(".")[0]) >= 20
    assert info.options["log-driver"] == "json-file"
    assert not info.options["live-restore"]
    assert (info.options["cluster-store"], info.options["cluster-advertise"]) == ("", "")
    assert info.swarm == SwarmInfo()


def test_a_new_swarm_is_ours_and_bare(rig: Rig) -> None:
    rig.one.swarm_init(rig.address, LABELS)
    found = swarm(rig.one)
    assert (found.state, found.is_manager, found.nodes, found.error) == ("active", True, 1, "")
    assert found.labels == LABELS
    assert found.cluster_id
    assert found.node_id
    assert rig.one.swarm_is_empty()
    rig.use_swarm()
    assert not rig.one.swarm_is_empty()


def test_a_manager_lists_whether_managers_are_reachable(rig: Rig) -> None:
    rig.one.swarm_init(rig.address, LABELS)
    assert [each.is_reachable for each in rig.one.swarm_nodes()] == [True]
    with pytest.raises(HostError):
        rig.two.swarm_nodes()


def test_a_manager_lists_the_services_with_ingress_ports(rig: Rig) -> None:
    rig.one.swarm_init(rig.address, LABELS)
    assert rig.one.swarm_ingress_services() == ()
    rig.publish()
    [service] = rig.one.swarm_ingress_services()
    assert replace(service, id="") == PUBLISHED
    with pytest.raises(HostError):
        rig.two.swarm_ingress_services()


@pytest.mark.parametrize("rig", [REAL], indirect=True)
def test_the_log_settings_of_each_container_are_listed(
    rig: Rig, request: pytest.FixtureRequest
) -> None:
    machine, _ = request.getfixturevalue("machines")
    machine.sh(
        "tar -c --files-from /dev/null | docker import - empty:1 > /dev/null;"
        "docker create --name plain empty:1 x; docker create --name sized --log-driver local "
        "--log-opt max-size=3m empty:1 x"
    )
    try:
        found = rig.one.log_settings()
        assert set(found) == {"plain", "sized"}
        assert (found["plain"].driver, found["plain"].opts) == ("json-file", {})
        assert (found["sized"].driver, found["sized"].opts) == ("local", {"max-size": "3m"})
        now = float(machine.sh("date +%s"))
        assert all(now - 60 < each.created_at <= now + 1 for each in found.values())
        machine.sh("docker rm plain")
        assert set(rig.one.log_settings()) == {"sized"}
    finally:
        machine.sh("docker rm -f plain sized 2>/dev/null; docker rmi empty:1", check=False)


@pytest.mark.parametrize("rig", [REAL], indirect=True)
def test_containers_that_could_not_start_are_listed_with_the_reason(
    rig: Rig, request: pytest.FixtureRequest
) -> None:
    machine, _ = request.getfixturevalue("machines")
    machine.sh(
        "tar -c --files-from /dev/null | docker import - empty:1 > /dev/null;"
        "docker network create gone; for policy in always no; do docker run -d --restart $policy "
        "--name of-$policy --network gone -v /usr:/usr -v /usr/lib:/lib -v /usr/lib64:/lib64 "
        "empty:1 /usr/bin/sh -c 'trap \"exit 0\" TERM; sleep 1000 & wait'; done;"
        "docker stop of-always of-no; docker network rm gone; docker start of-always of-no || true;"
        "docker create --restart always --name new empty:1 x",
        timeout_s=60,
    )
    try:
        [(name, why)] = rig.one.container_start_errors().items()
        assert name == "of-always"
        assert "network" in why
    finally:
        machine.sh("docker rm -f of-always of-no new; docker rmi empty:1", check=False)


def test_a_second_init_is_an_error_and_changes_nothing(rig: Rig) -> None:
    rig.one.swarm_init(rig.address, LABELS)
    before = swarm(rig.one)
    with pytest.raises(HostError, match="already part of a swarm"):
        rig.one.swarm_init(rig.address, {})
    after = swarm(rig.one)
    assert (after.cluster_id, after.node_id, after.labels) == (
        before.cluster_id,
        before.node_id,
        before.labels,
    )


def test_init_on_an_address_of_another_machine_is_an_error(rig: Rig) -> None:
    with pytest.raises(HostError):
        rig.one.swarm_init(rig.other_address, LABELS)
    assert swarm(rig.one) == SwarmInfo()


def test_outside_a_swarm_there_is_nothing_to_manage(rig: Rig) -> None:
    with pytest.raises(HostError):
        rig.one.swarm_tokens()
    with pytest.raises(HostError):
        rig.one.swarm_is_empty()


OTHERS = [pytest.param(name, marks=pytest.mark.full) for name in FLAVOURS if name != "trixie"]


@pytest.fixture(params=["trixie", *OTHERS])
def machine(request: pytest.FixtureRequest, machines: tuple[Machine, Machine]) -> Iterator[Machine]:
    """One of each Engine that the lab has."""
    if request.param == machines[0].flavour:
        yield machines[0]
        return
    other = machines[0].lab.machine("other", flavour=request.param, address="10.10.0.13")
    try:
        other.boot()
        other.wait_booted()
        yield other
    finally:
        other.destroy()


@pytest.mark.lab
@needs_root
def test_a_job_that_has_ended_lacks_no_task(machine: Machine) -> None:
    engine = daemon(machine)
    engine.swarm_init(machine.address, LABELS)
    try:
        machine.sh(f"curl -sSf {machine.lab.serve(images.box_archive())} | docker load")
        create = "docker service create --quiet --no-resolve-image --restart-condition none"
        for mode in ("replicated-job", "global-job"):
            machine.sh(f"{create} --detach --name {mode} --mode {mode} {images.BOX_IMAGE} true")

        def has_ended() -> bool | Waiting:
            said = machine.sh("docker service ls --format '{{.Replicas}}'")
            return said.count("1/1 completed") == 2 or Waiting(said)

        wait_until(has_ended, 60, "the job to end")
        assert engine.swarm_missing_task_count() == 0
        machine.sh(f"{create} --detach --name web --replicas 2 {images.BOX_IMAGE} false")
        assert engine.swarm_missing_task_count() > 0
        services = engine.query("/services?status=true")
        assert [each["ServiceStatus"]["DesiredTasks"] for each in services].count(2) == 1
        assert engine.query("/containers/no-such-container/json") is None
    finally:
        engine.swarm_leave()


@pytest.mark.lab
@needs_root
def test_a_standalone_container_on_an_overlay_network_is_an_attachment(
    machines: tuple[Machine, Machine],
) -> None:
    machine = machines[0]
    engine = daemon(machine)
    engine.swarm_init(machine.address, LABELS)
    try:
        machine.sh(f"curl -sSf {machine.lab.serve(images.box_archive())} | docker load")
        machine.sh("docker network create --driver overlay --attachable over")
        machine.sh(f"docker run -d --name attached --network over {images.BOX_IMAGE} sleep 999")
        assert engine.swarm_attached_nodes() == {swarm(engine).node_id}
        machine.sh("docker rm -f attached")
        wait_until(lambda: not engine.swarm_attached_nodes(), CONVERGE_S, "its attachment to end")
    finally:
        machine.sh("docker rm -f attached", check=False)
        engine.swarm_leave()


@pytest.mark.lab
@needs_root
def test_updates_through_the_sdk_lose_no_field(machine: Machine, tmp_path: Path) -> None:
    engine = daemon(machine)
    engine.swarm_init(machine.address, LABELS)
    try:
        machine.sh("docker swarm update --autolock --task-history-limit 3")
        show_spec = "docker info --format '{{json .Swarm.Cluster.Spec}}'"
        swarm_spec, tokens = machine.sh(show_spec), engine.swarm_tokens()
        engine.swarm_rotate_tokens()
        assert not set(tokens) & set(engine.swarm_tokens())
        assert machine.sh(show_spec) == swarm_spec
        assert engine.swarm_unlock_key().reveal() == machine.sh("docker swarm unlock-key -q")
        machine.sh("docker swarm update --autolock=false")

        [manager] = engine.swarm_nodes()
        engine.swarm_set_node(manager, "pause", {"disk": "ssd"})
        [manager] = engine.swarm_nodes()
        assert (manager.role, manager.availability) == ("manager", "pause")
        assert manager.labels == {"disk": "ssd"}

        machine.sh(f"curl -sSf {machine.lab.serve(images.box_archive())} | docker load")
        machine.sh(
            "docker service create --detach --no-resolve-image --name web --cap-add NET_RAW "
            f"--ulimit nofile=99 --rollback-order start-first {images.BOX_IMAGE} sleep 999"
        )

        def has_force_update(value: int, spec: JsonObject | None) -> bool:
            """An update is ignored if the Swarm has changed the service in the meantime."""
            [service] = engine.swarm_services()
            if service.template.force_update == value:
                return True
            assert engine.swarm_update_service(service, spec) == ""
            return False

        [created] = engine.swarm_services()
        forced = with_force_update(created.spec, 1)
        wait_until(lambda: has_force_update(1, forced), CONVERGE_S, "the update")
        assert engine.swarm_services()[0].spec == forced
        wait_until(lambda: has_force_update(0, None), CONVERGE_S, "the rollback")
        assert engine.swarm_services()[0].spec == created.spec
        wait_until(engine.swarm_service_tasks, CONVERGE_S, "a task")
        assert not engine.has_tasks(), "the node is paused"

        mtu = {"com.docker.network.driver.mtu": "1400"}

        def has_new_ingress() -> bool | Waiting:
            try:
                engine.swarm_replace_ingress(mtu)
            except HostError as error:  # the old one is not gone yet
                return Waiting(error)
            return True

        wait_until(has_new_ingress, CONVERGE_S, "a new ingress network")
        wait_until(
            lambda: mtu.items() <= engine.swarm_ingress_options().items(), CONVERGE_S, "its MTU"
        )

        engine.save_image(images.BOX_IMAGE, tmp_path / "box.tar")
        assert len(engine.load_image(tmp_path / "box.tar", ignore)) == 1
    finally:
        engine.swarm_leave()


def joined(rig: Rig, role: int) -> None:
    rig.one.swarm_init(rig.address, LABELS)
    rig.two.swarm_join(rig.other_address, rig.manager, rig.one.swarm_tokens()[role])
    wait_until(lambda: swarm(rig.one).nodes == 2, CONVERGE_S, "the manager to list both")


def test_a_worker_knows_its_swarm_and_manages_nothing(rig: Rig) -> None:
    joined(rig, 0)
    found = swarm(rig.two)
    assert (found.state, found.is_manager, found.nodes, found.error) == ("active", False, 0, "")
    assert found.cluster_id == swarm(rig.one).cluster_id
    assert found.node_id not in ("", swarm(rig.one).node_id)
    assert found.labels == {}
    with pytest.raises(HostError):
        rig.two.swarm_tokens()
    with pytest.raises(HostError):
        rig.two.swarm_is_empty()
    assert not rig.one.swarm_is_empty()


def test_a_second_manager_sees_what_the_first_sees(rig: Rig) -> None:
    joined(rig, 1)
    first = swarm(rig.one)

    def same() -> bool | Waiting:
        found = swarm(rig.two)
        return found.nodes == 2 or Waiting(found)

    wait_until(same, CONVERGE_S, "the second manager to list both")
    found = swarm(rig.two)
    assert (found.state, found.is_manager, found.error) == ("active", True, "")
    assert (found.cluster_id, found.labels) == (first.cluster_id, LABELS)
    worker, manager = rig.two.swarm_tokens()
    assert (worker, manager) == rig.one.swarm_tokens()
    assert worker != manager


@pytest.mark.full
def test_a_manager_goes_on_alone_with_the_swarm_as_it_was(rig: Rig) -> None:
    """The other one is lost without a word: there is no leader any more."""
    joined(rig, 1)
    before, tokens = swarm(rig.one), rig.one.swarm_tokens()
    rig.use_swarm()
    rig.lose_other()
    wait_until(lambda: swarm(rig.one).error, 60, "the leader to be missed")
    with pytest.raises(HostError):
        rig.one.swarm_nodes()
    rig.one.swarm_force_new_cluster(rig.address)

    def alone() -> bool | Waiting:
        found = swarm(rig.one)
        return (found.state, found.error) == ("active", "") or Waiting(found)

    wait_until(alone, CONVERGE_S, "one manager")
    after = swarm(rig.one)
    assert (after.cluster_id, after.labels) == (before.cluster_id, before.labels)
    assert (after.node_id, after.is_manager) == (before.node_id, True)
    assert rig.one.swarm_tokens() == tokens
    assert not rig.one.swarm_is_empty()
    [other] = [each for each in rig.one.swarm_nodes() if each.id != before.node_id]
    assert (other.role, other.is_reachable) == ("manager", False), "by name alone"
    rig.one.swarm_update_node(other.id, role="worker")
    rig.one.swarm_remove_node(other.id)
    assert [each.id for each in rig.one.swarm_nodes()] == [before.node_id]


def test_a_worker_cannot_go_on_alone(rig: Rig) -> None:
    with pytest.raises(HostError):
        rig.one.swarm_force_new_cluster(rig.address)
    joined(rig, 0)
    with pytest.raises(HostError):
        rig.two.swarm_force_new_cluster(rig.other_address)
    assert swarm(rig.two).cluster_id == swarm(rig.one).cluster_id


def test_a_node_that_left_is_still_listed_and_comes_back_as_another(rig: Rig) -> None:
    joined(rig, 0)
    before = swarm(rig.two)
    rig.two.swarm_leave()
    assert swarm(rig.two) == SwarmInfo()
    assert swarm(rig.one).nodes == 2
    assert not rig.one.swarm_is_empty(), "somebody has been here"
    rig.two.swarm_join(rig.other_address, rig.manager, rig.one.swarm_tokens()[0])
    after = swarm(rig.two)
    assert after.cluster_id == before.cluster_id
    assert after.node_id != before.node_id


def node(rig: Rig, id_: str) -> SwarmNode | None:
    return next((each for each in rig.one.swarm_nodes() if each.id == id_), None)


def test_a_manager_lists_every_node_and_a_worker_none(rig: Rig) -> None:
    joined(rig, 0)
    first, second = swarm(rig.one), swarm(rig.two)

    def ready() -> bool | Waiting:
        found = node(rig, second.node_id)
        return (found is not None and found.state == "ready") or Waiting(found)

    wait_until(ready, CONVERGE_S, "the worker to be ready")
    own, other = node(rig, first.node_id), node(rig, second.node_id)
    assert (own.role, own.state, own.address) == ("manager", "ready", rig.address)
    assert (own.is_reachable, own.is_leader) == (True, True)
    assert (other.role, other.availability, other.address) == (
        "worker",
        "active",
        rig.other_address,
    )
    assert (other.is_reachable, other.is_leader) == (False, False)
    assert own.name != other.name
    assert rig.one.swarm_active_task_count(other.id) == 0
    assert rig.one.swarm_attached_nodes() == frozenset()
    with pytest.raises(HostError):
        rig.two.swarm_nodes()
    with pytest.raises(HostError):
        rig.two.swarm_update_node(own.id, role="worker")


def test_a_node_is_promoted_drained_and_demoted(rig: Rig) -> None:
    joined(rig, 0)
    id_ = swarm(rig.two).node_id

    def is_manager(wanted: bool) -> Callable[[], bool | Waiting]:
        return lambda: swarm(rig.two).is_manager == wanted or Waiting(swarm(rig.two))

    rig.one.swarm_update_node(id_, role="manager")
    wait_until(is_manager(True), CONVERGE_S, "it to be a manager")
    rig.one.swarm_update_node(id_, availability="drain")
    found = node(rig, id_)
    assert (found.role, found.availability) == ("manager", "drain")
    with pytest.raises(HostError):
        rig.one.swarm_remove_node(id_)
    rig.two.swarm_demote_self(id_)
    wait_until(is_manager(False), CONVERGE_S, "it to be a worker")
    found = node(rig, id_)
    assert (found.role, found.availability) == ("worker", "drain")


def test_labels_are_added_and_none_is_changed(rig: Rig) -> None:
    joined(rig, 0)
    id_ = swarm(rig.two).node_id
    rig.one.swarm_update_node(id_, labels={"tier": "db"})
    rig.one.swarm_update_node(id_, labels={"tier": "web", "zone": "a"})
    found = node(rig, id_)
    assert (found.labels, found.role) == ({"tier": "db", "zone": "a"}, "worker")


def test_a_node_that_was_removed_while_it_ran_is_not_notified(rig: Rig) -> None:
    joined(rig, 0)
    before = swarm(rig.two)
    rig.one.swarm_remove_node(before.node_id)
    assert node(rig, before.node_id) is None
    after = swarm(rig.two)
    assert (after.node_id, after.cluster_id) == (before.node_id, before.cluster_id)
    assert after.state in ("active", "pending")


def test_a_node_that_left_is_removed_from_the_list(rig: Rig) -> None:
    joined(rig, 0)
    id_ = swarm(rig.two).node_id
    rig.two.swarm_leave()

    def down() -> bool | Waiting:
        found = node(rig, id_)
        return (found is not None and found.state == "down") or Waiting(found)

    wait_until(down, CONVERGE_S, "it to be known as down")
    for _ in range(2):  # a second time is harmless
        rig.one.swarm_remove_node(id_)
        assert node(rig, id_) is None
    with pytest.raises(HostError):
        rig.one.swarm_update_node(id_, role="worker")


def test_the_last_manager_can_leave_and_make_another_swarm(rig: Rig) -> None:
    rig.one.swarm_leave()  # in none: harmless
    rig.one.swarm_init(rig.address, LABELS)
    first = swarm(rig.one).cluster_id
    rig.one.swarm_leave()
    assert swarm(rig.one) == SwarmInfo()
    rig.one.swarm_init(rig.address, {})
    assert swarm(rig.one).cluster_id not in ("", first)


def test_a_join_while_in_a_swarm_is_an_error_and_changes_nothing(rig: Rig) -> None:
    rig.one.swarm_init(rig.address, LABELS)
    rig.two.swarm_init(rig.other_address, {})
    before = swarm(rig.two).cluster_id
    with pytest.raises(HostError):
        rig.two.swarm_join(rig.other_address, rig.manager, rig.one.swarm_tokens()[0])
    assert swarm(rig.two).cluster_id == before
    assert swarm(rig.one).nodes == 1


@pytest.mark.parametrize(
    "kind",
    ["malformed", "wrong secret", pytest.param("another swarm's", marks=pytest.mark.full)],
)
def test_a_join_with_a_bad_token_leaves_nothing(rig: Rig, kind: str) -> None:
    rig.one.swarm_init(rig.address, LABELS)
    token = rig.one.swarm_tokens()[0]
    if kind == "malformed":
        token = "SWMTKN-nonsense"
    elif kind == "wrong secret":
        token = f"{token[:-4]}{token[:-5:-1]}"
    else:
        rig.one.swarm_leave()
        rig.one.swarm_init(rig.address, LABELS)
    with pytest.raises(HostError) as caught:
        rig.two.swarm_join(rig.other_address, rig.manager, token)
    assert token not in str(caught.value), "it is a secret"
    assert swarm(rig.two) == SwarmInfo()
    assert swarm(rig.one).nodes == 1


def test_a_join_through_nobody_leaves_nothing(rig: Rig) -> None:
    rig.one.swarm_init(rig.address, LABELS)
    token = rig.one.swarm_tokens()[0]
    with pytest.raises(HostError):
        rig.two.swarm_join(rig.other_address, f"{rig.other_address}:2377", token)
    assert swarm(rig.two) == SwarmInfo()


@pytest.mark.lab
@pytest.mark.full
@needs_root
def test_a_join_through_a_black_hole_ends_and_leaves_nothing(
    machines: tuple[Machine, Machine],
) -> None:
    first, second = machines
    one, two = daemon(first), daemon(second)
    rule = "INPUT -p tcp --dport 2377 -j DROP"
    one.swarm_init(first.address, LABELS)
    first.sh(f"iptables -I {rule}")
    try:
        began = time.monotonic()
        with pytest.raises(HostError):
            two.swarm_join(second.address, f"{first.address}:2377", one.swarm_tokens()[0])
        assert time.monotonic() - began < JOIN_TIMEOUT_S + TIMEOUT_S
        assert swarm(two) == SwarmInfo()
    finally:
        first.sh(f"iptables -D {rule}")
        one.swarm_leave()
    assert swarm(two) == SwarmInfo(), "no join goes on behind our back"


@pytest.mark.lab
@needs_root
def test_a_swarm_takes_its_networks_from_its_pool(machines: tuple[Machine, Machine]) -> None:
    first, _ = machines
    one = daemon(first)
    one.swarm_init(first.address, LABELS, "10.64.0.0/10")
    try:

        def subnet() -> str | Waiting:
            shown = "docker network inspect -f '{{range .IPAM.Config}}{{.Subnet}}{{end}}' ingress"
            return first.sh(shown, check=False).strip() or Waiting("none yet")

        assert wait_until(subnet, 30, "the network of published ports") == "10.64.0.0/24"
    finally:
        one.swarm_leave()


# -- containers


@dataclass
class ContainerRig:
    engine: ContainerEngine
    archive: Path
    halt: Callable[[str], object]  # stop a container without starting it again
    refuse: Callable[[str], object]  # what a command says that fails
    lives: Callable[[], int]  # how often the container has begun, by what it says then
    end: Callable[[str], object]  # have a container's process end by itself


TRAP = "trap 'exit 0' TERM; echo started; while :; do sleep 0.1; done"


def container(
    script: str = TRAP, image: str = images.BOX_IMAGE, config_sha256: str = "0" * 64
) -> Container:
    return Container("probe", image, ("sh", "-c"), (script,), ("/tmp:/data:ro",), config_sha256)


@pytest.fixture(params=["fake", REAL])
def containers(request: pytest.FixtureRequest) -> Iterator[ContainerRig]:
    if request.param == "fake":
        # It has not been given the keys without which a secured Consul does not start.
        machine = World().machine(make_spec("server", security="off"), "10.10.0.11")
        machine.systemd.units[paths.SYSTEM_ENGINE_UNIT] = Unit("loaded", "active")
        archive = Path("/var/lib/archive")
        machine.files.write(archive, "", None)
        engine = machine.system_engine
        engine.images.add(images.BOX_IMAGE)

        def halt(name: str) -> None:
            engine.containers[name] = replace(engine.containers[name], status="exited")

        def refuse(message: str) -> None:
            machine.config_error = message

        yield ContainerRig(engine, archive, halt, refuse, lambda: engine.lives["probe"], engine.end)
        return
    first, _ = request.getfixturevalue("machines")
    real, archive = daemon(first), images.box_archive()
    assert real.load_image(archive, ignore) == (images.BOX_IMAGE,)

    def lives() -> int:
        words: list[str] = first.sh("docker logs probe").split()
        return words.count("started")

    def end(name: str) -> None:
        first.sh(f"kill $(docker inspect --format '{{{{.State.Pid}}}}' {name})")

    def halt_(name: str) -> None:
        first.sh(f"docker kill {name}")

    yield ContainerRig(real, archive, halt_, str, lives, end)
    first.sh("docker rm -f probe")


def test_an_image_is_there_once_loaded(containers: ContainerRig) -> None:
    engine = containers.engine
    names = engine.load_image(containers.archive, ignore)
    assert len(names) == 1
    assert engine.has_image(names[0])
    assert engine.load_image(containers.archive, ignore) == names
    assert not engine.has_image("nodeagent/none:1")


def test_images_are_removed_with_all_their_names(containers: ContainerRig) -> None:
    engine = containers.engine
    [name] = engine.load_image(containers.archive, ignore)
    engine.remove_images()
    assert not engine.has_image(name)
    engine.remove_images()  # there are none: harmless
    engine.load_image(containers.archive, ignore)


def test_an_archive_that_is_not_there_is_an_error(containers: ContainerRig) -> None:
    with pytest.raises(HostError, match="none"):
        containers.engine.load_image(Path("/var/lib/none"), ignore)


def test_an_image_that_cannot_be_had_is_an_error(containers: ContainerRig) -> None:
    for name in ("nodeagent/none", "nodeagent/none:1", f"nodeagent/none@sha256:{'0' * 64}"):
        with pytest.raises(HostError, match="nodeagent/none"):
            containers.engine.pull_image(name, ignore)
        assert not containers.engine.has_image(name)


def test_a_container_runs_as_defined(containers: ContainerRig) -> None:
    engine, wanted = containers.engine, container()
    assert engine.container("probe") is None
    engine.run_container(wanted)
    assert engine.container("probe") == ContainerState(wanted.definition, "running")
    engine.start_container("probe")  # it runs: harmless
    assert engine.container("probe") == ContainerState(wanted.definition, "running")


def test_a_container_is_replaced_by_a_new_one(containers: ContainerRig) -> None:
    engine, wanted = containers.engine, container(config_sha256="1" * 64)
    engine.run_container(container())
    engine.run_container(wanted)
    assert engine.container("probe") == ContainerState(wanted.definition, "running")
    containers.halt("probe")
    engine.run_container(container())
    assert engine.container("probe") == ContainerState(container().definition, "running")


def test_a_stopped_container_is_started_again(containers: ContainerRig) -> None:
    engine = containers.engine
    engine.run_container(container())
    containers.halt("probe")
    found = engine.container("probe")
    assert (found.status, found.restarts) == ("exited", 0)
    engine.start_container("probe")
    found = engine.container("probe")
    assert (found.status, found.definition) == ("running", container().definition)


def test_a_container_that_is_not_there_cannot_be_started(containers: ContainerRig) -> None:
    with pytest.raises(HostError):
        containers.engine.start_container("probe")


def test_a_container_is_restarted_whether_it_runs_or_not(containers: ContainerRig) -> None:
    engine, running = containers.engine, ContainerState(container().definition, "running")
    engine.run_container(container())
    wait_until(lambda: containers.lives() == 1, CONVERGE_S, "its first output")
    engine.restart_container("probe")
    assert engine.container("probe") == running
    wait_until(lambda: containers.lives() == 2, CONVERGE_S, "its second life")
    containers.halt("probe")
    engine.restart_container("probe")
    assert engine.container("probe") == running
    wait_until(lambda: containers.lives() == 3, CONVERGE_S, "its third life")


def test_a_container_that_is_not_there_cannot_be_restarted(containers: ContainerRig) -> None:
    with pytest.raises(HostError):
        containers.engine.restart_container("probe")


@pytest.mark.parametrize("is_halted", [False, True])
def test_a_container_is_removed_whether_it_runs_or_not(
    containers: ContainerRig, is_halted: bool
) -> None:
    engine = containers.engine
    engine.run_container(container())
    if is_halted:
        containers.halt("probe")
    engine.remove_container("probe")
    assert engine.container("probe") is None
    engine.remove_container("probe")  # it is gone: harmless


def test_a_container_that_ends_is_started_again_unless_it_may_end(containers: ContainerRig) -> None:
    engine = containers.engine
    engine.run_container(container())
    wait_until(lambda: containers.lives() == 1, CONVERGE_S, "its first output")
    containers.end("probe")
    wait_until(lambda: containers.lives() == 2, CONVERGE_S, "its second life")
    for _ in range(2):  # a second time is harmless
        engine.disable_restart_policy("probe")
    containers.end("probe")

    def status() -> bool | Waiting:
        found = engine.container("probe")
        return (found is not None and found.status == "exited") or Waiting(str(found))

    wait_until(status, CONVERGE_S, "it to have ended")
    assert containers.lives() == 2
    engine.start_container("probe")
    wait_until(lambda: containers.lives() == 3, CONVERGE_S, "its third life")
    with pytest.raises(HostError):
        engine.disable_restart_policy("none-such")


def test_a_container_differs_from_one_with_other_dns_but_not_by_its_token(
    containers: ContainerRig,
) -> None:
    """The digest of what it reads at its start counts the token."""
    engine, plain = containers.engine, container()
    wanted = replace(plain, dns=("127.0.0.99",), token=Secret(CANARY))
    engine.run_container(wanted)
    found = engine.container("probe")
    assert found == ContainerState(wanted.definition, "running")
    assert found.definition != plain.definition
    assert CANARY not in repr((wanted, found))


@pytest.mark.lab
@needs_root
def test_a_container_has_its_token_and_asks_its_own_name_server(
    machines: tuple[Machine, Machine],
) -> None:
    engine = daemon(machines[0])
    engine.load_image(images.box_archive(), ignore)
    engine.run_container(replace(container(), dns=("127.0.0.99",), token=Secret(CANARY)))
    try:
        inside = machines[0].sh(
            "docker exec probe sh -c 'echo $CONSUL_HTTP_TOKEN; grep ^nameserver /etc/resolv.conf'"
        )
        assert inside.split("\n")[:2] == [CANARY, "nameserver 127.0.0.99"]
        engine.run_container(container())
        assert machines[0].sh("docker exec probe sh -c 'echo .$CONSUL_HTTP_TOKEN.'").strip() == ".."
    finally:
        machines[0].sh("docker rm -f probe")


@pytest.mark.lab
@needs_root
def test_a_watch_wakes_when_a_container_has_ended(machines: tuple[Machine, Machine]) -> None:
    """And at nothing else that happens to one."""
    engine = daemon(machines[0])
    engine.load_image(images.box_archive(), ignore)
    engine.run_container(container())
    woken, stop = threading.Event(), threading.Event()
    threading.Thread(target=engine.watch, args=(woken.set, stop), daemon=True).start()

    def woken_by(command: str) -> bool:
        machines[0].sh(command)
        return woken.wait(1)

    try:
        restart = "docker restart --time 1 probe"
        wait_until(lambda: woken_by(restart), CONVERGE_S, "the watch to begin and wake")
        woken.clear()
        assert not woken_by(
            "docker exec probe true; docker rename probe other; docker rename other probe"
        )
        machines[0].sh("docker kill probe")
        assert woken.wait(CONVERGE_S)
        machines[0].sh("docker start probe; systemctl restart docker.service")
        wait_until(
            lambda: engine.container("probe") is not None, CONVERGE_S, "the Engine to be back"
        )
        woken.clear()
        wait_until(lambda: woken_by(restart), CONVERGE_S, "the watch to have found it again")
    finally:
        stop.set()
        machines[0].sh("docker rm -f probe")


def test_a_command_in_a_container_that_fails_says_why(containers: ContainerRig) -> None:
    engine, says = containers.engine, "Zürich: no such key"
    engine.run_container(container())
    engine.execute("probe", "sh", "-c", "exit 0", "validate")
    containers.refuse(says)
    with pytest.raises(HostError) as caught:
        engine.execute("probe", "sh", "-c", f"echo '{says}' >&2; exit 3", "validate")
    assert caught.value.cause == says


@pytest.mark.lab
@needs_root
def test_a_command_that_cannot_be_run_is_an_error(machines: tuple[Machine, Machine]) -> None:
    engine = daemon(machines[0])
    engine.load_image(images.box_archive(), ignore)
    engine.run_container(container())
    try:
        with pytest.raises(HostError, match="no-such-program"):
            engine.execute("probe", "no-such-program", "validate")
        engine.execute("probe", "sh", "-c", "echo said; exit 0")
        machines[0].sh("docker kill probe")
        with pytest.raises(HostError, match="not running"):
            engine.execute("probe", "true", "validate")
        with pytest.raises(HostError, match="none"):
            engine.execute("none", "true", "validate")
    finally:
        machines[0].sh("docker rm -f probe")


def test_a_container_without_its_image_is_an_error(containers: ContainerRig) -> None:
    with pytest.raises(HostError, match="probe"):
        containers.engine.run_container(container(image="nodeagent/none:1"))
    assert containers.engine.container("probe") is None


@pytest.mark.lab
@needs_root
def test_a_container_that_crashes_says_why(machines: tuple[Machine, Machine]) -> None:
    engine = daemon(machines[0])
    engine.load_image(images.box_archive(), ignore)
    engine.run_container(container("echo first; echo '* Zürich: boom' >&2; exit 3"))

    def crashed() -> ContainerState | Waiting:
        found = engine.container("probe")
        return found if found is not None and found.restarts else Waiting(found)

    found = wait_until(crashed, CONVERGE_S, "a restart")
    assert "* Zürich: boom" in found.last_lines
    machines[0].sh("docker rm -f probe")


@pytest.mark.lab
@needs_root
def test_an_archive_that_is_none_is_an_error(
    machines: tuple[Machine, Machine], tmp_path: Path
) -> None:
    (tmp_path / "archive").write_bytes(b"x" * 10_000)
    with pytest.raises(HostError, match="load an image"):
        daemon(machines[0]).load_image(tmp_path / "archive", ignore)


# -- failures


CALLS: dict[str, Callable[[Any], object]] = {
    "swarm_tokens": lambda e: e.swarm_tokens(),
    "swarm_is_empty": lambda e: e.swarm_is_empty(),
    "swarm_init": lambda e: e.swarm_init("127.0.0.1", {}),
    "swarm_join": lambda e: e.swarm_join("127.0.0.1", "127.0.0.2:2377", "SWMTKN-1-x-y"),
    "swarm_leave": lambda e: e.swarm_leave(),
    "has_image": lambda e: e.has_image("x"),
    "pull_image": lambda e: e.pull_image("x", ignore),
    "container": lambda e: e.container("probe"),
    "run_container": lambda e: e.run_container(container()),
    "start_container": lambda e: e.start_container("probe"),
    "restart_container": lambda e: e.restart_container("probe"),
    "remove_container": lambda e: e.remove_container("probe"),
    "info": lambda e: e.info(),
}


def failures(engine: object, *names: str) -> dict[str, HostError | None]:
    """What each call raises, one after another through the same object."""
    found: dict[str, HostError | None] = {}
    for name in names or tuple(CALLS):
        found[name] = None
        try:
            CALLS[name](engine)
        except HostError as error:
            found[name] = error
    return found


SWARM_CALLS = ("swarm_tokens", "swarm_is_empty", "swarm_init", "swarm_join", "swarm_leave", "info")
CONTAINER_CALLS = (
    *("has_image", "pull_image", "container", "run_container", "start_container"),
    *("restart_container", "remove_container"),
)


@pytest.mark.parametrize("kind", ["fake", "no socket", "nobody listens"])
def test_requests_to_an_engine_that_is_down_are_errors(kind: str, tmp_path: Path) -> None:
    path = tmp_path / "docker.sock"
    if kind == "fake":
        machine = World().machine(make_spec("server"), "10.10.0.11")
        machine.systemd.units[paths.ENGINE_UNIT] = Unit("loaded", "inactive")
        found = failures(machine.system_engine, *CONTAINER_CALLS)
        found |= failures(machine.engine, *SWARM_CALLS)
        assert machine.engine.info() is machine.system_engine.info() is None
    else:
        with socket.socket(socket.AF_UNIX) as end:
            if kind == "nobody listens":
                end.bind(str(path))
            found = failures(DockerDaemon(socket=path, name="it"))
    assert found.pop("info") is None
    assert [name for name, error in found.items() if error is None] == []


@pytest.mark.parametrize("answer", [b"", b"HTTP/1.1 200 OK\r\n\r\n", b"HTTP/1.1 500 No\r\n\r\n{"])
def test_something_else_on_its_socket_is_an_error(tmp_path: Path, answer: bytes) -> None:
    path = tmp_path / "docker.sock"
    with socket.socket(socket.AF_UNIX) as server, ThreadPoolExecutor(1) as pool:
        server.bind(str(path))
        server.listen()
        server.settimeout(CONVERGE_S)

        def serve() -> None:
            end, _ = server.accept()
            with end:
                end.recv(10_000)
                end.sendall(answer)

        serving = pool.submit(serve)
        with pytest.raises(HostError, match="it"):
            DockerDaemon(socket=path, name="it").info()
        serving.result()


class _Pulling(BaseHTTPRequestHandler):
    """An Engine whose pull goes on for a while and then fails. It streams in chunks, too."""

    protocol_version = "HTTP/1.1"
    lines: tuple[bytes, ...] = ()

    def do_GET(self) -> None:
        self.answer(b"OK")

    def do_POST(self) -> None:
        self.answer(*self.lines)

    def answer(self, *lines: bytes) -> None:
        # Linux resets a connection that is closed with a part of the request unread.
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.send_header("Api-Version", "1.41")
        self.send_header("Transfer-Encoding", "chunked")
        self.send_header("Connection", "close")  # the server has only one thread
        self.end_headers()
        for line in lines:
            self.wfile.write(b"%x\r\n%s\r\n\r\n" % (len(line) + 2, line))
        self.wfile.write(b"0\r\n\r\n")

    def log_message(self, *_: object) -> None:
        pass


PROGRESS = b'{"status": "Downloading", "progressDetail": {"current": 1, "total": 9}}'


@pytest.mark.parametrize(
    ("last", "is_error", "messages"),
    [
        (b'{"status": "Done"}', False, 3),
        (b'{"error": "unexpected EOF"}', True, 3),
        (b'{"cut', True, 2),
    ],
)
def test_a_pull_is_over_when_the_engine_says_so(
    tmp_path: Path, last: bytes, is_error: bool, messages: int
) -> None:
    handler = type("_This", (_Pulling,), {"lines": (PROGRESS, PROGRESS, last)})
    path, heartbeats = tmp_path / "docker.sock", [0]

    def alive() -> None:
        heartbeats[0] += 1

    with serving(UnixStreamServer(str(path), handler)):
        expected: AbstractContextManager[object] = nullcontext()
        if is_error:
            expected = pytest.raises(HostError, match="some/image")
        with expected:
            DockerDaemon(socket=path, name="it").pull_image("some/image", alive)
    assert heartbeats == [messages]


class _Listing(_Pulling):
    """A manager with one node, whose machine has its whole name as host name."""

    def do_GET(self) -> None:
        about = {"Description": {"Hostname": "Web1.example.com"}, "Status": {"State": "ready"}}
        spec = {"Role": "worker", "Availability": "active"}
        nodes = json.dumps([{"ID": "id1", "Spec": spec, **about}]).encode()
        self.answer(nodes if self.path.endswith("/nodes") else b"OK")


def test_a_node_has_the_name_in_the_swarm_that_it_has_in_consul(tmp_path: Path) -> None:
    path = tmp_path / "docker.sock"
    with serving(UnixStreamServer(str(path), _Listing)):
        [node] = DockerDaemon(socket=path, name="it").swarm_nodes()
    assert node.name == "web1"


class _Silent(_Pulling):
    """An Engine that agrees to run a command, and says nothing more."""

    over = threading.Event()

    def do_POST(self) -> None:
        if self.path.endswith("/start"):
            self.send_response(101)
            self.end_headers()
            self.wfile.flush()
            self.over.wait()
        else:
            self.answer(b'{"Id": "1"}')


def test_a_command_in_a_container_that_never_ends_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodeagent.machine.docker.engine.TIMEOUT_S", 0.5)
    path = tmp_path / "docker.sock"
    with serving(UnixStreamServer(str(path), _Silent)):
        with pytest.raises(NoAnswer, match="run consul validate in container probe"):
            DockerDaemon(socket=path, name="it").execute("probe", "consul", "validate", "/file")
        _Silent.over.set()


@pytest.mark.lab
@needs_root
def test_an_engine_that_restarts_is_found_again(machines: tuple[Machine, Machine]) -> None:
    _, second = machines
    engine = daemon(second)
    assert engine.info() is not None
    second.sh("systemctl stop docker.socket docker.service")
    assert engine.info() is None
    assert daemon(second).info() is None
    second.sh("systemctl start docker.service", timeout_s=60)
    assert engine.info() is not None


@pytest.mark.lab
@pytest.mark.full
@needs_root
def test_an_engine_that_hangs_is_an_error_in_bounded_time(
    machines: tuple[Machine, Machine], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodeagent.machine.docker.engine.IMAGE_TIMEOUT_S", TIMEOUT_S)
    _, second = machines
    calls = ("swarm_is_empty", "has_image", "pull_image", "container", "start_container", "info")
    used = [daemon(second) for _ in calls]
    assert all(engine.info() for engine in used)
    second.sh("systemctl kill --signal=STOP docker.service")
    try:
        began = time.monotonic()
        with ThreadPoolExecutor(2 * len(calls)) as pool:
            engines = [*used, *(daemon(second) for _ in calls)]  # both old and new connections
            results = list(pool.map(failures, engines, calls * 2))
        assert time.monotonic() - began < DAEMON_TIMEOUT_S
    finally:
        second.sh("systemctl kill --signal=CONT docker.service")
    assert len({str(found["info"]) for found in results if "info" in found}) <= 1
    for found in results:
        for name, error in found.items():
            assert isinstance(error, NoAnswer), name
    assert all(engine.info() for engine in used)
