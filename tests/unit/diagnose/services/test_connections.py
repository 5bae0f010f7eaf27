"""What is found out about a running task of `web`, from its log, the Engine's answers and tries."""

from __future__ import annotations

import json
import time
from typing import Any

import pytest

from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine import facts
from nodeagent.diagnose.services.connections import TROUBLE
from nodeagent.diagnose.services.trouble import Trouble
from nodeagent.machine.model import JsonObject
from nodeagent.machine.probes.protocol import HttpResponse, Stat
from tests.unit.diagnose.probes import FakeProbes

NOW = FakeProbes().clock()["now"]
DB_ADDRESS = "10.0.1.2"
DB_PID = 2
SOCKET = "/var/run/docker.sock"
BAD_ADDRESS = "wget: bad address 'db:80'"
REFUSED = "connect to db:80: connection refused"


def timestamp(seconds_ago: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(NOW - seconds_ago))


class Node(FakeProbes):
    """The manager `server1`, or a worker of that name; the Swarm's other node is `worker1`."""

    def __init__(
        self, *, is_manager: bool = True, resolves: bool = False, answer: str = ""
    ) -> None:
        """`resolves`: every name leads to DB_ADDRESS. `answer` is that to every connection."""
        super().__init__()
        self.is_manager, self.resolves, self.answer = is_manager, resolves, answer
        self.tried: list[tuple[str, ...]] = []
        networks: list[JsonObject] = [
            {"Id": name, "Name": name, "Driver": "overlay"} for name in ("front", "back")
        ]
        networks.append({"Id": "inner", "Name": "inner", "Driver": "overlay", "Internal": True})
        nodes = [
            {
                "ID": name,
                "Description": {"Hostname": name},
                "Spec": {"Role": role},
                "Status": {"Addr": address},
            }
            for name, role, address in (
                ("server1", "manager", "10.10.0.1"),
                ("worker1", "worker", "10.10.0.2"),
            )
        ]
        self.api: dict[str, Any] = {"/networks": networks, "/nodes": nodes, "/info": {}}
        self.api |= {"/services": [], "/tasks": []}

    def get(self, url: str, *_: Any, **__: Any) -> HttpResponse:
        path = url.removeprefix(facts.SOCKET).partition("?")[0]
        if path not in self.api or (path == "/services" and not self.is_manager):
            return HttpResponse(503, {}, "")
        return HttpResponse(200, {}, self.api[path])

    def run(self, *command: str, **_: Any) -> str:
        if command[0] not in ("unshare", "nsenter"):
            raise HostError("run", command[0], "No such file or directory")
        self.tried.append(command)
        if command[0] == "nsenter":
            return self.answer
        if not self.resolves:
            raise CommandFailed("getent", 2, "")
        return f"{DB_ADDRESS} STREAM db"

    def add_service(
        self,
        name: str,
        network: str = "front",
        *,
        node: str = "server1",
        replicas: int = 1,
        is_running: bool = True,
        log: str = "",
        container_spec: JsonObject | None = None,
    ) -> None:
        """Add a service with one task, which has logged the line three times."""
        number = len(self.api["/services"]) + 1
        networks = [{"Target": network, "Aliases": [name.removeprefix("shop_")]}] if network else []
        template = {"Networks": networks, "ContainerSpec": container_spec or {}}
        spec = {"Name": name, "TaskTemplate": template}
        counts = {"DesiredTasks": replicas, "RunningTasks": int(is_running)}
        self.api["/services"].append({"ID": name, "Spec": spec, "ServiceStatus": counts})
        if not is_running:
            return
        address = f"10.0.1.{number}"
        attachment = {"Network": {"Spec": {"Name": network}}, "Addresses": [f"{address}/24"]}
        status = {"State": "running", "Timestamp": timestamp(999)}
        self.api["/tasks"].append(
            {
                "ID": name,
                "ServiceID": name,
                "NodeID": node,
                "Spec": template,
                "DesiredState": "running",
                "Status": {**status, "ContainerStatus": {"ContainerID": name}},
                "NetworksAttachments": [attachment] if network else [],
            }
        )
        times = [timestamp(age) for age in (20, 10, 1)] if log else []
        if node == "server1":
            self._add_container(name, number, {network or "bridge": address}, container_spec or {})
            path = f"/var/lib/docker/containers/{name}/{name}-json.log"
            self.files[path] = "\n".join(json.dumps({"log": log, "time": at}) for at in times)
            self.stats[path] = Stat(0o640, 0, 1, NOW)
        else:
            lines = [f"{at} com.docker.swarm.task.id={name} {log}" for at in times]
            self.api[f"/services/{name}/logs"] = "\n".join(lines)
            gossip = {"Tasks": [{"EndpointIP": address, "Info": {"Host IP": "10.10.0.2"}}]}
            self.api[f"/networks/{network}"] = {"Services": {name: gossip}}

    def _add_container(
        self, name: str, pid: int, addresses: dict[str, str], container_spec: JsonObject
    ) -> None:
        labels = {"com.docker.swarm.service.name": name, "com.docker.swarm.service.id": name}
        state = {"Running": True, "Pid": pid, "ExitCode": 0, "Error": "", "OOMKilled": False}
        networks = {network: {"IPAddress": address} for network, address in addresses.items()}
        mounts = container_spec.get("Mounts", ())
        config = {
            "ID": name,
            "Name": f"/{name}.1.x",
            "RestartCount": 0,
            "State": {**state, "StartedAt": timestamp(999), "FinishedAt": timestamp(999)},
            "Config": {"Image": "box", "Labels": labels, "Env": container_spec.get("Env")},
            "NetworkSettings": {"Networks": networks},
            "MountPoints": {each["Target"]: {**each, "RW": True} for each in mounts},
        }
        config["SecretReferences"] = container_spec.get("Secrets")
        host_config = {"AutoRemove": False, "RestartPolicy": {"Name": ""}}
        host_config["Dns"] = container_spec.get("DNSConfig", {}).get("Nameservers")
        host_config["LogConfig"] = {"Type": "json-file"}
        directory = f"/var/lib/docker/containers/{name}"
        self.files[f"{directory}/config.v2.json"] = json.dumps(config)
        self.files[f"{directory}/hostconfig.json"] = json.dumps(host_config)

    def let_db_listen(self, port: int, *, on_loopback: bool = False) -> None:
        address = "0100007F" if on_loopback else "00000000"
        row = f"0: {address}:{port:04X} 00000000:0000 0A 0:0 0:0 0 0 0 4711 1"
        self.files[f"/proc/{DB_PID}/net/tcp"] = f"sl local_address rem_address st\n   {row}\n"

    def trouble(self) -> Trouble:
        found = TROUBLE.read(Context(self))
        return found[0] if found else {"kind": ""}


