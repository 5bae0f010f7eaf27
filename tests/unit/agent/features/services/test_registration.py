"""The list of containers in Consul, in the simulated cluster."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from dataclasses import replace

import pytest

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.services.registration import GRACE_S, RESYNC_S, Registrar
from nodeagent.agent.steps import acls
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.docker.containers import ContainersCallback, PublishedPort, RunningContainer
from nodeagent.machine.model import CONTAINER_ID_PREFIX, JsonObject
from nodeagent.machine.process import threads
from tests.unit.clusters.native import converge, cycle, ready_cluster
from tests.unit.fakes import Machine

WEB = RunningContainer(
    id="4f5a", name="web", image="nginx", pid=1, ports=(PublishedPort(80, "tcp", "", 8080),)
)
ID = f"{CONTAINER_ID_PREFIX}web:80"
ENDPOINT = "10.10.0.21:8080"


class FakeContainers:
    """Fulfils `Containers`: reports one list."""

    def __init__(self, *running: RunningContainer) -> None:
        self.running = running

    def watch(self, report: ContainersCallback, stop: threading.Event) -> None:
        report(self.running)
        stop.wait()

    def watch_swarm(self, wake: Callable[[], None], stop: threading.Event) -> None:
        wake()
        stop.wait()


@pytest.fixture
def worker() -> Machine:
    """One with its own token, on which a container answers at its port."""
    worker = ready_cluster().machines["worker21"]
    worker.network.open_endpoints.add(ENDPOINT)
    return worker


def make(machine: Machine, *running: RunningContainer) -> Registrar:
    registrar = Registrar(machine.host, FakeContainers(*running))
    registrar.after_round(machine.spec, Cycle(()))
    return registrar


def statuses(machine: Machine) -> dict[str, list[str]]:
    """How the checks of the containers' services stand in Consul, by their ids."""
    return {
        id_: [check["Status"] for check in definition["Checks"]]
        for id_, definition in machine.consul.containers.items()
    }


def test_a_container_is_registered_from_its_start_to_its_end(worker: Machine) -> None:
    registrar = make(worker)
    registrar.set_containers((WEB,))
    assert registrar.reconcile() == RESYNC_S
    assert statuses(worker) == {ID: ["passing"]}
    registrar.set_containers(())
    registrar.reconcile()
    assert statuses(worker) == {}


def test_nothing_is_taken_out_before_the_containers_are_known(worker: Machine) -> None:
    """As after a restart of the agent, while all the containers run on."""
    before = make(worker)
    before.set_containers((WEB,))
    before.reconcile()
    after = make(worker)
    after.reconcile()
    assert ID in statuses(worker)
    after.set_containers(())
    after.reconcile()
    assert statuses(worker) == {}


def test_a_port_is_waited_for(worker: Machine) -> None:
    worker.network.open_endpoints.clear()
    registrar = make(worker)
    registrar.set_containers((WEB,))
    began = worker.clock.t
    while (closed_s := worker.clock.t - began) < 30:
        pause_s = registrar.reconcile()
        assert statuses(worker) == ({} if closed_s < GRACE_S else {ID: ["critical"]})
        assert pause_s <= max(closed_s / 19, 0.02), "it is noticed soon"
        worker.clock.t += pause_s
    worker.network.open_endpoints.add(ENDPOINT)
    assert registrar.reconcile() == RESYNC_S
    assert statuses(worker) == {ID: ["passing"]}


def test_a_container_that_is_not_healthy_gets_no_clients(worker: Machine) -> None:
    registrar = make(worker)
    for health, expected in (
        ("starting", "critical"),
        ("healthy", "passing"),
        ("unhealthy", "critical"),
    ):
        registrar.set_containers((replace(WEB, health=health),))
        assert registrar.reconcile() == RESYNC_S
        assert statuses(worker)[ID][0] == expected


def test_after_its_restart_consul_calls_the_services_passing_again(worker: Machine) -> None:
    """It begins with critical, and takes up to half a minute until its own check runs."""
    registrar = make(worker)
    healthy = replace(WEB, name="api", health="healthy")
    registrar.set_containers((WEB, healthy))
    registrar.reconcile()
    before = statuses(worker)
    for definition in worker.consul.containers.values():
        for check in definition["Checks"]:
            check["Status"] = "critical"
    registrar.reconcile()
    assert statuses(worker) != before, "without a resync Consul is not read"
    registrar.request_resync()
    registrar.reconcile()
    assert statuses(worker) == before


def test_lost_services_are_registered_again_and_stale_ones_removed(worker: Machine) -> None:
    registrar = make(worker)
    registrar.set_containers((WEB,))
    registrar.reconcile()
    other = worker.consul.containers.pop(ID)
    worker.consul.containers["nodeagent:container:gone:80"] = other
    worker.clock.t += RESYNC_S
    registrar.reconcile()
    assert statuses(worker) == {ID: ["passing"]}


