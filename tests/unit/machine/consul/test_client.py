"""The adapter for Consul's API, with responses of newer versions than the contract tests use."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core.errors import HostError, NoAnswer
from nodeagent.machine.consul.client import LocalConsul
from nodeagent.machine.probes.local_probes import LocalProbes

SERVICE = "nodeagent:docker-engine"
UNKNOWN_CHECK = f'Unknown check ID "service:{SERVICE}"'


class Server:
    """A server on Consul's port, with a response for each path and a record of the requests."""

    def __init__(self, answers: dict[str, tuple[int, Any]], root: str = "Consul Agent") -> None:
        self.answers, self.asked = {"/": (200, root), **answers}, list[tuple[str, str]]()
        self.closes_connections = False
        server = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def answer(self) -> None:
                self.rfile.read(int(self.headers.get("Content-Length") or 0))
                path, token = self.path.partition("?")[0], self.headers.get("X-Consul-Token", "")
                server.asked.append((path, token))
                code, body = server.answers.get(f"{path} {token}") or server.answers[path]
                data = (body if isinstance(body, str) else json.dumps(body)).encode()
                self.send_response(code)
                self.send_header("Content-Length", str(len(data)))
                self.send_header("X-Consul-Index", "1")
                self.send_header("Location", "/elsewhere")  # it counts only with a 3xx status
                if server.closes_connections and path != "/":
                    self.send_header("Connection", "close")
                self.end_headers()
                self.wfile.write(data)

            do_GET = do_PUT = do_DELETE = answer

            def log_message(self, format: str, *args: Any) -> None:
                """Log nothing."""

        self.http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.http.serve_forever, args=(0.02,), daemon=True).start()


@pytest.fixture
def servers() -> Iterator[list[Server]]:
    started: list[Server] = []
    yield started
    for server in started:
        server.http.shutdown()
        server.http.server_close()


def client(server: Server, servers: list[Server], tmp_path: Path) -> LocalConsul:
    servers.append(server)
    tokens = tmp_path / "tokens.json"
    tokens.write_text(json.dumps({"recovery": "ours-too", "token": "ours"}))
    return LocalConsul(port=server.http.server_port, tokens=tokens, config=tmp_path)


SELF = "/v1/acl/token/self"
NOT_FOUND = (403, "ACL not found")
KNOWN = (200, {"AccessorID": "x"})


@pytest.mark.parametrize(
    ("answers", "is_known"),
    [
        pytest.param({f"{SELF} ours": KNOWN}, True, id="known"),
        pytest.param({SELF: NOT_FOUND}, None, id="the-first-leader-has-not-made-it-yet"),
        pytest.param(
            {SELF: (500, "The ACL system is currently in legacy mode.")}, None, id="1.8-says-so"
        ),
        pytest.param(
            {f"{SELF} ours": NOT_FOUND, f"{SELF} anonymous": KNOWN}, False, id="another-clusters"
        ),
    ],
)
def test_a_token_is_unknown_only_once_the_cluster_has_its_first_ones(
    answers: dict[str, tuple[int, Any]],
    servers: list[Server],
    tmp_path: Path,
    *,
    is_known: bool | None,
) -> None:
    assert client(Server(answers), servers, tmp_path).knows_token() is is_known


def test_a_check_that_consul_has_lost_cannot_be_updated(
    servers: list[Server], tmp_path: Path
) -> None:
    """Since 1.14 that is a 404, which py-consul does not count as an error."""
    paths = [f"/v1/agent/check/{how}/service:{SERVICE}" for how in ("pass", "warn", "fail")]
    consul = client(Server(dict.fromkeys(paths, (404, UNKNOWN_CHECK))), servers, tmp_path)
    with pytest.raises(HostError, match="Unknown check ID"):
        consul.update_ttl_check(SERVICE, "passing", "ready")


@pytest.mark.parametrize("has_check", [True, False])
def test_a_service_without_its_check_is_not_the_one_that_was_registered(
    servers: list[Server], tmp_path: Path, *, has_check: bool
) -> None:
    meta = {"nodeagent-check": "ttl 90"}
    entry = {"Service": "docker-engine", "Port": 0, "Tags": [], "Meta": meta}
    checks: dict[str, Any] = {f"service:{SERVICE}": {}} if has_check else {}
    answers = {"/v1/agent/services": (200, {SERVICE: entry}), "/v1/agent/checks": (200, checks)}
    consul = client(Server(answers), servers, tmp_path)
    assert consul.services()[SERVICE].ttl_s == (90 if has_check else 0)


