"""Histories of a service, from its tasks' sockets to the finding of `diagnose`.

The containers' files and /proc are real files, and Consul is simulated with its ACLs.
"""

from __future__ import annotations

import json
import shutil
import urllib.parse
from datetime import datetime, timezone
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.listeners import history, report
from nodeagent.agent.features.listeners.thread import ListenersThread
from nodeagent.core import json_records, paths
from nodeagent.diagnose.services import connections, serving
from nodeagent.diagnose.services.task_nodes import with_peers_listeners
from nodeagent.machine.docker.task_sockets import TaskSockets
from nodeagent.machine.model import ABSENT, Op
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.findings import Facts, Finding, Result, Verdict
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.listener_records import SilentServices
from nodeagent.shared.reports.diagnose_report import ServiceVerdict
from tests.unit.clusters.native import ready_cluster

KEYS = KvKeys("nodeagent/demo/")
SERVER, WORKER = "server11", "worker21"
LONG_S = 200  # longer than any task of these tests may take to start
RESTART = "docker service update --detach --force web  # on a server"
VOLUME = {"Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}]}


class Site:
    """A server and a worker with the service `web`."""

    def __init__(self, directory, monkeypatch):
        self.machines = ready_cluster(workers=1).machines
        self.directory = directory
        self.host = self.machines[SERVER].host
        self.spec: dict[str, Any] = {
            "Name": "web",
            "Mode": {"Replicated": {"Replicas": 1}},
            "TaskTemplate": {"ContainerSpec": {"Image": "web", "Env": ["PASSWORD=hunter2"]}},
        }
        self.version, self.exists, self.tasks, self.count = 1, True, {}, 0
        self.query = Mock(side_effect=self._answer)
        monkeypatch.setattr(self.machines[SERVER].engine, "query", self.query)
        monkeypatch.setattr(report, "data_root", lambda host: directory / host.network.hostname())
        self.start_agents()

    def start_agents(self):
        self.threads = []
        for name in (WORKER, SERVER):
            machine = self.machines[name]
            reporter = report.ListenerReporter(machine.host, TaskSockets(self.directory / "proc"))
            self.threads.append(ListenersThread(reporter))
            self.threads[-1].after_round(machine.spec, Cycle(()))

    def _answer(self, path):
        if path.startswith("/services"):
            service = {"ID": "s1", "Version": {"Index": self.version}, "Spec": self.spec}
            return [service] if self.exists else []
        assert '"service": ["s1"]' in urllib.parse.unquote(path)
        return list(self.tasks.values())

    def update(self, container=None, **template):
        old = self.spec["TaskTemplate"]
        container = old["ContainerSpec"] | (container or {})
        self.spec["TaskTemplate"] = old | template | {"ContainerSpec": container}
        self.version += 1

    def start(self, *ports, node=WORKER, state="running", network="shop", exposed=""):
        """Start a task, and return its id. A negative port is on loopback."""
        self.count += 1
        task_id, container_id = f"t{self.count}", f"{self.count:064x}"
        [node_id] = [each.id for each in self.host.engine.swarm_nodes() if each.name == node]
        self.tasks[task_id] = {
            **{"ID": task_id, "ServiceID": "s1", "NodeID": node_id, "DesiredState": "running"},
            "Spec": self.spec["TaskTemplate"],
            "Status": {"State": state, "ContainerStatus": {"ContainerID": container_id}},
        }
        began = datetime.fromtimestamp(self.host.clock.now(), timezone.utc)
        labels = {"com.docker.swarm.task.id": task_id, "com.docker.swarm.service.id": "s1"}
        file = {
            "ID": container_id,
            "State": {"Running": True, "Pid": self.count, "StartedAt": f"{began:%FT%T}Z"},
            "Config": {"Labels": labels, "ExposedPorts": {exposed: {}}},
            "NetworkSettings": {"Networks": {network: {}}},
        }
        self._write(f"{node}/containers/{container_id}/config.v2.json", json.dumps(file))
        self._write(f"proc/{self.count}/cgroup", f"0::/docker-{container_id}.scope")
        self.listen(task_id, *ports)
        return task_id

    def listen(self, task_id, *ports):
        sockets = [f"{'0100007F' if port < 0 else '00000000'}:{abs(port):04X}" for port in ports]
        rows = [f"   0: {each} 00000000:0000 0A 0\n" for each in ("0B00007F:2710", *sockets)]
        self._write(f"proc/{task_id[1:]}/net/tcp", "".join(["  sl  local_address\n", *rows]))

    def _write(self, path, text):
        (self.directory / path).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / path).write_text(text)

    def stop_all(self):
        """As in a power cut: the containers' files still say that they run."""
        self.tasks.clear()
        shutil.rmtree(self.directory / "proc")

    def run(self, seconds=LONG_S):
        for _ in range(seconds // int(report.INTERVAL_S)):
            for thread in self.threads:
                before = self.host.consul.get(f"{KEYS.prefix}nodes/")
                thread.reconcile()
                if self.host.consul.get(f"{KEYS.prefix}nodes/") != before:
                    self.threads[-1].on_consul_event()
            for name in (SERVER, WORKER):
                self.machines[name].host.clock.wait(report.INTERVAL_S)

    def value(self, key):
        return self.host.consul.get(key).get(key, ABSENT).value

    def findings(self):
        """Judge the record as `diagnose` does, for the tasks that have had their time."""
        record = json_records.parse(SilentServices, self.value(KEYS.silent_services))
        silences = [
            {"service": json_records.to_json(each), "log_lines": [], "is_elsewhere": True}
            for each in (record.services if record else ())
            if each.tasks[0].due_at <= self.host.clock.now()
        ]
        return list(serving.CHECKS[0].judge(Facts({serving.SILENCES.name: silences}, {})))

    def serve_and_stop(self, *ports, **options):
        self.start(*ports, **options)
        self.run(30)
        self.stop_all()


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("before", "after", "published", "is_fault"),
    [
        pytest.param([80], [], [], True, id="no-longer-listens"),
        pytest.param([80], [-80], [], True, id="only-on-loopback"),
        pytest.param([80, 41000], [42000], [], True, id="only-a-port-of-the-kernels-choice"),
        pytest.param([80, 9090], [9090], [80], True, id="only-its-metrics"),
        pytest.param([80], [80], [80], False, id="listens-again"),
        pytest.param([], [], [80], False, id="never-listened-but-dockers-dns-does"),
        pytest.param([-80], [], [], False, id="listened-on-loopback"),
        pytest.param([5001], [5002], [], False, id="ports-vary"),
        pytest.param([41000], [], [], False, id="had-a-port-of-the-kernels-choice"),
        pytest.param([80, 443], [80], [80, 443], False, id="one-of-two-published-ports"),
    ],
)
def test_a_task_after_a_reboot(site, before, after, published, is_fault):
    site.spec["EndpointSpec"] = {"Ports": [{"TargetPort": port} for port in published]}
    site.serve_and_stop(*before)
    site.start_agents()
    site.start(*after)
    site.run()
    cause = "service web runs on worker21, but no longer accepts connections on port 80"
    found = [(each.severity, each.cause, *map(str, each.fix)) for each in site.findings()]
    assert found == [("fail", cause, RESTART)] * is_fault


