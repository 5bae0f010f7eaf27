"""What the program relies on in classic Swarm, asked of the lab's stand-in and of the real 1.2.9.

No package has the real one: it is asked only where `NODEAGENT_LAB_SWARM` names a build of it. What
it did stands in tests/golden/swarm.*.json; `NODEAGENT_GOLDEN=write` as well writes that again.
"""
# ruff: noqa: ARG001 - a fixture may be needed for what it does alone

from __future__ import annotations

import base64
import contextlib
import datetime
import http.client
import ipaddress
import json
import re
import signal
import socket
import ssl
import sys
import threading
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from nodeagent.core.errors import HostError, Secret
from nodeagent.machine import classic
from nodeagent.machine.classic import SwarmManager
from nodeagent.machine.model import ManagerInfo, Policy, Token
from tests.contract.surroundings import ConsulNode, Process, needs_root
from tests.lab.rig import images, versions
from tests.lab.rig.host import Waiting, wait_until
from tests.unit.expect import GOLDEN, assert_golden

pytestmark = [pytest.mark.lab, needs_root]

CONVERGE_S = 15  # for what the managers do soon
EXPIRY_S = 40  # a session of 10 s may last twice as long, and then somebody else has to notice
ONE, TWO = "127.0.0.1", "127.0.0.2"  # managers' addresses; every server has one
ENGINES = ("127.0.0.11", "127.0.0.12")
NOBODY = "127.0.0.13"  # registered, and nothing is there
ENGINE_PORT = 2376
BOTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
SERVER_ONLY = BOTH[:1]
USAGES = (
    *("digital_signature", "content_commitment", "key_encipherment", "data_encipherment"),
    *("key_agreement", "key_cert_sign", "crl_sign", "encipher_only", "decipher_only"),
)


# -- certificates


