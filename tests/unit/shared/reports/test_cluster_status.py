"""`status --cluster`: every node in one table, by what Consul's catalogue has of it."""

from __future__ import annotations

import base64
import json
import re
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.machine.model import RESERVED_SERVICE_NAMES
from nodeagent.machine.probes.protocol import HttpResponse
from nodeagent.shared.reports import cluster_status, cluster_table
from tests.unit.agent.status.test_status import assert_fits
from tests.unit.clusters.garbling import WORDS
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.expect import assert_golden
from tests.unit.shared.volumes.cluster import service

READY = "ready: manager in Swarm 1x2y3z4a5b6c7d8e9f0g1h2i3; 3 of 3 servers, leader 10.10.0.12"
LAST = "TTL expired (last output before timeout follows): "


def agent(
    name: str, output: str, role: str = "server", version: str = "0.2.0", status: str = "passing"
) -> dict[str, Any]:
    """One entry of /v1/health/service/nodeagent, without what nobody reads."""
    return {
        "Node": {"Node": name, "Address": f"10.10.0.{11 + len(name)}"},
        "Service": {
            "ID": "nodeagent:nodeagent",
            "Tags": [role],
            "Meta": {"version": version, "swarm_node": f"id-{name}"},
        },
        "Checks": [
            {"CheckID": "serfHealth", "Status": "passing", "Output": "Agent alive and reachable"},
            {"CheckID": "service:nodeagent:nodeagent", "Status": status, "Output": output},
        ],
    }


def registered_as(node: dict[str, Any], service: str, **meta: str) -> dict[str, Any]:
    """The entry of another of the cluster's own services, on the node of an `agent`."""
    return node | {"Service": {"ID": f"nodeagent:{service}", "Tags": None, "Meta": meta}}


def probes(
    *agents: dict[str, Any],
    lost: tuple[str, ...] = (),
    bare: tuple[str, ...] = (),
    services: tuple[str, ...] = (),
    critical: tuple[str, ...] = (),
    **headers: str,
) -> FakeProbes:
    """Consul with these agents, and members `bare` of one; gossip has `lost` some of them all."""
    names = [*(registered["Node"]["Node"] for registered in agents), *bare]
    states = {name: "critical" if name in lost else "passing" for name in names}
    members = [{"Node": name, "Status": status} for name, status in states.items()]
    gossip = [
        {"Name": name, "Addr": "10.10.0.1", "Status": 4 if name in lost else 1} for name in names
    ]
    engines = [registered_as(each, "docker-engine", version="26.1.5+dfsg1") for each in agents]
    managers = [
        registered_as(each, "swarm-manager", swarm="1x2y3z4a5b6c7d8e9f0g1h2i3")
        for each in agents
        if each["Service"]["Tags"] == ["server"]
    ]
    return FakeProbes(
        answers={
            cluster_status.MEMBERS_URL: HttpResponse(200, headers, members),
            cluster_status.GOSSIP_URL: HttpResponse(200, {}, gossip),
            cluster_status.LEADER_URL: HttpResponse(200, {}, "10.10.0.18:8300"),
            cluster_status.AGENTS_URL: HttpResponse(200, {}, list(agents)),
            cluster_status.ENGINES_URL: HttpResponse(200, {}, engines),
            cluster_status.MANAGERS_URL: HttpResponse(200, {}, managers),
            cluster_status.SERVICES_URL: HttpResponse(
                200, {}, dict.fromkeys((*RESERVED_SERVICE_NAMES, *services))
            ),
            cluster_status.CRITICAL_CHECKS_URL: HttpResponse(
                200, {}, [{"ServiceName": name} for name in critical]
            ),
        }
    )


def on_a_manager(asked: FakeProbes) -> FakeProbes:
    """Add an Engine that leads the Swarm, with two running tasks; worker1 is drained."""
    leader = {"Description": {"Hostname": "server1"}, "ManagerStatus": {"Leader": True}}
    nodes = [
        {"ID": "id-server1", **leader},
        {"ID": "id-worker1", "Spec": {"Availability": "drain"}},
    ]
    tasks = [
        {"NodeID": "id-server1", "DesiredState": "running", "Status": {"State": state}}
        for state in ("running", "running", "preparing")
    ]
    asked.commands["systemctl", "is-active"] = ""
    asked.answers[cluster_status.NODES_URL] = HttpResponse(200, {}, nodes)
    asked.answers[cluster_status.TASKS_URL] = HttpResponse(200, {}, tasks)
    asked.answers[cluster_status.SWARM_SERVICES_URL] = HttpResponse(200, {}, [])
    return asked


