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
    "proxy_edge": ["/var/run/docker.sock"],
    "copy_rows": ["/var/lib/docker/volumes/rows/_data"],
}
WITH_PATHS = "blog_web copy_rows logs_ship"  # each may be any volume's directory on some node
TASK_ID = "k3" * 12 + "x"


def service(name, sources=()):
    mounts = [{"Type": "bind" if "/" in each else "volume", "Source": each} for each in sources]
    container = {"Mounts": mounts, "Env": [f"OF={name}"]}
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
    return json_records.dump(on_node.swarm_listing(names))


def test_a_template_is_not_sent_with_each_task(monkeypatch):
    text = listed(monkeypatch)
    assert text.count("OF=shop_web") == 2, "with its service, and for all of its tasks"
    tasks = json_records.load(SwarmReport, text).listing.tasks
    assert len(tasks) == 452
    assert all(each.template.environment == [f"OF={each.service_id}"] for each in tasks)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("shop", f"{WITH_PATHS} shop_db shop_web tools_dump tools_upload"),
        ("shop_web", "shop_web"),
        ("shop_web.3", "shop_web"),
        ("web", f"blog_db {WITH_PATHS} shop_db shop_web tools_dump tools_upload"),
        ("proxy", "proxy_edge"),
        (TASK_ID[:12], f"blog_db {WITH_PATHS}"),
        ("gone", "gone_web"),
        ("new", ""),
    ],
)
def test_only_the_tasks_that_a_name_concerns_are_sent(monkeypatch, name, expected):
    listing = json_records.load(SwarmReport, listed(monkeypatch, name)).listing
    assert " ".join(sorted({each.service_id for each in listing.tasks})) == expected
    assert len(listing.services) == len(SOURCES)