class Authority:
    """A CA, and what it signs."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir(parents=True)
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "contract")])
        signs = {name: name == "key_cert_sign" for name in USAGES}
        made = self._sign(
            self._name,
            self._key,
            x509.BasicConstraints(True, 0),
            x509.KeyUsage(**signs),
            x509.SubjectKeyIdentifier.from_public_key(self._key.public_key()),
        )
        (directory / "ca.pem").write_bytes(made)

    def _sign(
        self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, *extensions: x509.ExtensionType
    ) -> bytes:
        now = datetime.datetime.now(datetime.timezone.utc)
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(hours=1))
            .not_valid_after(now + datetime.timedelta(hours=1))
        )
        for extension in extensions:
            critical = isinstance(extension, x509.BasicConstraints | x509.KeyUsage)
            builder = builder.add_extension(extension, critical)
        signed = builder.sign(self._key, hashes.SHA256())
        return signed.public_bytes(serialization.Encoding.PEM)

    def issue(
        self, name: str, addresses: tuple[str, ...], uses: tuple[x509.ObjectIdentifier, ...] = BOTH
    ) -> Path:
        """A directory with ca.pem and node.pem: certificate and key in one file."""
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        names = [x509.IPAddress(ipaddress.ip_address(address)) for address in addresses]
        signed = self._sign(
            subject,
            key,
            x509.SubjectAlternativeName(names),
            x509.ExtendedKeyUsage(uses),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
        )
        private = key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        directory = self.directory / name
        directory.mkdir(exist_ok=True)  # again, where the module is run in two groups
        (directory / "node.pem").write_bytes(signed + private)
        (directory / "ca.pem").write_bytes((self.directory / "ca.pem").read_bytes())
        return directory


# -- Engines


class Engine:
    """As much of an Engine as a manager asks for, behind mutual TLS."""

    def __init__(self, address: str, tls: Path) -> None:
        self.address = address
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=str(tls / "ca.pem"))
        context.load_cert_chain(tls / "node.pem")
        context.verify_mode = ssl.CERT_REQUIRED
        self._stop = stop = threading.Event()
        name = f"engine{address.rpartition('.')[2]}"
        info = {
            "ID": name.upper(),
            "Name": name,
            "NCPU": 2,
            "MemTotal": 4 << 30,
            "KernelVersion": "6.1",
            "OperatingSystem": "Debian",
            "OSType": "linux",
            "Driver": "overlay2",
            "Labels": ["disk=ssd"],
        }
        answers: dict[str, object] = {
            "/info": info,
            "/version": {"Version": "20.10.5", "ApiVersion": "1.41", "Os": "linux"},
            "/volumes": {"Volumes": []},
        }

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                path = re.sub(r"^/v[0-9.]+(?=/)", "", self.path.partition("?")[0])
                if path == "/events":
                    self.send_response(200)
                    self.send_header("Transfer-Encoding", "chunked")
                    self.end_headers()
                    stop.wait()
                    self.close_connection = True
                    return
                text = json.dumps(answers.get(path, [])).encode()
                self.send_response(200)
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(b"" if self.command == "HEAD" else text)

            do_HEAD = do_GET

            def log_message(self, format: str, *args: object) -> None:
                pass

        class Server(ThreadingHTTPServer):
            def get_request(self) -> tuple[socket.socket, Any]:
                plain, peer = self.socket.accept()
                lazy = context.wrap_socket(plain, server_side=True, do_handshake_on_connect=False)
                return lazy, peer

            def shutdown_request(self, request: Any) -> None:
                connections.discard(request)
                super().shutdown_request(request)

            def process_request(self, request: Any, client_address: Any) -> None:
                connections.add(request)
                super().process_request(request, client_address)

            def handle_error(self, *args: object) -> None:
                pass

        self._connections: set[socket.socket] = set()
        connections = self._connections
        self._server = Server((address, ENGINE_PORT), Handler)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.05,))

    def __enter__(self) -> Engine:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._server.shutdown()
        for connection in list(self._connections):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self._server.server_close()
        self._thread.join()


# -- Swarm


@dataclass
class Rig:
    """A Consul, Engines, certificates, and the program `swarm`."""

    name: str  # real | stand-in
    program: tuple[str | Path, ...]
    consul: ConsulNode
    authority: Authority
    server: Path  # a server's certificates
    token: Secret
    logs: Path

    def swarm(self, *words: str, token: str | None = None, log: str = "") -> Process:
        shown = self.token.reveal() if token is None else token
        log = log or f"{words[0] if words else 'none'}-{uuid.uuid4()}"
        environment = ("env", f"CONSUL_HTTP_TOKEN={shown}")
        return Process(*environment, *self.program, *words, log=self.logs / log)

    @property
    def discovery(self) -> str:
        return f"consul://127.0.0.1:{self.consul.port}"

    def manage(self, address: str, *more: str, heartbeat: str = "1s") -> Process:
        tls = [
            "--tlsverify",
            f"--tlscacert={self.server}/ca.pem",
            f"--tlscert={self.server}/node.pem",
            f"--tlskey={self.server}/node.pem",
        ]
        replication = ["--replication", "--replication-ttl=20s", f"--advertise={address}:4000"]
        host = f"--host=tcp://{address}:4000"
        beat = f"--heartbeat={heartbeat}"
        return self.swarm("manage", *replication, host, *tls, beat, *more, self.discovery)

    def join(self, address: str) -> Process:
        beat = ("--heartbeat=10s", "--ttl=20s", "--delay=0s")
        return self.swarm("join", f"--advertise={address}:{ENGINE_PORT}", *beat, self.discovery)

    def ask(self, path: str) -> list[dict[str, Any]]:
        """What Consul answers to its own token, which may see everything."""
        return json.loads(self._call("GET", path) or "[]") or []

    def end_session(self, session: str) -> None:
        self._call("PUT", f"session/destroy/{session}")

    def _call(self, method: str, path: str) -> str:
        token = json.loads((self.consul.directory / "tokens.json").read_text())["token"]
        connection = http.client.HTTPConnection("127.0.0.1", self.consul.port, timeout=10)
        with contextlib.closing(connection):
            connection.request(method, f"/v1/{path}", headers={"X-Consul-Token": token})
            return connection.getresponse().read().decode()

    def keys(self) -> dict[str, dict[str, Any]]:
        """Swarm's part of the KV store: value, flags and the session that holds it, by key."""
        sessions = {each["ID"]: each for each in self.ask("session/list")}
        return {
            pair["Key"]: {
                "value": base64.b64decode(pair["Value"] or "").decode(),
                "flags": pair["Flags"],
                "session": sessions.get(pair.get("Session", "")),
            }
            for pair in self.ask("kv/docker?recurse")
        }

    def leader(self) -> dict[str, Any]:
        return self.keys().get("docker/swarm/leader", {"value": "", "session": None})

    def wait_leader(self, address: str, timeout_s: float = CONVERGE_S) -> None:
        def leads() -> bool | Waiting:
            found = SwarmManager(self.server).info(address)
            return (found is not None and found.role == "primary") or Waiting(found)

        wait_until(leads, timeout_s, f"{address} to lead")

    def wait_nodes(
        self, manager: str, wanted: dict[str, str], timeout_s: float = CONVERGE_S
    ) -> None:
        named = {f"{address}:{ENGINE_PORT}": status for address, status in wanted.items()}

        def known() -> bool | Waiting:
            found = SwarmManager(self.server).info(manager)
            return (found is not None and found.nodes == named) or Waiting(found)

        wait_until(known, timeout_s, f"{manager} to know {named}")

    def must_ask(self, address: str) -> ManagerInfo:
        found = SwarmManager(self.server).info(address)
        assert found is not None
        return found


