"""What the specs and the task history show of a running task of `web`, which logs nothing."""

from __future__ import annotations

import json

import pytest

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.services.connections import TROUBLE
from nodeagent.diagnose.services.tasks import SERVICES
from nodeagent.machine.model import JsonObject
from nodeagent.machine.probes.protocol import Stat
from tests.unit.diagnose.services.test_connections import Node, timestamp

GATEWAY = "10.0.1.254"
ENV_FILE = ["A=1", "B=2", "C=3", "D=4", "CACHE_HOST=cache"]


@pytest.fixture(autouse=True)
def _engine_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Context, "is_active", lambda *_: True)


def shop(container_spec: JsonObject, log: str = "") -> Node:
    """Return a Swarm in which `web` shares a network with `shop_db`, and none with `cache`."""
    node = Node(answer="unreachable")
    node.api["/networks"][0]["IPAM"] = {"Config": [{"Subnet": "10.0.1.0/24", "Gateway": GATEWAY}]}
    node.add_service("web", container_spec=container_spec, log=log)
    node.add_service("shop_db")
    node.let_db_listen(5432)
    node.api["/services"][1]["Endpoint"] = {"Ports": [{"PublishedPort": 5433, "TargetPort": 5432}]}
    node.add_service("cache", "back", container_spec={"Env": ENV_FILE})
    return node


@pytest.mark.parametrize(
    ("settings", "kind"),
    [
        ({"Env": ["CACHE_URL=redis://:sesame@cache/0"]}, "no-shared-network"),
        ({"Args": ["--store", "cache:6379"]}, "no-shared-network"),
        ({"Env": ["DB_HOST=my-db"]}, "similar-name"),
        ({"Env": ["DB_HOST=db", "DB_PORT=5433"]}, "other-port"),
        ({"Env": ["DB_HOST=localhost", "DB_PORT=5432"]}, "localhost"),
        ({"Env": ["DB_HOST=10.0.1.99"]}, "fixed-address"),
        ({"Env": ["DB_URL=postgres://app:sesame${SUFFIX}@db"]}, "variable"),
        ({"Env": ["PASSWORD_FILE=/run/secrets/sesame"]}, "variable"),
        ({"Env": ["DB_HOST=db", "DB_PORT=5432", "SMTP_HOST=", "MAIL_HOST=mail"]}, ""),
        ({"Env": ["DRIVER=cache", "IMAGE=cache:16", "APP_URL=http://localhost:5433"]}, ""),
        ({"Env": ["JOB=dump -U ${USER}", "DB_HOST=10.0.1.2", "NAS_HOST=10.9.0.1"]}, ""),
        ({"Env": ENV_FILE}, ""),
        ({"Args": ["server", "http://cache{1...4}/export"]}, ""),
        ({"Env": ["CACHE_URL=redis://:sesame@cache{{.Task.Slot}}:6379"]}, ""),
        ({"Env": ["CACHE_HOST=cache"], "Hosts": ["10.9.0.1 cache"]}, ""),
        (
            {
                "Env": ["PASSWORD_FILE=/run/secrets/key", "ROOT_PASSWORD=/run/secrets/key"],
                "Secrets": [{"SecretName": "key_v2", "File": {"Name": "key"}}],
            },
            "",
        ),
    ],
)
def test_a_setting_that_cannot_work_is_named_without_its_value(
    settings: JsonObject, kind: str
) -> None:
    trouble = shop(settings).trouble()
    assert trouble["kind"] == kind
    assert "sesame" not in json.dumps(trouble)


@pytest.mark.parametrize(
    ("server", "answer", "kind"),
    [
        pytest.param("10.0.1.53", "unreachable", "dns-hidden", id="nothing-has-it"),
        pytest.param(GATEWAY, "refused", "dns-hidden", id="the-gateway-has-it"),
        pytest.param("10.0.1.53", "refused", "", id="a-plain-container-has-it"),
        pytest.param("10.0.1.2", "unreachable", "", id="a-task-has-it"),
        pytest.param("10.9.0.53", "unreachable", "", id="outside-the-subnet"),
    ],
)
def test_a_dns_server_in_the_subnet_of_an_overlay_network_has_to_be_a_container(
    server: str, answer: str, kind: str
) -> None:
    node = shop({"DNSConfig": {"Nameservers": [server]}})
    node.answer = answer
    assert node.trouble()["kind"] == kind


@pytest.mark.parametrize(("network", "kinds"), [("inner", ["internal"]), ("front", [])])
def test_internal_networks_get_a_note_only_if_a_service_is_asked_about(
    network: str, kinds: list[str]
) -> None:
    node = Node()
    node.add_service("web", network)
    assert [each["kind"] for each in TROUBLE.read(Context(node, is_about_service=True))] == kinds
    assert TROUBLE.read(Context(node)) == []


