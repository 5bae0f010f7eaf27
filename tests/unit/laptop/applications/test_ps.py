"""What `ps` lists, and the names that `ps` and `logs` take."""

from __future__ import annotations

import json

import pytest

from nodeagent.cli import main
from nodeagent.core import json_records
from nodeagent.core.errors import Exit, HostError
from nodeagent.laptop.ssh.consul import RemoteConsul
from nodeagent.machine.model import Entry
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.records.volume_records import (
    LocalVolumes,
    RepositoryRecord,
    VolumeState,
    location_label,
)
from tests.unit.agent.status.test_status import assert_fits
from tests.unit.expect import assert_golden
from tests.unit.laptop.applications.swarm import CANARY
from tests.unit.shared.test_service_state import NOW

JOB = {"ReplicatedJob": {"TotalCompletions": 1}}
DIGEST = "@sha256:" + "9f86d081884c7d65" * 4


def volume(name, **options):
    return {"Type": "volume", "Source": name, "Target": f"/{len(name)}", "VolumeOptions": options}


@pytest.fixture
def shop(swarm, monkeypatch):
    """A stack with a service in each state, beside another stack."""
    swarm.service("blog_db", "server2", image="mariadb:11")
    mounts = [
        volume("shop_data"),
        volume("shop_cache", Labels={"nodeagent.disposable": "true"}),
        volume("shop_media", DriverConfig={"Name": "rclone"}),
    ]
    swarm.service("shop_db", "worker1", image=f"postgres:17{DIGEST}", mounts=mounts)
    web = swarm.service("shop_web", "server1", "server2", image=f"example.com/a/shop:1.0{DIGEST}")
    web["Endpoint"] = {"Ports": [{"PublishedPort": 80, "TargetPort": 8080}]}
    swarm.task(web, "server1", "shutdown", age_s=900)
    swarm.task(web, "server1", "failed", age_s=800, error="task: non-zero exit (1)")
    swarm.task(web, "server1", "failed", age_s=90_000, error="yesterday's")
    swarm.service("shop_agent", "server1", "server2", "worker1", mode={"Global": {}})
    swarm.service("shop_cron")
    swarm.service("shop_queue", "server3", mounts=[volume("shop_queue{{.Task.Slot}}")])
    swarm.task(swarm.service("shop_migrate", mode=JOB), "server1", "complete")
    error = f'expanding env "GREETING={CANARY}" \x1b[2Jfailed'
    swarm.task(swarm.service("shop_import", mode=JOB), "server1", "rejected", error=error)
    swarm.nodes["server3"]["Status"]["State"] = "down"
    swarm.nodes["worker1"]["Spec"]["Labels"][location_label("shop_data")] = "true"

    keys = keys_of("demo")
    records = {
        keys.repository(node): RepositoryRecord(
            node,
            node,
            (VolumeState("shop_data", (), 1, True, NOW - age_s, age_s << 20, is_stray=is_stray),),
        )
        for node, age_s, is_stray in (("server1", 3 * 3600, False), ("server2", 60, True))
    }
    entries = {key: Entry(json_records.dump(record), 1) for key, record in records.items()}
    report = json_records.dump(LocalVolumes(("shop_data", "shop_queue1")))
    entries[keys.local_volumes("worker1")] = Entry(report, 1)
    monkeypatch.setattr(RemoteConsul, "get", lambda *_: entries)
    return swarm


@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize(
    ("words", "golden"), [("ps demo", "ps.txt"), ("ps demo shop", "ps.stack.txt")]
)
def test_the_tables_and_the_json_without_the_first_server(machines, capfd, words, golden):
    machines.off.add("server1")
    assert main(words.split()) == Exit.OK
    text = capfd.readouterr().out
    assert_golden(golden, text)
    assert main([*words.split(), "--json"]) == Exit.OK
    printed = capfd.readouterr().out
    assert_fits(json.loads(printed), "ps.schema.json")
    assert CANARY not in text + printed


@pytest.mark.usefixtures("shop")
def test_without_a_name_it_makes_one_request(machines, monkeypatch):
    logins, call = [], machines.log_in

    def count(login, *arguments, **options):
        logins.append(login)
        return call(login, *arguments, **options)

    monkeypatch.setattr(machines, "log_in", count)
    monkeypatch.delattr(RemoteConsul, "get")
    assert main(["ps", "demo"]) == Exit.OK
    assert logins == ["192.0.2.11"] * 2, "the machine's identity, and the listing"


def test_long_cells_are_not_cut_and_fit_80_columns(swarm, capfd):
    swarm.service("shop_db", "worker1", image="postgres:17")
    swarm.service("shop_" + "x" * 58, "worker1", image=f"example.com/shop{DIGEST}")
    swarm.service("shop_report-generator", "server1", "server2", image="reports:" + "0a" * 20)
    proxy = swarm.service("shop_proxy", "server1", "server2", "server3", image="a" * 90 + ":1")
    ports = [{"PublishedPort": n, "TargetPort": n, "Protocol": "udp"} for n in range(5000, 5009)]
    proxy["Endpoint"] = {"Ports": ports}
    assert main(["ps", "demo", "shop"]) == Exit.OK
    text = capfd.readouterr().out
    assert_golden("ps.long.txt", text)
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.usefixtures("shop")
def test_unreadable_records_are_not_shown_as_a_missing_backup(monkeypatch, capfd):
    def fail(*_):
        raise HostError("read", "Consul", "it has no leader")

    monkeypatch.setattr(RemoteConsul, "get", fail)
    assert main(["ps", "demo", "shop_db"]) == Exit.WAITING
    out, err = capfd.readouterr()
    assert "shop_data worker1 unknown" in " ".join(out.split())
    assert "it has no leader" in err


@pytest.mark.parametrize(
    ("word", "tasks"),
    [
        ("blog", ["blog_db.1"]),
        ("web", ["shop_web.1", "shop_web.1", "shop_web.2"]),
        ("shop_web.2", ["shop_web.2"]),
        ("ID", ["shop_db.1"]),
    ],
)
def test_a_name_selects(shop, capfd, word, tasks):
    assert main(["ps", "demo", word.replace("ID", shop.tasks[1]["ID"][:12]), "--json"]) == Exit.OK
    assert [task["name"] for task in json.loads(capfd.readouterr().out)["tasks"]] == tasks


@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize("command", ["ps", "logs"])
@pytest.mark.parametrize(
    ("word", "message"),
    [
        ("db", "write one of blog_db, shop_db"),
        ("shpo", "no stack, service or task 'shpo'; the cluster has blog, shop"),
        ("", "no stack, service or task ''"),
        ("web.7", "shop_web has no task 'web.7'"),
    ],
)
def test_an_unclear_name_is_refused(capfd, command, word, message):
    assert main([command, "demo", word]) == Exit.USAGE
    assert message in capfd.readouterr().err


@pytest.mark.usefixtures("swarm")
def test_an_empty_cluster_points_to_deploy(capfd):
    assert main(["ps", "demo"]) == Exit.OK
    assert capfd.readouterr().out.endswith("run: nodeagent deploy demo FILE\n")


@pytest.mark.parametrize("words", ["ps demo", "logs demo db", "tunnel demo db 1 --local 0"])
def test_classic_swarm_is_refused(machines, capfd, words):
    machines.swarm = {"is_classic": True}
    assert main(words.split()) == Exit.BLOCKED
    [line] = capfd.readouterr().err.splitlines()
    assert "classic Swarm" in line