def test_with_another_token_the_registrar_registers_anew(worker: Machine) -> None:
    """Consul would keep the old one, and could report no check results once that is deleted."""
    registrar = make(worker)
    registrar.set_containers((WEB,))
    registrar.reconcile()
    before = worker.consul.containers[ID]
    registrar.request_resync()
    registrar.reconcile()
    assert worker.consul.containers[ID] is before
    shown = json.loads(worker.files.texts[paths.CONSUL_TOKENS])
    token = next(token for token in worker.world.tokens.values() if token.secret)
    shown["token"] = token.secret.reveal()
    worker.files.write(paths.CONSUL_TOKENS, json.dumps(shown), 0o600)
    worker.world.tokens[token.accessor] = replace(token, policies=(acls.MANAGEMENT_POLICY,))
    registrar.request_resync()
    registrar.reconcile()
    assert worker.consul.containers[ID] is not before


def test_a_refusal_holds_up_no_other(worker: Machine, caplog: pytest.LogCaptureFixture) -> None:
    """Consul's policy may name a service that no worker may register."""
    policy = acls.containers_policy(worker.spec)
    refused = replace(policy, rules=(*policy.rules, ("service", "secret", "read")))
    worker.world.policies[policy.name] = refused
    registrar = make(worker)
    registrar.set_containers((replace(WEB, image="secret", name="secret"), WEB))
    for _ in range(2):
        with pytest.raises(HostError, match="403 Permission denied"):
            registrar.reconcile()
    assert statuses(worker) == {ID: ["passing"]}
    assert [record.levelname for record in caplog.records] == ["WARNING"], "once"
    registrar.set_containers((WEB,))
    registrar.reconcile()


def test_a_setting_that_is_not_followed_is_said_once(
    worker: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    """On the node of the container, whose other services are there."""
    invalid = replace(WEB, name="shop", variables=(("SERVICE_NAME", "shop//web"),))
    registrar = make(worker)
    for running in ((WEB, invalid), (WEB, invalid), (WEB,), (WEB, invalid)):
        registrar.set_containers(running)
        registrar.reconcile()
        assert statuses(worker) == {ID: ["passing"]}
    said = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert len(said) == 2, "and once more for one that was started anew"
    assert said[0].startswith("port 80 of shop is not in Consul")


def test_off_deregisters_all_containers(worker: Machine) -> None:
    registrar = make(worker)
    registrar.set_containers((WEB,))
    registrar.reconcile()
    assert statuses(worker) == {ID: ["passing"]}
    registrar.after_round(replace(worker.spec, services="off"), Cycle(()))
    registrar.reconcile()
    assert statuses(worker) == {}
    registrar.after_round(worker.spec, Cycle(()))
    registrar.reconcile()
    assert statuses(worker) == {ID: ["passing"]}


@pytest.mark.parametrize("record", [None, "", "{}", "damaged"])
def test_without_a_record_of_the_node_nothing_changes(worker: Machine, record: str | None) -> None:
    registrar = make(worker)
    registrar.set_containers((WEB,))
    registrar.reconcile()
    worker.files.remove(paths.IDENTITY)
    if record is not None:
        worker.files.write(paths.IDENTITY, record, 0o600)
    registrar.request_resync()
    registrar.set_containers(())
    with pytest.raises(HostError, match="has no address yet"):
        registrar.reconcile()
    assert statuses(worker) == {ID: ["passing"]}


def test_the_step_services_leaves_the_containers_services_alone(worker: Machine) -> None:
    registrar = make(worker)
    registrar.set_containers((WEB,))
    registrar.reconcile()
    assert cycle(worker).made_changes == 0
    assert ID in statuses(worker)


def test_a_token_of_an_older_server_gets_the_right(worker: Machine) -> None:
    """Only then can the worker register anything; on a server any token can."""
    name = acls.containers_policy(worker.spec).name
    tokens = worker.world.tokens
    [accessor] = [accessor for accessor, token in tokens.items() if acls.node_token_holder(token)]
    tokens[accessor] = replace(tokens[accessor], policies=tokens[accessor].policies[:1])
    assert name not in tokens[accessor].policies
    registrar = make(worker)
    registrar.set_containers((WEB,))
    with pytest.raises(HostError, match="403 Permission denied"):
        registrar.reconcile()
    converge(worker.world)
    assert name in tokens[accessor].policies
    registrar.reconcile()
    assert ID in statuses(worker)


@pytest.mark.parametrize("failure", [HostError("ask", "Consul", "refused"), TypeError("a mistake")])
def test_the_registrar_runs_by_itself(
    worker: Machine, failure: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In its threads: it hears of containers, registers them, and gets over a failure."""
    monkeypatch.setattr(threads, "RESTART_DELAY_S", 0)
    registrar = make(worker, WEB)
    register = worker.consul.register_container
    stop = threading.Event()
    failures = [failure]

    def register_and_stop(definition: JsonObject) -> None:
        if failures:
            registrar.request_resync()
            raise failures.pop()
        register(definition)
        stop.set()
        registrar.request_resync()

    worker.consul.register_container = register_and_stop
    registrar.run(stop)
    assert ID in statuses(worker)