@pytest.mark.parametrize(
    ("network", "before", "after", "kind"),
    [
        pytest.param("inner", 500, 501, "no-route-out", id="keeps-trying"),
        pytest.param("inner", 500, 500, "", id="has-waited-for-a-peer"),
        pytest.param("inner", 20, 21, "", id="now-and-then"),
        pytest.param("front", 500, 501, "", id="has-a-route"),
    ],
)
def test_internal_networks_are_blamed_only_while_a_task_keeps_trying_to_leave_them(
    network: str, before: int, after: int, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node()
    node.add_service("web", network)

    def count(attempts: int) -> None:
        node.files["/proc/1/net/snmp"] = f"Ip: OutDiscards OutNoRoutes\nIp: 0 {attempts}\n"

    count(before)
    monkeypatch.setattr(node, "wait", lambda _: count(after))
    assert node.trouble()["kind"] == kind


@pytest.mark.parametrize(
    ("secret", "log", "kind"),
    [
        pytest.param("sesame\n", "look at TOKEN_FILE", "variable", id="mentioned"),
        pytest.param("sesame\n", "NOAUTH", "repeated", id="login-refused"),
        pytest.param("sesame", "look at TOKEN_FILE", "", id="no-newline"),
        pytest.param("sesame\n" * 50, "look at TOKEN_FILE", "", id="a-long-file"),
        pytest.param("sesame\n", "ready", "", id="not-mentioned"),
        pytest.param("sesame\n", "TOKEN_FILE=/run/secrets/key", "", id="only-listed"),
    ],
)
def test_a_newline_in_a_secret_is_named_only_if_the_log_points_to_it(
    secret: str, log: str, kind: str
) -> None:
    reference = {"SecretID": "id", "SecretName": "key", "File": {"Name": "key"}}
    node = shop({"Env": ["TOKEN_FILE=/run/secrets/key"], "Secrets": [reference]}, log)
    path = "/var/lib/docker/containers/web/mounts/secrets/id"
    node.files[path], node.stats[path] = secret, Stat(0o444, 0, len(secret), 0)
    trouble = node.trouble()
    assert (trouble["kind"], "ends in a newline" in trouble.get("detail", "")) == (kind, bool(kind))
    assert "sesame" not in json.dumps(trouble)


@pytest.mark.parametrize(("port", "is_old"), [(8000, True), (51234, False)])
def test_a_logged_address_that_no_task_has_is_old_unless_it_is_a_clients(
    port: int, is_old: bool
) -> None:
    trouble = shop({}, log=f"10.0.1.99:{port}: no route to host").trouble()
    assert (trouble["kind"] == "old-address") == is_old


@pytest.mark.parametrize(
    ("constraints", "availability", "moved_s_ago", "kind", "fix"),
    [
        ([], "active", 60, "data-left", ["node.hostname==worker1"]),
        ([], "drain", 60, "data-left", None),
        ([], "active", 99_999, "data-left", None),
        (["node.hostname==server1"], "active", 60, "", None),
    ],
    ids=["just-moved", "its-node-is-drained", "has-new-data", "moved-on-purpose"],
)
def test_a_task_that_has_left_its_bind_mount_is_brought_back_only_if_that_is_safe(
    constraints: list[str], availability: str, moved_s_ago: int, kind: str, fix: list[str] | None
) -> None:
    node = Node()
    mount = {"Type": "bind", "Source": "/srv/notes", "Target": "/data"}
    node.add_service("web", container_spec={"Mounts": [mount]})
    spec, task = node.api["/services"][0]["Spec"], node.api["/tasks"][0]
    spec["Mode"] = {"Replicated": {"Replicas": 1}}
    spec["TaskTemplate"]["Placement"] = {"Constraints": constraints}
    for each in node.api["/nodes"]:
        each["Status"]["State"] = "ready"
    node.api["/nodes"][1]["Spec"]["Availability"] = availability
    task["CreatedAt"] = timestamp(moved_s_ago)
    times = {"CreatedAt": timestamp(moved_s_ago + 500), "UpdatedAt": timestamp(moved_s_ago)}
    earlier = {"ID": "earlier", "NodeID": "worker1", "DesiredState": "shutdown"}
    node.api["/tasks"].append(task | times | earlier)
    trouble = node.trouble()
    assert (trouble["kind"], trouble.get("constraints")) == (kind, fix)


def test_a_fixed_address_is_found_in_any_overlay_network() -> None:
    node = shop({"Env": ["DB_HOST=172.30.0.99"]})
    node.api["/networks"][0]["IPAM"] = {"Config": [{"Subnet": "172.30.0.0/24"}]}
    assert node.trouble()["kind"] == "fixed-address"


@pytest.mark.parametrize(
    ("ended", "nodes"),
    [
        pytest.param({}, ["worker1"], id="lost-its-node"),
        pytest.param({"UpdatedAt": timestamp(4000)}, [], id="long-ago"),
        pytest.param({"Spec": {"ForceUpdate": 1}}, [], id="updated"),
        pytest.param({"Status": {"State": "failed"}}, [], id="failed"),
    ],
)
def test_tasks_that_were_replaced_with_their_node_are_listed(
    ended: JsonObject, nodes: list[str]
) -> None:
    node = Node()
    node.add_service("web")
    earlier = {"ID": "earlier", "NodeID": "worker1", "DesiredState": "shutdown"}
    node.api["/tasks"].append(
        node.api["/tasks"][0] | earlier | {"UpdatedAt": timestamp(60)} | ended
    )
    assert SERVICES.read(Context(node))["known"][0]["replaced_on"] == nodes


def test_a_logged_address_in_another_network_is_named_with_its_owner_and_not_tried() -> None:
    node = shop({}, log="dial tcp 10.0.2.2:80: i/o timeout")
    node.api["/networks"][1]["IPAM"] = {"Config": [{"Subnet": "10.0.2.0/24"}]}
    node.add_service("api", node="worker1")
    attachment = {"Network": {"Spec": {"Name": "back"}}, "Addresses": ["10.0.2.2/24"]}
    node.api["/tasks"][-1]["NetworksAttachments"].append(attachment)
    trouble = node.trouble()
    assert (trouble["kind"], trouble["peer"], trouble["detail"]) == ("other-network", "api", "back")
    assert not node.tried