SCENARIOS = {
    "ready": on_a_manager(
        probes(agent("server1", READY), agent("worker1", f"{READY}; it is drained", "worker"))
    ),
    "mixed": probes(
        agent("worker4", "ready: worker in Swarm 1x2y3z4a5b6c7d8e9f0g1h2i3", "worker", "0.1.12"),
        agent("server1", READY),
        agent("server2", f"{LAST}{READY}"),
        agent("server3", "blocked at engine: log-opts max-size is given twice; remove one"),
        agent("worker1", f"{LAST}ready: worker in Swarm", "worker", "0.1.9"),
        agent("worker2", "waiting at swarm for the cluster's join token in Consul", "worker"),
        agent("worker3", "paused since 2023-11-14 by alice (slow disks); nothing is due", "worker"),
        agent("a-worker-whose-name-is-long.example.com", "failing at dns: no such host", "worker"),
        lost=("worker1", "worker7"),
        bare=("worker6", "worker7"),
        services=("web", "shop-db", "api"),
        critical=("web", "nodeagent", ""),
        **{"x-consul-knownleader": "false"},
    ),
}


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_every_node_is_in_the_table(scenario: str) -> None:
    cluster = cluster_status.read(SCENARIOS[scenario])
    assert_golden(f"cluster.{scenario}.txt", cluster_table.format_table(cluster, 80))
    assert_golden(f"cluster.{scenario}.json", json.dumps(cluster, indent=2) + "\n")
    assert_fits(cluster, "cluster.schema.json")


def test_each_fault_of_the_data_is_shown() -> None:
    asked = on_a_manager(probes(agent("server1", READY)))
    asked.files[str(paths.IDENTITY)] = '{"cluster": "demo"}'
    names = ("shop_db", "staging_db")
    writers = [service(f"{n}{v}", on=["id-server1"], Source=v) for v in "12" for n in names]
    leader = {"ID": "id-server1", "Status": {"State": "ready"}, "ManagerStatus": {"Leader": True}}
    lists = {
        cluster_status.NODES_URL: [leader | {"Description": {"Hostname": "server1"}}],
        cluster_status.SWARM_SERVICES_URL: [each.data for each, _ in writers],
        cluster_status.ALL_TASKS_URL: [task.data for _, [task] in writers],
        f"{cluster_status.CONSUL_API}/kv/nodeagent/demo/?recurse&stale": [],
    }
    asked.answers |= {url: HttpResponse(200, {}, body) for url, body in lists.items()}
    cluster = cluster_status.read(asked)
    assert [each["volumes"] for each in cluster["data_faults"]] == [["1"], ["2"]]
    assert cluster_table.format_table(cluster, 80).count("both write to") == 2
    assert_fits(cluster, "cluster.schema.json")


def test_the_holder_of_the_maintenance_lock_is_shown() -> None:
    asked = probes(agent("server1", READY))
    asked.files[str(paths.IDENTITY)] = '{"cluster": "demo"}'
    value = base64.b64encode(b"worker1 reboot ann on laptop").decode()
    held = HttpResponse(200, {}, [{"Value": value, "ModifyIndex": 7, "Session": "1"}])
    url = f"{cluster_status.CONSUL_API}/kv/nodeagent/demo/%s?stale"
    asked.answers[url % "engine-restart"] = held
    asked.answers[url % "worker/updates"] = HttpResponse(404, {}, "")
    cluster = cluster_status.read(asked)
    line = "Maintenance: worker1 is out of service for `reboot` (ann on laptop)"
    lines = cluster_table.format_table(cluster, 80).splitlines()
    assert {line, "  nodeagent reboot demo worker1"} <= set(lines)
    assert_fits(cluster, "cluster.schema.json")


@pytest.mark.parametrize("columns", [60, 80, 132])
def test_the_table_is_no_wider_than_the_terminal(columns: int) -> None:
    lines = cluster_table.format_table(
        cluster_status.read(SCENARIOS["mixed"]), columns
    ).splitlines()
    assert max(map(len, lines)) <= columns


def test_long_names_are_not_cut_and_cost_no_column() -> None:
    names = [f"{site}-{'production-' * 4}{number}" for site in ("ams", "fra") for number in (1, 2)]
    cluster = cluster_status.read(probes(*(agent(name, READY) for name in names)))
    heading, *rows = cluster_table.format_table(cluster, 80).splitlines()[:9]
    assert heading.split() == ["NAME", "ROLE", "STATE", "ADDRESS", "AGENT", "DOCKER"]
    assert rows[::2] == names
    assert max(map(len, (heading, *rows))) <= 80


