"""The adapter for the Engine API, against a server that gives recorded responses."""

from __future__ import annotations

import base64
import json
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from email.message import Message
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError, NoAnswer
from nodeagent.machine.docker.engine import DockerDaemon
from tests.servers import serving


class _Server(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = True


@contextmanager
def engine_that_says(socket: Path, *messages: object) -> Iterator[DockerDaemon]:
    """An Engine that responds to every load and pull with 200, followed by these messages."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def _answer(self, *messages: object) -> None:
            """In chunks, as the Engine sends them."""
            self.send_response(200)
            self.send_header("Api-Version", "1.41")
            self.send_header("Content-Type", "application/json")
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            for message in messages:
                line = f"{json.dumps(message)}\r\n".encode()
                self.wfile.write(b"%x\r\n%s\r\n" % (len(line), line))
            self.wfile.write(b"0\r\n\r\n")

        def do_GET(self) -> None:
            self._answer("OK")

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self._answer(*messages)

        def log_message(self, *_: object) -> None: ...

        def address_string(self) -> str:
            return "local"

    with serving(_Server(str(socket), Handler)):
        yield DockerDaemon(socket=socket, name="the Engine")


def load(engine: DockerDaemon, archive: Path) -> object:
    return engine.load_image(archive, lambda: None)


def pull(engine: DockerDaemon, _archive: Path) -> None:
    engine.pull_image("hashicorp/consul:1.21", lambda: None)


LOADED = {"stream": "Loaded image: hashicorp/consul:1.21\n"}


@pytest.mark.parametrize("transfer", [load, pull])
@pytest.mark.parametrize(
    ("message", "error_text"),
    [
        pytest.param({"error": "no space left"}, "no space left", id="error"),
        pytest.param(
            {"errorDetail": {"code": 500, "message": "no space left"}}, "no space left", id="detail"
        ),
        pytest.param({"errorDetail": {"code": 500}}, "500", id="detail-without-message"),
        pytest.param(
            {"stream": "Error unpacking image hashicorp/consul:1.21: no space left\n"},
            "no space left",
            id="text",
        ),
    ],
)
def test_a_failure_after_the_engine_said_200_is_an_error(
    transfer: Callable[[DockerDaemon, Path], object],
    message: object,
    error_text: str,
    tmp_path: Path,
) -> None:
    archive = tmp_path / "consul.tar"
    archive.write_bytes(b"tar")
    with (
        engine_that_says(tmp_path / "docker.sock", LOADED, message) as engine,
        pytest.raises(HostError, match=error_text),
    ):
        transfer(engine, archive)


def test_an_image_that_is_loaded_is_named(tmp_path: Path) -> None:
    archive = tmp_path / "consul.tar"
    archive.write_bytes(b"tar")
    with engine_that_says(tmp_path / "docker.sock", LOADED) as engine:
        assert load(engine, archive) == ("hashicorp/consul:1.21",)
        pull(engine, archive)


@dataclass
class Engine:
    """A server's response to every request except the ping, and the requests it has received."""

    adapter: DockerDaemon
    api_version: str = "1.41"
    status: int = 200
    body: bytes = b"[]"
    stalls: bool = False  # after the headers
    requests: list[tuple[str, Message]] = field(default_factory=list)  # path and headers


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Engine]:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    engine = Engine(DockerDaemon(socket=tmp_path / "sock", name="the Engine"))
    is_over = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            is_ping = self.path == "/_ping"
            if not is_ping:
                engine.requests.append((self.path.partition("?")[0], self.headers))
            self.send_response(200 if is_ping else engine.status)
            self.send_header("Api-Version", engine.api_version)
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            if engine.stalls and not is_ping:
                is_over.wait()
                return
            self.wfile.write(b"%x\r\n%s\r\n0\r\n\r\n" % (len(engine.body), engine.body))

        do_POST = do_DELETE = do_GET

        def log_message(self, *_: object) -> None: ...

    with serving(_Server(str(tmp_path / "sock"), Handler)):
        yield engine
        is_over.set()


def save(engine: DockerDaemon, archive: Path) -> None:
    engine.save_image("hashicorp/consul:1.21", archive)