def test_a_high_port_counts_if_the_image_exposes_it(site):
    site.serve_and_stop(50051, exposed="50051/tcp")
    site.start(exposed="50051/tcp")
    site.run()
    assert site.findings()


def test_the_sockets_of_the_host_network_are_not_the_tasks(site):
    site.start(22, network="host")
    site.run()
    assert not site.value(KEYS.listeners(WORKER))


def test_a_port_that_was_open_for_a_moment_is_not_recorded(site):
    task = site.start()
    site.run(60)
    site.listen(task, 5678)
    site.run(10)
    site.listen(task)
    site.run()
    assert not site.value(KEYS.served)


@pytest.mark.parametrize(
    ("change", "is_fault"),
    [
        pytest.param({"ForceUpdate": 1}, True, id="restarted"),
        pytest.param({"Placement": {"Constraints": ["node.role==manager"]}}, True, id="moved"),
        pytest.param({"container": {"Image": "web:2"}}, False, id="another-image"),
        pytest.param({"container": {"Env": ["ROLE=worker"]}}, False, id="another-variable"),
    ],
)
def test_only_the_same_definition_counts_on_any_node(site, change, is_fault):
    site.serve_and_stop(80)
    site.update(**change)
    site.start(node=SERVER)
    site.run()
    assert [each.nodes for each in site.findings()] == [(SERVER,)] * is_fault


def test_a_task_that_listens_late_or_closes_its_port_changes_the_finding(site):
    site.serve_and_stop(80)
    task = site.start()
    site.run(900)
    assert site.findings()
    site.listen(task, 80)
    site.run(50)
    assert not site.findings()
    site.listen(task)
    site.run(50)
    assert not site.findings()
    site.run(400)
    assert site.findings()


def test_a_slow_service_gets_more_time_than_it_has_needed(site):
    task = site.start()
    site.run(150)
    site.listen(task, 80)
    site.run(30)
    site.stop_all()
    site.start()
    site.run(350)
    assert not site.findings()
    site.run(30)
    assert site.findings()


def test_a_task_counts_once_its_health_check_has_passed(site):
    site.serve_and_stop(80)
    task = site.start(state="starting")
    site.run()
    assert not site.findings()
    site.tasks[task]["Status"]["State"] = "running"
    site.run(40)
    assert site.findings()