def test_a_node_that_only_a_restored_catalogue_has_is_missing() -> None:
    asked = probes(agent("server1", READY), agent("worker1", READY, "worker"))
    only_server = probes(agent("server1", READY))
    asked.answers[cluster_status.GOSSIP_URL] = only_server.answers[cluster_status.GOSSIP_URL]
    assert cluster_status.read(asked)["sentence"] == "1 of 2 nodes are ready; missing: worker1"


def test_an_engine_that_is_stopped_is_not_asked_which_would_start_it() -> None:
    asked = on_a_manager(probes(agent("server1", READY)))
    asked.commands.clear()
    assert cluster_status.read(asked)["nodes"][0]["tasks"] is None


def test_no_node_can_send_a_terminal_more_than_plain_text() -> None:
    """Whoever is root on a worker writes what Consul has of it."""
    hostile = agent("a", "ready\x1b[2J", role="wor\x9bker", version="0.1\r.0")
    cluster = cluster_status.read(probes(hostile, agent("b\x1b[1m", READY, version="0.2")))
    assert cluster["nodes"][1]["sentence"] == "ready[2J"
    assert all(
        map(
            str.isprintable,
            [cluster["sentence"], *cluster_table.format_table(cluster, 80).splitlines()],
        )
    )


def test_the_newest_version_is_by_number_and_not_by_letters() -> None:
    cluster = cluster_status.read(
        probes(agent("a", READY, version="0.9.0"), agent("b", READY, version="0.10"))
    )
    assert [node["is_old"] for node in cluster["nodes"]] == [True, False]


@pytest.mark.parametrize(
    "url",
    [
        cluster_status.MEMBERS_URL,
        cluster_status.GOSSIP_URL,
        cluster_status.AGENTS_URL,
        cluster_status.SERVICES_URL,
        cluster_status.CRITICAL_CHECKS_URL,
    ],
)
@pytest.mark.parametrize("answer", ["timeout", HttpResponse(500, {}, "No known Consul servers")])
def test_a_consul_that_does_not_answer_gives_no_nodes_and_says_why(
    url: str, answer: HttpResponse | str
) -> None:
    asked = probes(agent("server1", READY))
    asked.answers[url] = answer
    cluster = cluster_status.read(asked)
    assert cluster["nodes"] == []
    assert re.search(r"timeout|No known Consul servers", cluster["sentence"])
    assert_fits(cluster, "cluster.schema.json")


@pytest.mark.parametrize("word", WORDS.values(), ids=WORDS)
def test_what_a_worker_registers_is_its_own_row(word: str) -> None:
    """Also where it registers a service of that name for another node."""
    before = cluster_status.read(SCENARIOS["ready"])
    server, worker = agent("server1", READY), agent("worker1", word, word, word)
    worker["Service"]["Meta"][word] = word
    stray = agent("server1", word, word, word)
    stray["Service"] |= {"ID": word, "Tags": None}
    cluster = cluster_status.read(on_a_manager(probes(server, stray, worker)))
    [row] = [row for row in cluster["nodes"] if row["name"] == "server1"]
    assert row == before["nodes"][0] | {"is_old": row["is_old"]}
    table = cluster_table.format_table(cluster, 80)
    assert len(table) < 3 * cluster_status.MAX_REPORT_LENGTH, "with the spaces before each line"
    for line in table.splitlines():
        assert line.isprintable()


@pytest.mark.parametrize(
    ("builds", "says"),
    [
        pytest.param(["0.2.0 aa", "0.2.0 aa", "0.2.0 aa"], "", id="one-build"),
        pytest.param(["0.2.0 aa", "0.2.0 aa", "0.2.0 "], "", id="one-by-pip"),
        pytest.param(["0.2.0 aa", "0.2.0 aa", "0.1.9 bb"], "; old: s2 (0.1.9)", id="an-old-one"),
        pytest.param(
            ["0.2.0 bb", "0.2.0 aa", "0.2.0 aa"],
            "; builds differ from aa: s0 (bb)",
            id="two-builds",
        ),
    ],
)
def test_builds_of_one_version_are_distinguished(builds: list[str], says: str) -> None:
    agents = []
    for number, text in enumerate(builds):
        version, _, build = text.partition(" ")
        agents.append(agent(f"s{number}", READY, version=version))
        agents[-1]["Service"]["Meta"]["build"] = build
    found = cluster_status.read(probes(*agents))
    assert_fits(found, "cluster.schema.json")
    assert found["sentence"] == f"3 of 3 nodes are ready{says}"
    assert [f"{node['version']} {node['build']}" for node in found["nodes"]] == builds