@pytest.mark.parametrize("transfer", [load, pull, save])
def test_a_transfer_that_stalls_times_out(
    transfer: Callable[[DockerDaemon, Path], object],
    engine: Engine,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """By default, the SDK would wait for a pull or a save for ever."""
    monkeypatch.setattr("nodeagent.machine.docker.engine.IMAGE_TIMEOUT_S", 0.2)
    archive = tmp_path / "consul.tar"
    archive.write_bytes(b"tar")
    engine.stalls = True
    with pytest.raises(NoAnswer):
        transfer(engine.adapter, archive)


def test_an_error_is_the_engines_own_message(engine: Engine) -> None:
    """The SDK would treat this status as success."""
    engine.status, engine.body = 503, b'{"message": "no leader"}'
    with pytest.raises(HostError, match=r"the Engine: no leader$"):
        engine.adapter.swarm_leave()


@pytest.mark.parametrize(("daemons", "usual"), [("1.41", "1.41"), ("1.53", "1.45")])
def test_only_specs_are_read_with_the_daemons_newest_api(
    engine: Engine, daemons: str, usual: str
) -> None:
    engine.api_version = daemons
    engine.adapter.swarm_nodes()
    engine.adapter.swarm_services()
    assert [path for path, _ in engine.requests] == [f"/v{usual}/nodes", f"/v{daemons}/services"]


def test_the_api_version_is_negotiated_again_after_an_error(engine: Engine) -> None:
    engine.api_version = "1.53"
    engine.adapter.swarm_nodes()
    engine.api_version, engine.status = "1.41", 400
    with pytest.raises(HostError):
        engine.adapter.swarm_nodes()
    engine.status = 200
    engine.adapter.swarm_nodes()
    assert engine.requests[-1][0] == "/v1.41/nodes"


def test_no_thread_calls_a_manager_between_its_demotion_and_its_stop(
    engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With Docker 26.1, such a request delayed the stop by 8 s in three of six trials."""
    control_socket = tmp_path / paths.SWARM_CONTROL_SOCKET.relative_to("/")
    control_socket.parent.mkdir(parents=True)
    control_socket.touch()
    engine.body = b'{"Spec": {}, "Version": {"Index": 1}}'
    other = threading.Thread(target=engine.adapter.swarm_remove_node, args=("other",))
    sent_before_stop: list[str] = []

    def stop_managing(*_clock_and_seconds: object) -> None:
        other.start()
        other.join(0.5)  # it has to be still waiting
        sent_before_stop.extend(path for path, _ in engine.requests)
        control_socket.unlink()

    monkeypatch.setattr("nodeagent.machine.clock.SystemClock.wait", stop_managing)
    DockerDaemon(socket=tmp_path / "sock", name="the Engine", root=tmp_path).swarm_demote_self("id")
    other.join()
    assert sent_before_stop == ["/v1.41/nodes/id", "/v1.41/nodes/id/update"]
    assert engine.requests[-1][0] == "/v1.41/nodes/other"


def test_a_name_does_not_lead_to_another_endpoint(engine: Engine) -> None:
    """`requests` would resolve `..` in the path of a request that has parameters."""
    engine.adapter.swarm_remove_node("../secrets/x")
    assert engine.requests[-1][0] == "/v1.41/nodes/../secrets/x"


def test_a_pull_sends_the_current_registry_credentials(engine: Engine, tmp_path: Path) -> None:
    engine.body = b"{}"
    for password in ("old", "new"):
        auth = base64.b64encode(f"me:{password}".encode()).decode()
        config = {"auths": {"registry.test": {"auth": auth}}, "HttpHeaders": {"X-Mine": "1"}}
        (tmp_path / "config.json").write_text(json.dumps(config))
        engine.adapter.pull_image("registry.test/consul:1", lambda: None)
        _, headers = engine.requests[-1]
        credentials = json.loads(base64.urlsafe_b64decode(headers["X-Registry-Auth"]))
        assert credentials["password"] == password
        assert "X-Mine" not in headers


def test_a_damaged_docker_config_fails_only_a_pull(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text('{"auths": {"registry.test": "nonsense"}}')
    assert engine.adapter.swarm_nodes() == ()
    with pytest.raises(HostError, match="Invalid configuration for registry"):
        pull(engine.adapter, tmp_path)
