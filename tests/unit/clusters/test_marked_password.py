"""A password in each place where an owner can write one reaches no worker, and no bundle.

MARK is a plain word, which the filter does not recognise unless a name or a URL gives it away.
"""

from __future__ import annotations

import base64
import json
import time
import zlib
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent import cli
from nodeagent.agent.converge.cycle import Cycle, StepResult
from nodeagent.agent.features.cluster_backups import backup_job
from nodeagent.agent.features.service_failures.answers import TaskReporter
from nodeagent.agent.features.service_failures.publish import FailurePublisher
from nodeagent.agent.features.services.ingress import IngressPublisher
from nodeagent.agent.features.services.registration import Registrar
from nodeagent.agent.status import HealthReports, catalogue_status_line
from nodeagent.core import paths
from nodeagent.core.advice import Fix
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import redact
from nodeagent.diagnose import diagnose
from nodeagent.diagnose.baseline.changes import BaselineDigest
from nodeagent.diagnose.baseline.snapshots import Item
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.facts import SOCKET
from nodeagent.diagnose.services import tasks
from nodeagent.machine.docker.containers import ingress_service
from nodeagent.machine.model import JsonObject, Op
from nodeagent.machine.probes.protocol import HttpResponse
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.findings import Facts
from nodeagent.shared.records import kv_keys
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.keys import Backups
from tests.unit.agent.features.cluster_backups.test_backup_job import job_of
from tests.unit.agent.features.service_failures.explain_in_process import explain_in_process
from tests.unit.agent.features.updates import test_updates
from tests.unit.clusters.native import cycle, ready_cluster
from tests.unit.clusters.test_moves import shop_with_web
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.services.failed_task.test_choose_explanation import (
    ID,
    NO_SOURCE,
    RUNC,
    VOLUME,
)
from tests.unit.fakes import Machine, World
from tests.unit.laptop.nodes import Laptop

MARK = "zebrafish"
KEYS = KvKeys("nodeagent/demo/")
SERVER, OWN_WORKER, OTHER_WORKER = "server11", "worker21", "worker22"
URL = f"https://app:{MARK}@host.example"
LOG = f"cannot log in with {MARK}"
MOUNT_OPTIONS = {"type": "cifs", "device": "//nas/a", "o": f"username=u,pass=a,,{MARK}"}
VOLUME_OPTIONS = {"DriverConfig": {"Options": MOUNT_OPTIONS}}
CONTAINER_SPEC = {
    "Image": "reg.example/app:1",
    "Env": [f"A={MARK}", f"SERVICE_B={MARK}", f"SERVICE_CHECK_SCRIPT=check {MARK}"],
    "Command": [f"psql {MARK}"],
    "Args": [MARK],
    "Healthcheck": {"Test": ["CMD", f"check {MARK}"]},
    "Labels": {"c": MARK, "SERVICE_PASSWORD": MARK, "SERVICE_CHECK_CMD": MARK},
    "Mounts": [{"Type": "volume", "Source": "v", "VolumeOptions": VOLUME_OPTIONS}],
}
DAEMON_JSON = {
    "proxies": {"http-proxy": URL, "https-proxy": MARK},
    "registry-mirrors": [URL],
    "log-opts": {"splunk-token": MARK, "sumo-url": f"https://sumo.example/{MARK}"},
}


@dataclass(frozen=True)
class Failure:
    """How the task of `web` ends, and words of the explanation that must survive."""

    error: str
    words: str
    health_output: str = ""
    pull_error: str = ""
    is_filtered: bool = True  # if not, no pattern finds MARK in the error


