"""The adapter for Consul's API, on answers of newer versions than the contract tests have."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from nodeagent.errors import HostError, NoAnswer
from nodeagent.machine.adapters.consul import LocalConsul

SERVICE = "nodeagent:docker-engine"
UNKNOWN_CHECK = f'Unknown check ID "service:{SERVICE}"'


class Server:
    """Something on Consul's port: an answer for each path, and what it was asked."""

    def __init__(self, answers: dict[str, tuple[int, Any]], root: str = "Consul Agent") -> None:
        self.answers, self.asked = {"/": (200, root), **answers}, list[tuple[str, str]]()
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
                self.end_headers()
                self.wfile.write(data)

            do_GET = do_PUT = do_DELETE = answer

            def log_message(self, format: str, *args: Any) -> None:
                """Say nothing."""

        self.http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.http.serve_forever, daemon=True).start()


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


def test_a_check_that_consul_has_lost_is_not_vouched_for(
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


def test_what_is_gone_already_can_be_deleted(servers: list[Server], tmp_path: Path) -> None:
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
    """A service of the Swarm, for one, that publishes port 8500."""
    server = Server({"/v1/agent/self": (200, {})}, root="<h1>It works!</h1>")
    consul = client(server, servers, tmp_path)
    for ask in (consul.self, consul.services, lambda: consul.get("nodeagent/")):
        with pytest.raises(HostError, match="what answers on its port is not Consul"):
            ask()
    assert {token for _, token in server.asked} == {""}


def test_a_consul_that_accepts_calls_and_says_nothing_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodeagent.machine.adapters.consul.TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        consul = LocalConsul(port=silent.getsockname()[1], tokens=tmp_path / "none")
        with pytest.raises(NoAnswer):
            consul.self()
    assert consul.self() is None, "nobody listens any more"