@pytest.fixture(autouse=True)
def _engine_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Context, "is_active", lambda *_: True)


@pytest.mark.parametrize("client_node", ["server1", "worker1"])
@pytest.mark.parametrize(
    ("peer", "settings", "kind"),
    [
        ("shop_db", {"network": "back"}, "no-shared-network"),
        ("db1", {}, "similar-name"),
        ("mail", {}, "unknown-name"),
        ("shop_db", {"is_running": False, "replicas": 0}, "scaled-to-zero"),
        ("shop_db", {"is_running": False}, "no-task"),
    ],
)
def test_the_specs_say_why_a_name_does_not_resolve(
    client_node: str, peer: str, settings: JsonObject, kind: str
) -> None:
    node = Node()
    node.add_service("web", node=client_node, log=BAD_ADDRESS)
    node.add_service(peer, **settings)
    trouble = node.trouble()
    assert (trouble["kind"], trouble["node"]) == (kind, client_node)


@pytest.mark.parametrize("network", ["", "back"])
def test_a_peer_is_taken_from_the_environment_if_the_log_names_none(network: str) -> None:
    node = Node()
    node.add_service("web", "", log="request failed", container_spec={"Env": ["URL=http://db/"]})
    node.add_service("db", network)
    trouble = node.trouble()
    assert (trouble["kind"], trouble["peer"]) == ("no-shared-network", "db")
    assert trouble["detail"] == network  # which the fix adds to the client


@pytest.mark.parametrize(
    ("is_manager", "resolves", "answer", "kind"),
    [
        (True, False, "", "name-not-spread"),
        (True, True, "unreachable", "overlay"),
        (True, True, "refused", "refused"),
        (True, True, "connected", ""),
        (False, False, "", "unresolved"),
        (False, True, "unreachable", "overlay"),
    ],
)
def test_a_peer_on_another_node_is_tried_from_the_clients_network(
    is_manager: bool, resolves: bool, answer: str, kind: str
) -> None:
    node = Node(is_manager=is_manager, resolves=resolves, answer=answer)
    node.add_service("web", log="request to http://db:80/ failed with 143")
    node.add_service("db", node="worker1")
    assert node.trouble()["kind"] == kind