UNHEALTHY = "task: non-zero exit (137): dockerexec: unhealthy container"
FAILURES = {
    "log": Failure("task: non-zero exit (3)", "exit code 3"),
    "command": Failure(f'{RUNC}exec: "psql {MARK}": stat psql {MARK}: no such file', "`psql …`"),
    "entrypoint": Failure(f'{RUNC}exec: "A={MARK} psql": not found', "whole command line"),
    "health-command": Failure(
        UNHEALTHY,
        "whole command line",
        f'OCI runtime exec failed: exec: "check {"-v " * 90}{MARK} {"-v " * 30}": not found',
    ),
    "health-output": Failure(UNHEALTHY, "wrong", f"wrong {MARK}"),
    "mount": Failure(f"{VOLUME}//nas/a:/v, data: {MOUNT_OPTIONS['o']}: permission denied", "v"),
    "registry": Failure("No such image: reg.example/app:1", "pull", pull_error=f"Get {URL}: EOF"),
    "log-option": Failure(f"failed to initialize logging driver: dial {URL}", "log driver"),
    "path": Failure(f"{NO_SOURCE}/srv/{MARK}", "does not exist", is_filtered=False),
    "unknown": Failure(f"plugin says {MARK}", "plugin says", is_filtered=False),
}


def timestamp(seconds: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


@dataclass
class FailingSwarm:
    """The Engine's API, while the tasks of `web` fail on OWN_WORKER."""

    world: World
    failure: Failure

    @property
    def now(self) -> float:
        return self.world.machines[SERVER].clock.now()

    @property
    def service(self) -> JsonObject:
        template = {"ContainerSpec": CONTAINER_SPEC, "LogDriver": {"Options": {"url": URL}}}
        spec = {"Name": "web", "Labels": {"d": MARK}, "TaskTemplate": template}
        port = {"TargetPort": 80, "PublishedPort": 80, "Protocol": "tcp", "PublishMode": "ingress"}
        return {
            "ID": "s1",
            "Version": {"Index": 7},
            "Spec": spec | {"Mode": {"Replicated": {"Replicas": 1}}},
            "Endpoint": {"Ports": [port]},
            "ServiceStatus": {"RunningTasks": 0, "DesiredTasks": 1},
        }

    @property
    def journal(self) -> list[str]:
        line = f'time="{timestamp(self.now)}" level=error msg="%s" error=%s module=a '
        line += "service.id=s1 task.id=t2"
        lines = [line % ("fatal task error", json.dumps(self.failure.error))]
        if self.failure.pull_error:
            lines.insert(0, line % ("pulling image failed", json.dumps(self.failure.pull_error)))
        return lines

    @property
    def container(self) -> JsonObject:
        """As `docker inspect` gives it, and as the Engine stores it."""
        checks = [{"ExitCode": 1, "Output": self.failure.health_output}]
        state = {"Pid": 0, "ExitCode": 1, "Error": self.failure.error, "OOMKilled": False}
        return {
            "ID": ID,
            "Name": "/web.1.t2",
            "Path": f"psql {MARK}",
            "RestartCount": 0,
            "Config": CONTAINER_SPEC | {"Labels": {"com.docker.swarm.service.name": "web"}},
            "State": state
            | dict.fromkeys(("StartedAt", "FinishedAt"), timestamp(self.now))
            | {"Health": {"Log": checks if self.failure.health_output else []}},
        }

    def task(self, number: int, state: str, desired_state: str) -> JsonObject:
        at = timestamp(self.now - 30 + 10 * number)
        status: JsonObject = {"State": state, "Timestamp": at, "Message": "started"}
        if state == "failed":
            status |= {"Err": self.failure.error, "ContainerStatus": {"ContainerID": ID}}
        return {
            **{"ID": f"t{number}", "ServiceID": "s1", "NodeID": "n1", "Slot": 1},
            **{"CreatedAt": at, "UpdatedAt": at, "Status": status, "DesiredState": desired_state},
            "Spec": self.service["Spec"]["TaskTemplate"],
        }

    def query(self, path: str) -> Any:
        ended = [self.task(number, "failed", "shutdown") for number in (1, 2)]
        answers = {
            "/services": [self.service],
            "/tasks": [*ended, self.task(3, "ready", "ready")],
            "/nodes": [
                {"ID": "n1", "Description": {"Hostname": OWN_WORKER}, "Spec": {"Role": "worker"}}
            ],
            "/networks": [],
            "/volumes/v": {"Driver": "local", "Options": MOUNT_OPTIONS},
            "/tasks/t2/logs": LOG,
            f"/containers/{ID}/logs": LOG,
            f"/containers/{ID}/json": self.container,
        }
        return answers.get(path.partition("?")[0])


@dataclass
class NodeProbes(FakeProbes):
    """What `diagnose` sees on a node of that Swarm."""

    swarm: FailingSwarm = field(kw_only=True)

    def get(self, url: str, *_arguments: Any, **_options: Any) -> HttpResponse:
        path = url.removeprefix(SOCKET)
        is_known = self.machine_name == SERVER or path.startswith("/containers/")
        body = self.swarm.query(path) if is_known else None
        if body is None:
            raise HostError("ask", url, "refused")
        return HttpResponse(200, {}, body)


def start_failing(failure: Failure, monkeypatch: pytest.MonkeyPatch) -> FailingSwarm:
    """Return the Swarm once the server has published the failure, with the worker's report."""
    swarm = FailingSwarm(ready_cluster(workers=2), failure)
    server, worker = swarm.world.machines[SERVER], swarm.world.machines[OWN_WORKER]
    monkeypatch.setattr(server.engine, "query", swarm.query)
    monkeypatch.setattr(worker.engine, "query", swarm.query)
    monkeypatch.setattr(worker.systemd, "last_lines", lambda *_: swarm.journal)
    explain_in_process(monkeypatch)
    publisher = FailurePublisher(server.host)
    publisher.publish(KEYS, is_after_event=True)
    assert TaskReporter(worker.host).answer(KEYS)
    publisher.publish(KEYS, is_after_event=True)
    return swarm


def readable_by(worker: Machine) -> str:
    """Return all keys that a worker's token can read, but its report on its own containers."""
    entries = worker.host.consul.get("")
    own_report = KEYS.task_reports(worker.host.network.hostname())
    return json.dumps({key: entries[key].value for key in entries if key != own_report})


def collect_facts(swarm: FailingSwarm, node: str, monkeypatch: pytest.MonkeyPatch) -> Facts:
    machine = swarm.world.machines[node]

    def read_key(_context: Context, key: str) -> str:
        return "".join(entry.value for entry in machine.host.consul.get(key).values())

    monkeypatch.setattr(tasks, "read_consul_key", read_key)
    probes = NodeProbes(swarm=swarm, machine_name=node)
    probes.times["now"] = swarm.now
    probes.files[str(paths.DAEMON_JSON)] = json.dumps(DAEMON_JSON)
    probes.commands["systemctl", "show"] = f"Id={paths.ENGINE_UNIT}\nActiveState=active"
    probes.commands["journalctl",] = "\n".join(swarm.journal if node == OWN_WORKER else ())
    if node == OWN_WORKER:
        folder = f"/var/lib/docker/containers/{ID}"
        host_config = {
            "AutoRemove": False,
            "RestartPolicy": {"Name": ""},
            "LogConfig": {"Type": ""},
        }
        probes.files[f"{folder}/config.v2.json"] = json.dumps(swarm.container)
        probes.files[f"{folder}/hostconfig.json"] = json.dumps(host_config)
    context = Context(probes)
    context.__dict__["spec"] = machine.spec
    return diagnose.collect_facts(context, wait_for_all=True)


def explanation_in(facts: Facts) -> str:
    return json.dumps(facts[tasks.SERVICES]["failures"], ensure_ascii=False)


def bundle_of(facts: Facts, directory: Path, *options: str) -> str:
    source, target = directory / "facts.json", directory / "bundle.json"
    source.write_text(json.dumps(facts.dump()))
    cli.main(["diagnose", "--facts", str(source), "--bundle", str(target), *options])
    return target.read_text()


@pytest.mark.parametrize("failure", FAILURES.values(), ids=FAILURES)
def test_a_failing_service_is_explained_without_its_password(
    failure: Failure, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    swarm = start_failing(failure, monkeypatch)
    for worker in (OWN_WORKER, OTHER_WORKER):
        assert "service-failures" in readable_by(swarm.world.machines[worker])
        assert MARK not in readable_by(swarm.world.machines[worker])

    facts = {
        node: collect_facts(swarm, node, monkeypatch) for node in (SERVER, OWN_WORKER, OTHER_WORKER)
    }
    assert failure.words in explanation_in(facts[SERVER])
    assert failure.words in explanation_in(facts[OWN_WORKER])
    look = '"nodeagent diagnose web", "risk": "read-only", "place": "a server"'
    assert look in explanation_in(facts[OTHER_WORKER])
    assert MARK not in bundle_of(facts[OTHER_WORKER], tmp_path, "--with-logs")
    for node in (SERVER, OWN_WORKER) if failure.is_filtered else ():
        bundle = bundle_of(facts[node], tmp_path)
        assert "registry-mirrors" in bundle
        assert MARK not in bundle


def test_a_bundle_has_logs_if_asked_and_says_to_read_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert redact(LOG) == LOG
    facts = collect_facts(start_failing(FAILURES["log"], monkeypatch), SERVER, monkeypatch)
    assert LOG in bundle_of(facts, tmp_path, "--with-logs")
    assert "read it before you share it" in capfd.readouterr().err


def test_a_password_that_an_earlier_release_has_written_is_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    swarm = start_failing(FAILURES["log"], monkeypatch)
    server = swarm.world.machines[SERVER]
    record = json.loads(swarm.world.kv[KEYS.service_failures].value)
    del record["has_only_names"]
    record["failures"][0]["explanation"]["cause"] = MARK
    server.host.consul.transact(
        Op("set", KEYS.service_failures, json.dumps(record)),
        Op("set", KEYS.unschedulable_tasks, json.dumps([[[OWN_WORKER, "web", MARK]], {}])),
    )
    FailurePublisher(server.host).publish(KEYS, is_after_event=False)
    assert MARK not in readable_by(swarm.world.machines[OTHER_WORKER])


def test_a_published_service_shows_no_password_from_its_settings(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    swarm = FailingSwarm(ready_cluster(workers=2), FAILURES["log"])
    server, worker = swarm.world.machines[SERVER], swarm.world.machines[OTHER_WORKER]
    service = ingress_service(SwarmService(swarm.service))
    assert service is not None
    monkeypatch.setattr(server.engine, "swarm_ingress_services", lambda: (service,))
    publisher = IngressPublisher(server.host, Mock())
    publisher.after_round(server.spec, Cycle(()))
    publisher.publish_services()
    assert "worker/published" in readable_by(worker)
    assert MARK not in readable_by(worker)

    registrar = Registrar(server.host, Mock())
    monkeypatch.setattr(server.network, "can_connect", lambda _endpoint: True)
    registrar.after_round(server.spec, Cycle(()))
    registrar.set_containers((replace(service, is_ingress=False),))
    registrar.reconcile()
    assert len(server.consul.containers) == 2
    assert MARK not in json.dumps(server.consul.containers)


def test_no_worker_can_read_a_password_in_a_servers_spec(monkeypatch: pytest.MonkeyPatch) -> None:
    world = ready_cluster(workers=2)
    server = world.machines[SERVER]
    command = f"echo {MARK}; exit 3"
    engine = replace(server.spec.engine, options={"registry-mirrors": [URL], "labels": [MARK]})
    server.spec = replace(server.spec, engine=engine, backups=Backups(before=command, send=command))
    update = Mock()
    monkeypatch.setattr(server.consul, "update_ttl_check", update)
    blocked = cycle(server)
    assert "https://[redacted]@host.example" in blocked.message
    HealthReports(server.host).update_consul(blocked)
    assert "host.example" not in update.call_args.args[2]
    monkeypatch.setattr(backup_job, "take_backup", Mock(side_effect=HostError("take", "it", MARK)))
    job_of(server, before=command).run_due_tasks()
    assert "backups/index" in readable_by(world.machines[OTHER_WORKER])
    assert MARK not in readable_by(world.machines[OTHER_WORKER])


def test_a_worker_gets_a_password_of_the_spec_only_if_it_needs_it() -> None:
    laptop = Laptop()
    laptop.write(f"backups: {{before: dump {MARK}, send: copy {MARK}}}\n")
    laptop.push()
    assert MARK in laptop["alder"].spec
    assert MARK not in laptop["birch"].spec + laptop["birch"].pushed_spec
    for role, has_it in (("server", True), ("worker", False)):
        user_data = laptop.directory.files.read(Path(f"demo/{role}.yaml"))
        assert (MARK in user_data) == has_it


@pytest.mark.parametrize("state", ["blocked", "failing", "waiting", "due"])
def test_the_status_in_the_catalogue_has_no_password(
    state: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = ready_cluster().machines[SERVER]
    update = Mock()
    monkeypatch.setattr(server.consul, "update_ttl_check", update)
    result = StepResult("engine", state, f"the Engine: refuses {MARK}", (Fix(f"remove {MARK}"),))
    HealthReports(server.host).update_consul(Cycle((result,)))
    assert update.call_args.args[2].startswith(f"{state} at engine")
    assert MARK not in str(update.call_args_list)


def test_a_drain_whose_new_task_fails_shows_workers_no_password(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shop = shop_with_web()
    shop.orchestrator.failing.add("web")
    restart = shop.orchestrator._restart

    def fail_with_mark(task: Any, state: str, _error: str, nodes: Any) -> None:
        restart(task, state, LOG, nodes)

    monkeypatch.setattr(shop.orchestrator, "_restart", fail_with_mark)
    assert "its new task fails" in shop.drain(OWN_WORKER, within_s=20).message
    assert "web cannot move" in readable_by(shop[OWN_WORKER])
    assert MARK not in readable_by(shop[OWN_WORKER])


def test_an_update_that_fails_shows_workers_no_password() -> None:
    world = test_updates.updated_cluster()
    test_updates.make_due(world, test_updates.ENGINE)
    for machine in world.machines.values():
        machine.updater.error = LOG
    for _ in test_updates.rounds(world, 10):
        pass
    slot = test_updates.slot(world)
    assert slot.phase == "failed"
    assert MARK not in slot.dump()
    on_that_node = cycle(world.machines[slot.node])
    assert MARK in str(on_that_node.results)
    assert MARK not in catalogue_status_line(on_that_node)


def test_the_digest_of_a_worker_has_no_password() -> None:
    snapshot = {
        "iptables": {f"iptables -A INPUT -m comment --comment {MARK} -j DROP": Item()},
        "nft": {f'rule inet t c drop comment "a {MARK}"': Item()},
        "mount": {"/mnt": Item(f"{URL}/dav fuse rw")},
    }
    packed = BaselineDigest(OWN_WORKER, 1, snapshot, ()).dump()
    unpacked = zlib.decompress(base64.b64decode(packed)).decode()
    assert "-j DROP" in unpacked
    assert MARK not in unpacked


def test_a_record_for_workers_cannot_hold_a_text() -> None:
    @dataclass
    class WithName:
        node: kv_keys.Name

    @dataclass
    class WithText:
        error: str

    assert kv_keys.to_json(WithName(LOG)) == {"node": ""}
    with pytest.raises(TypeError, match="cannot have a field"):
        kv_keys.to_json(WithText(""))