@pytest.mark.parametrize(("second", "expected"), [([80], ["warn"]), ([], [])])
def test_one_silent_replica_is_a_warning_unless_it_is_a_standby(site, second, expected):
    site.start(*second, node=SERVER)
    site.serve_and_stop(80)
    site.start(80, node=SERVER)
    site.start()
    site.run()
    assert [each.severity for each in site.findings()] == expected


@pytest.mark.parametrize(
    ("changes", "constraints", "flags"),
    [
        pytest.param({}, ["node.role==worker"], "--force", id="pinned"),
        pytest.param({}, [], "--force --constraint-add node.hostname==worker21", id="free"),
        pytest.param({"Mode": {"Replicated": {"Replicas": 2}}}, [], "", id="free-replicas"),
        pytest.param(
            {"UpdateConfig": {"Order": "start-first"}},
            ["node.role==worker"],
            "--update-order stop-first --force",
            id="start-first",
        ),
    ],
)
def test_the_restart_keeps_a_service_with_its_data(site, changes, constraints, flags):
    site.spec |= changes
    site.update(VOLUME, Placement={"Constraints": constraints})
    site.serve_and_stop(80)
    site.start()
    site.run()
    [finding] = site.findings()
    commands = [f"docker service update --detach {flags} web"] if flags else []
    assert [each.command for each in finding.fix] == commands


def test_nothing_is_written_and_no_task_is_listed_while_nothing_changes(site):
    site.start(80)
    site.run()
    before = site.host.consul.get(KEYS.prefix)
    site.query.reset_mock()
    site.run(1200)
    assert [call.args[0] for call in site.query.call_args_list] == ["/services?status=true"] * 2
    site.start_agents()
    site.run()
    assert site.host.consul.get(KEYS.prefix) == before


def test_the_history_outlasts_the_tasks_but_not_the_service(site):
    site.serve_and_stop(80)
    site.run()
    assert "s1" in site.value(KEYS.served)
    assert not site.value(KEYS.listeners(WORKER))
    site.exists = False
    site.run(int(history.IDLE_INTERVAL_S))
    assert site.value(KEYS.served) == '{"by_service": {}}'


def test_a_worker_cannot_read_the_digest_of_a_definition(site):
    site.serve_and_stop(80)
    site.start()
    site.run()
    digest = json.loads(site.value(KEYS.served))["by_service"]["s1"]["definition"]
    readable = keys_and_values(site.machines[WORKER].host.consul.get(""))
    assert KEYS.silent_services in readable
    assert digest not in readable


def keys_and_values(entries):
    return json.dumps({key: entry.value for key, entry in entries.items()})


@pytest.mark.parametrize(
    ("node", "entry", "is_believed"),
    [
        pytest.param(WORKER, {}, True, id="its-own-task"),
        pytest.param(SERVER, {}, False, id="another-nodes-task"),
        pytest.param(WORKER, {"since": 10**30}, False, id="absurd-time"),
        pytest.param(WORKER, {"ports": "80"}, False, id="wrong-type"),
    ],
)
def test_a_report_counts_only_if_it_is_valid_and_about_the_nodes_own_task(
    site, node, entry, is_believed
):
    site.serve_and_stop(80)
    task = site.start(node=node, network="host")  # so that no agent reports it
    del site.threads[0]
    claim = json.dumps({"by_task": {task: {"service_id": "s1", **entry}}})
    site.machines[WORKER].host.consul.transact(Op("set", KEYS.listeners(WORKER), claim))
    site.threads[0].on_consul_event()
    site.run()
    assert bool(site.findings()) == is_believed


def test_a_stopped_engine_is_not_started_by_a_request(site):
    site.start(80)
    site.host.systemd.stop(paths.ENGINE_UNIT)
    site.run()
    site.query.assert_not_called()


@pytest.mark.parametrize(
    ("ports", "network", "expected"),
    [
        ([-5432], "shop", "worker21 reports that web listens on 127.0.0.1:5432"),
        ([], "shop", "worker21 reports that web listens on no port"),
        ([80], "host", "worker21 has not said what listens in web"),
    ],
)
def test_a_finding_about_a_peer_gets_its_sockets_from_the_report(
    site, monkeypatch, ports, network, expected
):
    site.start(*ports, network=network)
    site.run(60)
    service = SwarmService({"ID": "s1", "Spec": site.spec})
    monkeypatch.setattr(site.machines[SERVER].engine, "swarm_services", lambda: (service,))
    refused = Result(connections.CHECKS[0], "fail", Finding(cause="refused", peer="web"))
    own = ServiceVerdict(Verdict((refused,)), frozenset({"app"}), "", is_from_manager=True)
    [result] = with_peers_listeners(own, site.host, KEYS).verdict.results
    assert result.finding.evidence == (expected,)