def test_an_object_that_is_gone_already_can_be_deleted(
    servers: list[Server], tmp_path: Path
) -> None:
    gone = (404, "not found")
    answers = {
        "/v1/acl/token/x": gone,
        "/v1/session/destroy/x": gone,
        "/v1/agent/force-leave/x": gone,
        "/v1/agent/service/deregister/x": gone,
    }
    server = Server(answers)
    consul = client(server, servers, tmp_path)
    consul.delete_token("x")
    consul.destroy_session("x")
    consul.force_leave("x")
    consul.deregister("x")
    assert {path for path, _ in server.asked} - {"/"} == set(answers)


def test_no_token_is_shown_to_what_is_not_consul(servers: list[Server], tmp_path: Path) -> None:
    """For example, a Swarm service that publishes port 8500."""
    server = Server({"/v1/agent/self": (200, {})}, root="<h1>It works!</h1>")
    consul = client(server, servers, tmp_path)
    for ask in (consul.self, consul.services, lambda: consul.get("nodeagent/")):
        with pytest.raises(HostError, match="what answers on its port is not Consul"):
            ask()
    assert {token for _, token in server.asked} == {""}


LEADER = {"/v1/status/leader": (200, '"10.0.0.1:8300"')}


def test_each_new_connection_is_verified(servers: list[Server], tmp_path: Path) -> None:
    """Another program can take the port while Consul restarts."""
    server = Server(LEADER)
    server.closes_connections = True
    consul = client(server, servers, tmp_path)
    assert consul.leader() == consul.leader() == "10.0.0.1:8300"
    assert server.asked == [("/", ""), ("/v1/status/leader", "ours")] * 2
    server.answers["/"] = (200, "<h1>It works!</h1>")
    with pytest.raises(HostError, match="not Consul"):
        consul.leader()
    assert server.asked[4:] == [("/", "")]


def test_diagnose_sends_no_token_to_what_is_not_consul(servers: list[Server]) -> None:
    server = Server(LEADER, root="<h1>It works!</h1>")
    servers.append(server)
    url = f"http://127.0.0.1:{server.http.server_port}"
    assert LocalProbes().get(f"{url}/", timeout_s=10).body == "<h1>It works!</h1>"
    with pytest.raises(HostError, match="not Consul"):
        LocalProbes().get(f"{url}/v1/status/leader", {"X-Consul-Token": "ours"}, 10)
    assert server.asked == [("/", "")] * 2


def test_the_environment_is_ignored(
    servers: list[Server], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, other = Server(LEADER), Server({})
    servers += [server, other]
    for name in ("http_proxy", "CONSUL_HTTP_ADDR"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{other.http.server_port}")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("CONSUL_HTTP_SSL", "true")
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", "of-the-environment")
    server.answers["/v1/agent/checks"] = server.answers["/v1/agent/services"] = (200, {})
    consul = LocalConsul(port=server.http.server_port, tokens=tmp_path / "none")
    assert consul.services() == {}
    assert {token for _, token in server.asked} == {""}
    assert other.asked == []


def test_a_name_leads_to_no_other_endpoint(servers: list[Server], tmp_path: Path) -> None:
    """Consul redirects such a path; `requests` would follow that, or resolve the path itself."""
    path = "/v1/agent/service/deregister/../../leave"
    server = Server({path: (301, "")})
    client(server, servers, tmp_path).deregister("../../leave")
    assert server.asked == [("/", ""), (path, "ours")]


def test_a_deeply_nested_service_hides_no_other(servers: list[Server], tmp_path: Path) -> None:
    """Root on a worker can register one, with a proxy's configuration."""
    deep = "[" * 200_000 + "]" * 200_000
    node = '{"Services": {"web": {"Proxy": ' + deep + "}}}"
    consul = client(Server({"/v1/catalog/node/one": (200, node)}), servers, tmp_path)
    assert consul.has_services("one")


def test_an_invalid_response_is_not_quoted(servers: list[Server], tmp_path: Path) -> None:
    consul = client(Server({"/v1/acl/tokens": (200, '[{"SecretID": "canary"')}), servers, tmp_path)
    with pytest.raises(HostError, match="unclear answer") as caught:
        consul.tokens()
    assert "canary" not in str(caught.value)


def test_a_consul_that_accepts_calls_and_says_nothing_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodeagent.machine.consul.client.TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        consul = LocalConsul(port=silent.getsockname()[1], tokens=tmp_path / "none")
        with pytest.raises(NoAnswer):
            consul.self()
    assert consul.self() is None, "nobody listens any more"
    with pytest.raises(HostError, match=r"Consul: \[Errno 111\] Connection refused$"):
        consul.leader()