STANDIN = (sys.executable, "-IS", images.SWARM_STANDIN)


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "cluster")


@pytest.fixture(scope="module")
def engines(network: None, authority: Authority) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for address in ENGINES:
            tls = authority.issue(address, (address,), SERVER_ONLY)
            stack.enter_context(Engine(address, tls))
        yield


@pytest.fixture(scope="module", params=["stand-in", "real"] if versions.swarm() else ["stand-in"])
def rig(
    request: pytest.FixtureRequest,
    engines: None,
    authority: Authority,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Rig]:
    binary = versions.swarm()
    program = (binary,) if request.param == "real" and binary else STANDIN
    top = tmp_path_factory.mktemp(request.param)
    node = ConsulNode(images.consul_binary(), top / "consul", 2, expect=1, dns=-1)
    server = authority.issue(request.param, (ONE, TWO))
    with node.running(leader=True):
        # None while the ACL system starts.
        wait_until(lambda: node.agent.knows_token() or Waiting("no"), CONVERGE_S, "its token")
        # What the program gives an Engine and the Swarm containers of its node.
        policy = Policy(
            "nodeagent-contract-engine",
            (
                ("key_prefix", "docker/", "write"),
                ("session", node.name, "write"),
                ("node_prefix", "", "read"),
                ("service_prefix", "", "read"),
            ),
        )
        node.agent.put_policy(policy)
        token = Secret(str(uuid.uuid4()))
        node.agent.put_token(Token(str(uuid.uuid4()), (policy.name,), "engine", token))
        yield Rig(request.param, program, node, authority, server, token, top)


@pytest.fixture
def clean(rig: Rig) -> None:
    """Nothing of Swarm is in Consul, as no other test has left anything."""
    rig._call("DELETE", "kv/docker?recurse")
    for each in rig.ask("session/list"):
        rig.end_session(each["ID"])


@pytest.fixture
def running(rig: Rig, clean: None) -> Iterator[tuple[Process, Process]]:
    """Two managers, of which the first leads, and three nodes."""
    with contextlib.ExitStack() as stack:
        one = stack.enter_context(rig.manage(ONE))
        rig.wait_leader(ONE)
        two = stack.enter_context(rig.manage(TWO))
        for address in (*ENGINES, NOBODY):
            stack.enter_context(rig.join(address))
        wanted = {**dict.fromkeys(ENGINES, "Healthy"), NOBODY: "Pending"}
        for address in (ONE, TWO):
            rig.wait_nodes(address, wanted)
        wait_until(lambda: follows(rig, TWO) == f"{ONE}:4000", CONVERGE_S, "the second to follow")
        yield one, two


def follows(rig: Rig, address: str) -> str:
    return rig.must_ask(address).primary


def compare(rig: Rig, name: str, found: dict[str, Any], *, part: bool = False) -> None:
    """What is found is what the real one did; with `part`, the stand-in may leave something out."""
    text = json.dumps(found, indent=1, sort_keys=True, ensure_ascii=False) + "\n"
    if rig.name == "real":
        assert_golden(name, text)
        return
    found, recorded = json.loads(text), json.loads((GOLDEN / name).read_text())
    assert found == ({key: recorded[key] for key in found} if part else recorded)


# -- what is in Consul


def test_managers_and_nodes_hold_their_keys_by_sessions(rig: Rig, running: object) -> None:
    kept = ("Name", "Behavior", "TTL", "LockDelay", "Checks")
    sessions = {each["ID"]: each for each in rig.ask("session/list")}
    found = rig.keys()
    for each in found.values():
        if each["session"]:
            del sessions[each["session"]["ID"]]
            each["session"] = {name: each["session"].get(name) for name in kept}
    waiting = [{name: each.get(name) for name in kept} for each in sessions.values()]
    assert len(waiting) == 1, "of the manager that does not lead"
    compare(rig, "swarm.store.json", {**found, "waiting": waiting[0]})