@pytest.mark.parametrize("client_node", ["server1", "worker1"])
@pytest.mark.parametrize(
    ("line", "port", "on_loopback", "kind", "ports"),
    [
        ("502 for upstream http://db:80/", 8080, False, "other-port", [8080]),
        (REFUSED, 80, True, "loopback", []),
        ("connect ECONNREFUSED 127.0.0.1:80", 80, False, "localhost", [80]),
    ],
)
def test_the_listeners_of_a_peer_on_this_node_explain_a_refusal(
    client_node: str, line: str, port: int, on_loopback: bool, kind: str, ports: list[int]
) -> None:
    node = Node(resolves=True, answer="refused")
    node.add_service("web", node=client_node, log=line)
    node.add_service("shop_db")
    node.let_db_listen(port, on_loopback=on_loopback)
    trouble = node.trouble()
    assert (trouble["kind"], trouble["peer"], trouble["ports"]) == (kind, "shop_db", ports)


@pytest.mark.parametrize(("network", "is_named"), [("inner", True), ("front", False)])
@pytest.mark.parametrize(
    "line", ["dial 10.10.0.2:80: network is unreachable", "lookup example.org: server misbehaving"]
)
def test_an_internal_network_explains_why_the_outside_is_not_reached(
    line: str, network: str, is_named: bool
) -> None:
    node = Node()
    node.add_service("web", network, log=line)
    assert ("internal (inner)" in node.trouble()["detail"]) == is_named


@pytest.mark.parametrize("is_manager", [True, False])
@pytest.mark.parametrize(("name", "is_named"), [("SMTP_HOST", True), ("FILE__SMTP_HOST", False)])
def test_a_secrets_path_in_place_of_a_host_explains_why_a_name_does_not_resolve(
    is_manager: bool, name: str, is_named: bool
) -> None:
    node = Node(is_manager=is_manager)
    secret = {"SecretName": "relay", "File": {"Name": "relay"}}
    spec = {"Env": [f"{name}=/run/secrets/relay"], "Secrets": [secret]}
    node.add_service("web", log="gaierror: Name or service not known", container_spec=spec)
    detail = node.trouble()["detail"]
    assert detail.endswith("SMTP_HOST has the path of a secret, not its value") == is_named
    assert ("variable" in detail) == is_named


@pytest.mark.parametrize("host", ["example.org", "192.0.2.1"])
def test_a_host_outside_the_cluster_is_not_tried(host: str) -> None:
    node = Node()
    node.add_service("web", log=f"GET http://{host}:80/: connection refused")
    node.trouble()
    assert node.tried == []


@pytest.mark.parametrize(
    ("client_node", "kind"), [("worker1", "not-a-manager"), ("server1", "repeated")]
)
def test_a_client_of_the_swarms_api_needs_a_manager(client_node: str, kind: str) -> None:
    node = Node()
    spec = {"Mounts": [{"Source": SOCKET, "Target": SOCKET}]}
    node.add_service(
        "web", node=client_node, log="This node is not a swarm manager.", container_spec=spec
    )
    trouble = node.trouble()
    assert trouble["kind"] == kind


@pytest.mark.parametrize(
    ("line", "target", "kind"),
    [
        (f"Cannot connect to the Docker daemon at unix://{SOCKET}", "/data", "socket-not-mounted"),
        (f"dial unix {SOCKET}: connect: permission denied", SOCKET, "socket-denied"),
        ("touch: /data/x: Permission denied", "/data", "denied"),
        ("cat: /data/x: No such file or directory", "/data", "path-missing"),
        ("cat: /run/secrets/key: No such file or directory", "/data", "secret-missing"),
        ("cat: /etc/x: No such file or directory", "/data", "repeated"),
    ],
)
def test_repeated_trouble_with_a_file_is_put_down_to_its_mount(
    line: str, target: str, kind: str
) -> None:
    node = Node()
    node.add_service(
        "web", log=line, container_spec={"Mounts": [{"Source": "/a", "Target": target}]}
    )
    assert node.trouble()["kind"] == kind


@pytest.mark.parametrize(
    ("address", "device", "kind"),
    [
        ("172.17.5.10", "docker0", "routed-into-bridge"),
        ("172.17.5.10", "br-lan", ""),
        (DB_ADDRESS, "docker0", ""),
    ],
)
def test_an_address_that_is_routed_into_a_bridge_needs_a_container(address, device, kind):
    node = Node()
    node.add_service("web", "", container_spec={"Env": [f"API_URL=http://{address}:8080/"]})
    node.add_service("db", "")
    vars(node)["run"] = lambda *_, **__: f"{address} dev {device} src 172.17.0.1"
    assert node.trouble()["kind"] == kind


@pytest.mark.parametrize(("variables", "kind"), [([], ""), (["DB_HOST=192.0.2.7"], "repeated")])
def test_a_dead_site_in_a_log_is_a_fault_only_if_the_service_depends_on_it(variables, kind) -> None:
    node = Node()
    log = "connect ECONNREFUSED 192.0.2.7:443"
    node.add_service("monitor", log=log, container_spec={"Env": variables})
    assert node.trouble()["kind"] == kind
    assert not node.trouble().get("advice")
