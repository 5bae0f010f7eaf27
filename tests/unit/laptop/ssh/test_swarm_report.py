"""The listing of the Swarm, from a stand-in for the Engine that applies its filters."""

import json
import urllib.parse

import pytest

from nodeagent.core import json_records
from nodeagent.laptop.ssh import on_node
from nodeagent.laptop.ssh.swarm_report import SwarmReport

STACK = "com.docker.stack.namespace"
SOURCES = {
    "shop_web": [],
    "shop_db": ["rows"],
    "tools_dump": ["rows", "dumps"],
    "tools_upload": ["dumps"],
    "blog_web": ["/srv/blog"],
    "blog_db": ["posts"],
    "logs_ship": ["/srv"],
}
TASK_ID = "k3" * 12 + "x"


def service(name, sources=()):
    container = {"Mounts": [{"Source": each} for each in sources], "Env": [f"OF={name}"]}
    labels = {STACK: name.partition("_")[0]}
    spec = {"Name": name, "Labels": labels, "TaskTemplate": {"ContainerSpec": container}}
    return {"ID": name, "Version": {"Index": 1}, "Spec": spec}


def task(of, task_id):
    ids = {"ID": task_id, "ServiceID": of["ID"], "DesiredState": "running"}
    return {**ids, "Status": {"State": "running"}, "Spec": of["Spec"]["TaskTemplate"]}


def listed(monkeypatch, *names):
    services = [service(name, sources) for name, sources in SOURCES.items()]
    tasks = [task(each, f"{each['ID']}.{n}") for each in services for n in range(50)]
    tasks += [task(services[5], TASK_ID), task(service("gone_web"), "gone.1")]

    def ask_engine(path):
        path, _, query = path.partition("?filters=")
        if path != "/tasks":
            return services if path == "/services" else []
        found = json.loads(json.dumps(tasks))
        for kind, values in json.loads(urllib.parse.unquote(query) or "{}").items():
            matches = {
                "label": lambda it: f"{STACK}={it['ServiceID'].partition('_')[0]}",
                "service": lambda it: it["ServiceID"],
                "id": lambda it: it["ID"][:12],
            }[kind]
            found = [each for each in found if matches(each) in values]
        return found

    monkeypatch.setattr(on_node, "ask_engine", ask_engine)
    monkeypatch.setattr(on_node, "ask_running_engine", ask_engine)
    monkeypatch.setattr("sys.argv", ["-", *names])
    return json.dumps(on_node.swarm_listing())


def test_a_template_is_not_sent_with_each_task(monkeypatch):
    text = listed(monkeypatch)
    assert text.count("OF=shop_web") == 2, "with its service, and for all of its tasks"
    tasks = json_records.load(SwarmReport, text).listing.tasks
    assert len(tasks) == 352
    assert all(each.template.environment == [f"OF={each.service_id}"] for each in tasks)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("shop", "shop_db shop_web tools_dump tools_upload"),
        ("shop_web", "shop_web"),
        ("shop_web.3", "shop_web"),
        ("web", "blog_web logs_ship shop_web"),
        (TASK_ID[:12], "blog_db"),
        ("gone", "gone_web"),
        ("new", ""),
    ],
)
def test_only_the_tasks_that_a_name_concerns_are_sent(monkeypatch, name, expected):
    listing = json_records.load(SwarmReport, listed(monkeypatch, name)).listing
    assert " ".join(sorted({each.service_id for each in listing.tasks})) == expected
    assert len(listing.services) == len(SOURCES)