@pytest.mark.parametrize(
    "how", [signal.SIGTERM, pytest.param(signal.SIGKILL, marks=pytest.mark.full)]
)
def test_a_manager_that_ends_leaves_its_lock_until_the_session_ends(
    rig: Rig, running: tuple[Process, Process], how: signal.Signals
) -> None:
    one, _ = running
    before = rig.leader()
    assert before["value"] == f"{ONE}:4000"
    one.signal(how)
    wait_until(lambda: ends(one), CONVERGE_S, "its end")
    assert SwarmManager(rig.server).info(ONE) is None
    assert rig.leader() == before
    found = rig.must_ask(TWO)
    assert (found.role, found.primary) == ("replica", f"{ONE}:4000")
    if how == signal.SIGTERM:  # what is sure for both, without the time that it takes by itself
        rig.end_session(before["session"]["ID"])
    rig.wait_leader(TWO, EXPIRY_S)
    assert rig.leader()["value"] == f"{TWO}:4000"


def ends(process: Process) -> bool:
    return process._process.poll() is not None


def test_a_node_whose_session_ends_is_forgotten(rig: Rig, running: object) -> None:
    node = rig.keys()[f"docker/swarm/nodes/{ENGINES[0]}:{ENGINE_PORT}"]
    rig.end_session(node["session"]["ID"])
    rig.wait_nodes(ONE, {ENGINES[1]: "Healthy", NOBODY: "Pending"})
    # And it comes again with the next heartbeat.
    rig.wait_nodes(ONE, {**dict.fromkeys(ENGINES, "Healthy"), NOBODY: "Pending"})


def test_a_primary_whose_session_ends_has_to_win_again(rig: Rig, running: object) -> None:
    before = rig.leader()["session"]["ID"]
    rig.end_session(before)

    def agreed() -> bool | Waiting:
        held = rig.leader()
        roles = {address: rig.must_ask(address) for address in (ONE, TWO)}
        follow = {each.primary for each in roles.values()}
        leads = [f"{address}:4000" for address, each in roles.items() if each.role == "primary"]
        new = held["session"] and held["session"]["ID"] != before
        return (bool(new) and leads == [held["value"]] and follow == set(leads)) or Waiting(roles)

    wait_until(agreed, CONVERGE_S, "one of them to lead")


# -- what it answers

PASSING = ("KernelVersion", "Name", "SystemTime", "HttpProxy", "HttpsProxy", "NoProxy")


@pytest.mark.parametrize(("address", "name"), [(ONE, "primary"), (TWO, "replica")])
def test_info_has_the_fields_of_classic_swarm(
    rig: Rig, running: object, address: str, name: str
) -> None:
    found = json.loads(answer(rig, rig.server, address, "/info"))
    assert "SystemStatus" in found
    for key in PASSING:
        found.pop(key, None)
    rows = []
    for key, value in found["SystemStatus"]:
        if key == "  └ UpdatedAt":
            assert re.fullmatch(r"[0-9-]{10}T[0-9:]{8}Z", value)
            value = "(a time)"
        elif key == "  └ Error":
            value = "(an error)"
        rows.append([key, value])
    found["SystemStatus"] = rows
    compare(rig, f"swarm.{name}.json", found, part=True)


@pytest.mark.parametrize("address", [ONE, TWO])
@pytest.mark.parametrize("prefix", ["", "/v1.30"])
def test_a_manager_answers_version_and_ping(
    rig: Rig, running: object, address: str, prefix: str
) -> None:
    found = json.loads(answer(rig, rig.server, address, f"{prefix}/version"))
    assert (found["Version"], found["ApiVersion"]) == ("swarm/1.2.9", "1.30")
    assert answer(rig, rig.server, address, f"{prefix}/_ping") == "OK"


def answer(rig: Rig, tls: Path, address: str, path: str) -> str:
    """What a client with these certificates, or without any of its own, is answered."""
    context = ssl.create_default_context(cafile=str(rig.server / "ca.pem"))
    if (tls / "node.pem").exists():
        context.load_cert_chain(tls / "node.pem")
    connection = http.client.HTTPSConnection(address, 4000, timeout=5, context=context)
    with contextlib.closing(connection):
        connection.request("GET", path)
        return connection.getresponse().read().decode()


