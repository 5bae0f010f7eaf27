"""Which services are blamed, and why. The objects have the form that Engine 26.1 gives them."""

from __future__ import annotations

import itertools
import shlex
from datetime import datetime, timezone
from typing import Any

import pytest

from nodeagent.agent.features.service_failures import tasks
from nodeagent.agent.features.service_failures.publish import looks_healthy
from nodeagent.agent.features.service_failures.records import SwarmSnapshot
from nodeagent.diagnose.services import failing
from nodeagent.diagnose.services.failing import explain_services
from nodeagent.diagnose.services.failures import Explanation, FailedTask, ServiceFailure
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.fixes import safe

NOW = 1_798_539_371.0
GIB = 2**30
PORT = {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"}
OLD = {"ContainerSpec": {"Image": "web:1"}, "ForceUpdate": 0}
KILLED = {"State": "failed", "Message": "started", "Err": "task: non-zero exit (137)"}
NETWORK = {
    "Name": "small",
    "Id": "n1",
    "Driver": "overlay",
    "IPAM": {"Config": [{"Subnet": "10.77.9.0/29", "Gateway": "10.77.9.1"}]},
}
_ids = itertools.count()


@pytest.fixture(autouse=True)
def _explain_by_node(monkeypatch: pytest.MonkeyPatch) -> None:
    def explain(failed: FailedTask) -> Explanation:
        name = failed.node.hostname
        fix = (safe("mkdir /data", place=name),) if failed.task.state == "rejected" else ()
        kind = "exit-zero" if failed.task.state == "complete" else "ended"
        if "(137)" in failed.task.error:
            kind = "killed"
        return Explanation(kind=kind, cause=f"it ends on {name}", fix=fix)

    monkeypatch.setattr(failing, "explain_failed_task", explain)


def ago(seconds: float) -> str:
    return datetime.fromtimestamp(NOW - seconds, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%f123Z")


def node(name: str, state: str = "ready", **spec: Any) -> JsonObject:
    role = "manager" if name == "server" else "worker"
    return {
        "ID": name,
        "Spec": {"Labels": {}, "Role": role, "Availability": "active", **spec},
        "Description": {
            "Hostname": name,
            "Platform": {"Architecture": "x86_64", "OS": "linux"},
            "Resources": {"NanoCPUs": 2 * 10**9, "MemoryBytes": 4 * GIB},
            "Engine": {"Labels": {"disk": "ssd"}, "Plugins": [{"Type": "Volume", "Name": "local"}]},
        },
        "Status": {"State": state, "Addr": "10.10.6.21"},
    }


def service(
    *constraints: str,
    name: str = "web",
    mode: JsonObject | int = 1,
    ports: bool = False,
    update: str = "",
    previous: JsonObject | None = None,
    **template: Any,
) -> JsonObject:
    spec = {
        "Name": name,
        "TaskTemplate": {
            "ContainerSpec": {"Image": "web:2", "Env": ["KEY=secret"], "Args": ["secret"]},
            "Placement": {"Constraints": list(constraints)},
            "ForceUpdate": 0,
            "Runtime": "container",
            **template,
        },
        "Mode": {"Replicated": {"Replicas": mode}} if isinstance(mode, int) else mode,
        "EndpointSpec": {"Ports": [PORT]} if ports else {},
    }
    data = {"ID": name, "UpdatedAt": ago(600), "Spec": spec}
    if update:
        data["UpdateStatus"] = {"State": update, "StartedAt": ago(600), "CompletedAt": ago(500)}
    if previous:
        data["PreviousSpec"] = {"TaskTemplate": previous}
    return data


def task(
    state: str, age_s: float = 600, on: str = "worker", *, lived_s: float = 1, **keys: Any
) -> JsonObject:
    """Return a task of `web`. Unless it is given a `Spec`, it gets that of its service."""
    has_ended = state in ("failed", "rejected", "complete", "shutdown")
    status = {"State": state, "Message": "started" if state in ("running", "failed") else state}
    if state == "pending":
        status["Err"] = "no suitable node"
    return {
        "ID": f"t{next(_ids)}",
        "CreatedAt": ago(age_s),
        "UpdatedAt": ago(age_s - lived_s),
        "ServiceID": "web",
        "Slot": 1,
        **({} if state in ("new", "pending") else {"NodeID": on}),
        "Status": status,
        "DesiredState": "shutdown" if has_ended else "running",
        **keys,
    }


def state_of(*objects: JsonObject) -> SwarmSnapshot:
    """Return a Swarm with these services and tasks, on `server` and `worker` or other nodes."""
    nodes = {name: node(name) for name in ("server", "worker")}
    nodes |= {each["ID"]: each for each in objects if "Description" in each}
    services = {each["ID"]: each for each in objects if "TaskTemplate" in each.get("Spec", {})}
    tasks = []
    for each in objects:
        if "ServiceID" in each:
            template = dict(services[each["ServiceID"]]["Spec"]["TaskTemplate"])
            del template["Runtime"]
            tasks.append({"Spec": template, **each})
    return SwarmSnapshot(
        now=NOW,
        services=list(services.values()),
        tasks=tasks,
        nodes=list(nodes.values()),
        networks=[NETWORK],
    )


def judge(*objects: JsonObject) -> list[ServiceFailure]:
    state = state_of(*objects)
    return explain_services(state, {SwarmService(each).name for each in state.services})


def reserving(**amounts: Any) -> JsonObject:
    return {"Reservations": amounts}


PINNED = "node.hostname==worker"
GLOBAL: JsonObject = {"Global": {}}
JOB: JsonObject = {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}
NONE = {"Condition": "none"}
ON_FAILURE = {"Condition": "on-failure"}
WITH_DATA = {"Mounts": [{"Type": "volume", "Source": "data"}]}
PENDING = task("pending")
VOLUME = {"Mounts": [{"Type": "volume", "VolumeOptions": {"DriverConfig": {"Name": "nfs"}}}]}
LOOP = (task("failed", 30, lived_s=8), task("failed", 22, lived_s=8), task("failed", 14, lived_s=8))
EVERY_30_S = {"Delay": 30 * 10**9}
TWO_RUNS = (
    task("complete", 74, lived_s=32),
    task("complete", 42, lived_s=32),
    task("ready", 10, DesiredState="ready"),
)
UPDATE = "docker service update --detach"
PIN = "node.labels.nodeagent.data.data==true"
HOME = node("worker", Labels={"nodeagent.data.data": "true"})
ONE_WRITER = {"Constraints": [PIN], "MaxReplicas": 1}
SCALE_BACK = "docker service scale --detach web=1"
STOP_FIRST = f"{UPDATE} --force --update-order stop-first --rollback-order stop-first web"

# The objects, the kind, words of the symptom, cause or evidence, and the commands of the fix.
FAULTS: dict[str, tuple[tuple[JsonObject, ...], str, str, list[str]]] = {
    "start-first waits for its own port": (
        (service(PINNED, ports=True, update="updating"), task("running", 900, Spec=OLD), PENDING),
        "start-first-blocked",
        "80/tcp",
        [STOP_FIRST],
    ),
    "so does a global service": (
        (
            service(mode=GLOBAL, ports=True, update="updating"),
            task("running", 900, Spec=OLD),
            task("pending", NodeID="worker"),
        ),
        "start-first-blocked",
        "update that hangs",
        [STOP_FIRST],
    ),
    "a label is missing": (
        (service("node.labels.db==yes"), PENDING),
        "constraint",
        "no such label",
        [],
    ),
    "the label is the Engine's": (
        (service("node.labels.disk == ssd"), PENDING),
        "constraint",
        "only engine.labels.disk=ssd",
        [],
    ),
    "the node with its data is gone": (
        (service("node.hostname==worker2", ContainerSpec=WITH_DATA), PENDING),
        "constraint",
        "its node.hostname is worker",
        [],
    ),
    "a label is missing on the node that has its data": (
        (service("node.labels.db==yes", ContainerSpec=WITH_DATA), task("shutdown", 900), PENDING),
        "constraint",
        "its earlier tasks were on worker",
        [],
    ),
    "the only node of a global service is down": (
        (service(PINNED, mode=GLOBAL), node("worker", "down")),
        "node-down",
        "runs on no node",
        [],
    ),
    "the task is older than the spec, so an active node alone would not do": (
        (service(PINNED), node("worker", Availability="drain"), task("pending", 700)),
        "node-drained",
        "worker",
        ["docker node update --availability active worker", f"{UPDATE} --force web"],
    ),
    "its node is drained": (
        (service(PINNED), node("worker", Availability="drain"), PENDING),
        "node-drained",
        "worker",
        ["docker node update --availability active worker"],
    ),
    "its node is down, where its old task still counts as running": (
        (
            service(PINNED, ports=True),
            node("worker", "down"),
            task("running", 900, DesiredState="shutdown"),
            PENDING,
        ),
        "node-down",
        "runs 0 of 1",
        [],
    ),
    "another service has reserved the memory": (
        (
            service(PINNED, Resources=reserving(MemoryBytes=2 * GIB)),
            service(name="db", Resources=reserving(MemoryBytes=3 * GIB)),
            task("running", ServiceID="db"),
            PENDING,
        ),
        "resources",
        "service db reserves 3.0 GiB",
        [],
    ),
    "no node has a GPU": (
        (
            service(
                Resources=reserving(
                    GenericResources=[{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 1}}]
                )
            ),
            PENDING,
        ),
        "resources",
        "gpu",
        [],
    ),
    "a plugin is missing": ((service(ContainerSpec=VOLUME), PENDING), "plugin-missing", "nfs", []),
    "the image is for ARM": (
        (service(Placement={"Platforms": [{"Architecture": "arm64", "OS": "linux"}]}), PENDING),
        "platform",
        "linux/arm64",
        [],
    ),
    "another service has the port": (
        (
            service(PINNED, ports=True),
            service(name="proxy", ports=True),
            task("running", ServiceID="proxy"),
            PENDING,
        ),
        "host-port-taken",
        "service proxy",
        [],
    ),
    "two replicas want one port": (
        (service(PINNED, mode=2, ports=True), task("running", Slot=2), PENDING),
        "host-port-replicas",
        "runs 1 of 2",
        [],
    ),
    "three replicas, one for each of two nodes": (
        (
            service(mode=3, Placement={"MaxReplicas": 1}),
            task("running", Slot=2),
            task("running", on="server", Slot=3),
            PENDING,
        ),
        "max-replicas",
        "2 nodes",
        [],
    ),
    "a database was scaled up": (
        (
            service(mode=2, ContainerSpec=WITH_DATA, Placement=ONE_WRITER),
            HOME,
            task("running", Slot=2),
            PENDING,
        ),
        "second-writer",
        "a second task would write to the same volume data",
        [SCALE_BACK],
    ),
    "only its port keeps a second writer away": (
        (
            service(PIN, mode=2, ports=True, ContainerSpec=WITH_DATA),
            HOME,
            task("running", Slot=2),
            PENDING,
        ),
        "second-writer",
        "same volume",
        [SCALE_BACK],
    ),
    "only a drain keeps two writers away": (
        (
            service(PIN, mode=2, ContainerSpec=WITH_DATA),
            node("worker", Labels=HOME["Spec"]["Labels"], Availability="drain"),
            task("pending", Slot=2),
            PENDING,
        ),
        "second-writer",
        "same volume",
        [SCALE_BACK],
    ),
    "each node has a volume of its own, and one task": (
        (
            service(
                PINNED,
                mode=2,
                ContainerSpec=WITH_DATA,
                Placement={"MaxReplicas": 1, "Constraints": [PINNED]},
            ),
            task("running", Slot=2),
            PENDING,
        ),
        "max-replicas",
        "two tasks on one node would write to the same volume data",
        [],
    ),
    "the scheduler has dropped it": (
        (service(), PENDING),
        "not-scheduled",
        "has room",
        [f"{UPDATE} --force web"],
    ),
    "the subnet is full": (
        (
            service(mode=5, Networks=[{"Target": "n1"}]),
            task("new"),
            *(task("running", Slot=slot) for slot in (2, 3, 4, 5)),
        ),
        "subnet-full",
        "small (10.77.9.0/29) has no free",
        [],
    ),
    "a pull never ends": ((service(), task("preparing", 700)), "task-preparing", "web:2", []),
    "a crash loop, while a task runs": (
        (service(), *LOOP, task("running", 6)),
        "ended",
        "keep ending",
        [],
    ),
    "it keeps exiting with 0": (
        (service(), task("complete", 12), task("complete", 6), task("ready", 1)),
        "exit-zero",
        "keep ending",
        [],
    ),
    "a server keeps exiting with 0, whatever its delay": (
        (service(ports=True, RestartPolicy=EVERY_30_S), *TWO_RUNS),
        "exit-zero",
        "keep ending",
        [],
    ),
    "it is rejected on two nodes": (
        (service(), task("rejected", 9), task("rejected", 4, "server", DesiredState="ready")),
        "ended",
        "on server; likewise on worker",
        ["mkdir /data", "mkdir /data"],
    ),
    "its attempts are used up": (
        (service(RestartPolicy={"MaxAttempts": 2}), *LOOP),
        "ended",
        "max attempts of 2",
        [],  # a new task would only hide the fault until it has failed, too
    ),
    "it was killed, and is not restarted": (
        (service(RestartPolicy=NONE), task("failed", Status=KILLED)),
        "killed",
        "condition is none",
        [f"{UPDATE} --force web"],
    ),
    "a server has exited with 0": (
        (service(ports=True, RestartPolicy=ON_FAILURE), task("complete")),
        "completed-not-restarted",
        "status 0",
        [f"{UPDATE} --restart-condition any web"],
    ),
    "a server with a health check has exited with 0, and is never restarted": (
        (
            service(ContainerSpec={"Healthcheck": {"Test": ["CMD"]}}, RestartPolicy=NONE),
            task("complete"),
        ),
        "completed-not-restarted",
        "condition none",
        [f"{UPDATE} --restart-condition any web"],
    ),
    "no node matches a global service": (
        (service("node.labels.edge==yes", mode=GLOBAL),),
        "constraint",
        "runs on no node",
        [],
    ),
    "a task has been pending since before the clock was set back": (
        (
            service("node.labels.db==yes"),
            task("pending", -3600, Status={"State": "pending", "Timestamp": ago(-3600)}),
        ),
        "constraint",
        "runs 0 of 1",
        [],
    ),
    "a drain has ended it for good": (
        (service(RestartPolicy=NONE), task("shutdown")),
        "not-restarted",
        "condition is none",
        [f"{UPDATE} --force web"],
    ),
    "a job has failed": (
        (service(mode=JOB, RestartPolicy=NONE), task("failed")),
        "ended",
        "failed job",
        [],
    ),
    "an update is paused, though its task runs now": (
        (
            service(mode=2, update="paused", previous=OLD),
            task("running", 900, Slot=2, Spec=OLD),
            task("failed", 500),
            task("running", 490),
        ),
        "ended",
        "paused update",
        [f"{UPDATE} web"],
    ),
    "the Swarm has rolled it back": (
        (
            service(update="rollback_completed"),
            task("rejected", 590, Spec=OLD),
            task("running", 580),
        ),
        "ended",
        "rolled back",
        ["mkdir /data"],
    ),
}

HARMLESS: dict[str, tuple[JsonObject, ...]] = {
    "it runs": (service(), task("running")),
    "a slow pull": (service(), task("preparing", 400)),
    "a long start period": (
        service(ContainerSpec={"Healthcheck": {"StartPeriod": 900 * 10**9}}),
        task("starting", 800),
    ),
    "an update's delay": (service(update="updating"), task("running", 900, Spec=OLD)),
    "a node was just drained": (
        service(PINNED),
        node("worker", Availability="drain"),
        task("pending", 3),
    ),
    "an election": (service(PINNED), node("worker", "unknown"), task("pending", 30)),
    "the old task has the port while it stops": (
        service(PINNED, ports=True, update="updating"),
        task("running", 900, DesiredState="shutdown"),
        task("pending", 30),
    ),
    "a drain tries to move it": (
        service(PINNED, update="updating"),
        node("worker", Availability="pause", Labels={"nodeagent.drain": "{}"}),
        task("running", 900),
        task("pending", 30),
    ),
    "each replica has failed once": (
        service(mode=2),
        *(task("failed", 9, Slot=slot) for slot in (1, 2)),
        *(task("starting", 3, Slot=slot) for slot in (1, 2)),
    ),
    "a task has outlived the loop": (
        service(),
        *(task("failed", age_s, lived_s=8) for age_s in (90, 80, 70)),
        task("running", 60),
    ),
    "the missing directory was made": (
        service(),
        *(task("rejected", age_s) for age_s in (18, 13, 8)),
        task("running", 3),
    ),
    "the spec that failed was replaced": (
        service(),
        *({**each, "Spec": OLD} for each in LOOP),
        task("starting", 3),
    ),
    "it was to run once": (service(RestartPolicy=NONE), task("complete")),
    "it runs every hour": (
        service(RestartPolicy={"Delay": 3600 * 10**9}),
        task("complete", 7000),
        task("complete", 3500),
        task("ready", 900, DesiredState="ready"),
    ),
    "a job is done at its second attempt": (
        service(mode=JOB),
        task("failed", 20),
        task("complete", 10, DesiredState="complete"),
    ),
    "the replica that failed was scaled away": (
        service(RestartPolicy=NONE),
        task("running"),
        task("failed", Slot=2),
    ),
    "its owner has rolled it back": (
        service(update="rollback_completed", previous=OLD),
        task("failed", 590, Spec=OLD),
        task("running", 580),
    ),
    "the Swarm rolled it back yesterday": (
        {**service(), "UpdateStatus": {"State": "rollback_completed", "CompletedAt": ago(86400)}},
        task("running", 86400),
    ),
}


@pytest.mark.parametrize("story", FAULTS)
def test_a_fault_is_named_with_its_fix(story: str) -> None:
    objects, kind, words, commands = FAULTS[story]
    [failure] = judge(*objects)
    explanation = failure.explanation
    assert (explanation.kind, failure.is_transient) == (kind, False)
    assert words in " ".join([failure.symptom, explanation.cause, *explanation.evidence])
    assert [shlex.join(shlex.split(each.command)) for each in explanation.fix] == commands
    assert "secret" not in repr(failure)


@pytest.mark.parametrize("story", FAULTS)
def test_the_agent_notices_each_fault_that_diagnose_names(story: str) -> None:
    state = state_of(*FAULTS[story][0])
    assert not looks_healthy(state, state.swarm.by_name["web"])


@pytest.mark.parametrize("story", HARMLESS)
def test_a_harmless_state_is_no_lasting_failure(story: str) -> None:
    assert [each for each in judge(*HARMLESS[story]) if not each.is_transient] == []


AS_SPECIFIED: dict[str, tuple[JsonObject, ...]] = {
    "a global service for Windows": (service("node.platform.os==windows", mode=GLOBAL),),
    "it exits with 0 every 30 s": (service(RestartPolicy=EVERY_30_S), *TWO_RUNS),
    "it works for a while, and exits with 0": (service(), *TWO_RUNS[:2], task("running", 10)),
    "it runs until it succeeds": (service(RestartPolicy=ON_FAILURE), task("complete")),
    "another program starts it": (service(RestartPolicy=NONE, update="paused"), task("complete")),
    "it has no replicas": (service(mode=0), task("failed")),
}


@pytest.mark.parametrize("story", AS_SPECIFIED)
def test_a_service_that_does_what_its_spec_says_gets_at_most_a_note(story: str) -> None:
    for failure in judge(*AS_SPECIFIED[story]):
        assert (failure.severity, failure.is_transient) == ("info", False)
        assert failure.explanation.fix == ()


@pytest.mark.parametrize(("has_port", "severity"), [(True, "fail"), (False, "warn")])
def test_only_a_server_is_broken_by_exiting_with_0_at_once(has_port: bool, severity: str) -> None:
    tasks = (task("complete", 12), task("complete", 6), task("ready", 1))
    assert [each.severity for each in judge(service(ports=has_port), *tasks)] == [severity]


@pytest.mark.parametrize(
    ("previous", "earlier_state", "is_advised"),
    [(OLD, "shutdown", True), (OLD, "failed", False), (None, "shutdown", False)],
)
def test_a_paused_update_is_rolled_back_only_to_a_spec_that_worked(
    previous: JsonObject | None, earlier_state: str, is_advised: bool
) -> None:
    paused = service(update="paused", previous=previous)
    [failure] = judge(paused, task(earlier_state, 900, Spec=OLD), *LOOP, task("ready", 2))
    assert (
        any("docker service rollback" in each.command for each in failure.explanation.fix)
        == is_advised
    )


@pytest.mark.parametrize(
    ("earlier", "replicas", "is_advised"),
    [
        (ONE_WRITER, 1, True),
        ({}, 1, False),
        ({"Constraints": [PIN]}, 1, False),
        (ONE_WRITER, 2, False),
    ],
    ids=["the-same-placement", "no-pin", "no-limit", "two-replicas"],
)
def test_a_rollback_neither_drops_a_pin_nor_adds_a_writer(
    earlier: JsonObject, replicas: int, is_advised: bool
) -> None:
    previous = service(
        mode=replicas, ContainerSpec=WITH_DATA | {"Image": "web:1"}, Placement=earlier
    )
    paused = service(update="paused", ContainerSpec=WITH_DATA, Placement=ONE_WRITER)
    [failure] = judge(paused | {"PreviousSpec": previous["Spec"]}, HOME, *LOOP, task("ready", 2))
    assert bool(failure.explanation.fix) == is_advised


@pytest.mark.parametrize(
    ("replicas", "order", "commands"),
    [
        (1, "start-first", [f"{UPDATE} --update-order stop-first --force web"]),
        (2, "stop-first", [SCALE_BACK, f"{UPDATE} --force web"]),
    ],
)
def test_a_restart_does_not_start_a_second_writer(
    replicas: int, order: str, commands: list[str]
) -> None:
    database = service(PIN, mode=replicas, ContainerSpec=WITH_DATA, RestartPolicy=NONE)
    database["Spec"]["UpdateConfig"] = {"Order": order}
    [failure] = judge(database, HOME, task("failed", Status=KILLED))
    assert [each.command for each in failure.explanation.fix] == commands


@pytest.mark.parametrize(
    ("text", "is_met"),
    [
        ("Node.Role == WORKER", True),
        ("node.labels.Zone==a", True),
        ("node.labels.zone==a", False),
        ("node.labels.absent!=a", True),
        ("node.ip==10.10.6.0/24", True),
        ("node.ip!=10.10.6.21", False),
        ("node.ip!=nonsense", False),
        ("node.platform.arch==amd64", False),
        ("unknown!=a", False),
    ],
)
def test_constraints_are_read_as_swarmkit_reads_them(text: str, is_met: bool) -> None:
    labelled = SwarmNode.from_api(node("worker", Labels={"Zone": "A"}))
    assert meets_constraints(SwarmService(service(text)).template, labelled) == is_met


@pytest.mark.parametrize(
    ("listed", "running", "completed", "expected"),
    [
        (service(), 1, 0, False),
        (service(), 0, 0, True),
        (service(update="updating"), 1, 0, True),
        (service(update="completed"), 1, 0, False),
        (service(mode=GLOBAL), 1, 0, True),
        (service(mode=JOB), 0, 1, False),
        (service(mode=JOB), 0, 0, True),
    ],
)
def test_a_service_is_suspect_if_its_counts_may_hide_a_failure(
    listed: JsonObject, running: int, completed: int, expected: bool
) -> None:
    status = {"RunningTasks": running, "DesiredTasks": 1, "CompletedTasks": completed}
    assert tasks.is_suspect(SwarmService({**listed, "ServiceStatus": status})) == expected


@pytest.mark.parametrize(
    ("running", "desired", "failing", "is_trusted", "expected"),
    [
        (2, 2, (), False, True),
        (2, 2, (), True, False),
        (2, 2, ("web",), True, True),
        (1, 2, (), True, True),
        (0, 0, (), True, True),
    ],
    ids=["for-the-agent", "for-diagnose", "reported-as-failing", "lacks-a-task", "runs-nowhere"],
)
def test_only_diagnose_trusts_the_counts_of_a_global_service(
    running: int, desired: int, failing: tuple[str, ...], is_trusted: bool, expected: bool
) -> None:
    status = {"RunningTasks": running, "DesiredTasks": desired}
    listed = {**service(mode=GLOBAL), "ServiceStatus": status}
    suspects = tasks.select_suspects(
        [SwarmService(listed)], failing, trusts_global_counts=is_trusted
    )
    assert bool(suspects) == expected


def test_swarm_objects_without_any_key_raise_no_error() -> None:
    state = SwarmSnapshot(now=NOW, services=[{}], tasks=[{}], nodes=[{}], networks=[{}])
    assert explain_services(state, {""}) == []


def test_a_power_cut_and_one_rejected_task_are_no_crash_loop() -> None:
    history = [task("failed", 400, lived_s=300), task("rejected", 100)]
    assert judge(service(), *history, task("running", 90)) == []