@pytest.mark.parametrize("who", ["nobody", "an Engine", "a stranger"])
def test_a_managers_port_opens_for_a_clients_certificate_alone(
    rig: Rig, clean: None, tmp_path: Path, who: str
) -> None:
    tls = tmp_path
    if who == "an Engine":
        tls = rig.authority.issue(f"{rig.name}-engine", (ENGINES[0],), SERVER_ONLY)
    if who == "a stranger":
        tls = Authority(tmp_path / "other").issue("stranger", (ONE,))
    with rig.manage(ONE):
        rig.wait_leader(ONE)
        assert answer(rig, rig.server, ONE, "/_ping") == "OK"
        with pytest.raises((ssl.SSLError, ConnectionError)):
            answer(rig, tls, ONE, "/_ping")


def test_an_engine_that_goes_away_is_unhealthy_until_it_is_back(
    rig: Rig, clean: None, authority: Authority
) -> None:
    address = "127.0.0.14"
    tls = authority.issue(f"{rig.name}-{address}", (address,), SERVER_ONLY)
    intervals = ("--engine-refresh-min-interval=1s", "--engine-refresh-max-interval=1s")
    with rig.manage(ONE, *intervals), rig.join(address):
        with Engine(address, tls):
            rig.wait_nodes(ONE, {address: "Healthy"})
        rig.wait_nodes(ONE, {address: "Unhealthy"}, 30)
        with Engine(address, tls):
            rig.wait_nodes(ONE, {address: "Healthy"}, 30)


def test_an_engine_by_another_ones_certificate_stays_pending(
    rig: Rig, clean: None, authority: Authority
) -> None:
    address = "127.0.0.15"
    tls = authority.issue(f"{rig.name}-{address}", (ENGINES[0],), SERVER_ONLY)
    with Engine(address, tls), rig.manage(ONE), rig.join(address), rig.join(ENGINES[0]):
        rig.wait_nodes(ONE, {address: "Pending", ENGINES[0]: "Healthy"})


# -- what it says

STORE = "consul://127.0.0.1:18502"
WORDS = {
    "no discovery": "join --advertise=127.0.0.1:2376",
    "no address": f"join {STORE}",
    "bad address": f"join --advertise=127.0.0.1 {STORE}",
    "join, ttl within heartbeat": (
        f"join --advertise=127.0.0.1:2376 --heartbeat=10s --ttl=10s {STORE}"
    ),
    "join, ttl too short": f"join --advertise=127.0.0.1:2376 --heartbeat=5s --ttl=19s {STORE}",
    "join, no token": f"join --advertise=127.0.0.1:2376 {STORE}",
    "manage, no discovery": "manage --replication --advertise=127.0.0.1:4000",
    "manage, no address": f"manage --replication {STORE}",
    "manage, bad address": f"manage --replication --advertise=127.0.0.1 {STORE}",
    "manage, ttl too short": (
        "manage --host=tcp://127.0.0.1:4000 --replication --replication-ttl=19s "
        f"--advertise=127.0.0.1:4000 {STORE}"
    ),
    "manage, no token": f"manage --host=tcp://127.0.0.1:4000 {STORE}",
    "manage, certificates for nothing": f"manage --tlscert=/none {STORE}",
    "manage, no CA": f"manage --tlsverify --tlscert=/none --tlskey=/none {STORE}",
    "manage, no key": f"manage --tlsverify {STORE}",
}
LINE = re.compile(r'level=(fatal|error) msg="((?:[^"\\]|\\.)*)"')


def test_a_managers_errors_have_the_expected_words(rig: Rig, clean: None) -> None:
    found: dict[str, tuple[str, str]] = {}
    for name, words in WORDS.items():
        token = "" if "no token" in name else None
        with rig.swarm(*words.split(), token=token, log=f"words-{name}") as process:

            def said(process: Process = process) -> list[tuple[str, str]]:
                return LINE.findall(process.log.read_text())

            wait_until(said, CONVERGE_S, f"words of {name!r}")
            found[name] = said()[0]
    compare(rig, "swarm.errors.json", found)


# -- what the program asks of it


def test_a_manager_is_asked_who_leads_and_how_the_nodes_are(rig: Rig, running: object) -> None:
    wanted = {f"{address}:{ENGINE_PORT}": "Healthy" for address in ENGINES}
    for address, role in ((ONE, "primary"), (TWO, "replica")):
        found = rig.must_ask(address)
        assert (found.role, found.primary) == (role, f"{ONE}:4000")
        assert found.nodes == {**wanted, f"{NOBODY}:{ENGINE_PORT}": "Pending"}


def test_a_manager_without_consul_follows_nobody(rig: Rig) -> None:
    store = "consul://127.0.0.1:9"
    tls = [f"--{name}={rig.server}/node.pem" for name in ("tlscert", "tlskey")]
    words = ["--tlsverify", f"--tlscacert={rig.server}/ca.pem", *tls, "--host=tcp://127.0.0.1:4000"]
    with rig.swarm("manage", "--replication", "--advertise=127.0.0.1:4000", *words, store):
        wait_until(lambda: SwarmManager(rig.server).info(ONE), CONVERGE_S, "an answer")
        found = rig.must_ask(ONE)
    assert (found.role, found.primary, found.nodes) == ("replica", "", {})


def test_where_nothing_listens_there_is_no_manager(rig: Rig) -> None:
    assert SwarmManager(rig.server).info("127.0.0.99") is None


def test_a_manager_with_another_ones_certificate_is_an_error(
    rig: Rig, clean: None, tmp_path: Path
) -> None:
    stranger = Authority(tmp_path / "other").issue("stranger", (ONE,))
    elsewhere = rig.authority.issue(f"{rig.name}-elsewhere", (ENGINES[0],))
    with rig.manage(ONE):
        rig.wait_leader(ONE)
        with pytest.raises(HostError, match=r"127\.0\.0\.1:4000.*verify failed"):
            SwarmManager(stranger).info(ONE)
    for tls, words in ((stranger, "verify failed"), (elsewhere, "IP address mismatch")):
        # One that shows it, in place of the manager's.
        with pretender(tls, b""), pytest.raises(HostError, match=words):
            SwarmManager(rig.server).info(ONE)


@contextlib.contextmanager
def pretender(tls: Path, answer: bytes) -> Iterator[None]:
    """Somebody on the manager's port, who answers the first that asks with this, and nothing more.

    With no answer at all, whoever asks is left waiting.
    """
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tls / "node.pem")
    done = threading.Event()
    with socket.create_server((ONE, 4000)) as server:
        server.settimeout(CONVERGE_S)

        def serve() -> None:
            with contextlib.suppress(OSError):
                plain, _ = server.accept()
                with context.wrap_socket(plain, server_side=True) as connection:
                    connection.recv(1 << 16)
                    if not answer:
                        done.wait(CONVERGE_S)
                    connection.sendall(answer)

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()


def said(text: str, status: str = "200 OK") -> bytes:
    return f"HTTP/1.1 {status}\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode()


@pytest.mark.parametrize(
    "text",
    [
        said("not JSON"),
        said("[]"),
        said("{}"),
        said('{"SystemStatus": null}'),
        said('{"SystemStatus": ["Role"]}'),
        said('{"SystemStatus": [["Nodes", "0"]]}'),
        said('{"SystemStatus": [["Role", "king"], ["Primary", ""]]}'),
        said('{"SystemStatus": [["Role", "replica"]]}'),
        said('{"SystemStatus": [["Role", "primary"]]}', "500 Internal Server Error"),
        said('{"SystemStatus": [["Role", "primary"]]}')[:-1],
        b"nonsense\r\n\r\n",
    ],
)
def test_an_unclear_answer_is_an_error(network: None, authority: Authority, text: bytes) -> None:
    tls = authority.issue(f"unclear-{uuid.uuid4()}", (ONE,))
    with pretender(tls, text), pytest.raises(HostError, match=r"127\.0\.0\.1:4000"):
        SwarmManager(tls).info(ONE)


def test_a_clear_answer_of_a_pretender_is_none(network: None, authority: Authority) -> None:
    tls = authority.issue(f"clear-{uuid.uuid4()}", (ONE,))
    with pretender(tls, said('{"SystemStatus": [["Role", "primary"]]}')):
        found = SwarmManager(tls).info(ONE)
    assert found.role == "primary"


def test_a_manager_that_hangs_is_an_error(
    network: None, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = authority.issue(f"hangs-{uuid.uuid4()}", (ONE,))
    monkeypatch.setattr(classic, "TIMEOUT_S", 0.2)
    with pretender(tls, b""), pytest.raises(HostError, match="timed out"):
        SwarmManager(tls).info(ONE)


def test_without_a_certificate_of_its_own_nobody_is_asked(tmp_path: Path) -> None:
    with pytest.raises(HostError, match="no certificate"):
        SwarmManager(tmp_path).info(ONE)
