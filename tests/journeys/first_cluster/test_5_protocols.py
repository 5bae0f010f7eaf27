"""What a worker's certificate, and a stranger on the network, get from the cluster's ports.

The networks between containers (4789/udp) are neither encrypted nor authenticated by the Engine.
"""

from __future__ import annotations

import contextlib
import datetime
import socket
import ssl
import threading
import time
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from nodeagent.machine.pki.local_pki import LocalPki
from tests.lab.observers.listeners import LISTENERS, listeners
from tests.lab.observers.secret_searches import CONFIG, Call, ask, foreign_consul, socket_in
from tests.lab.rig import host, images
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.stolen_keys import Loot, packed

SIGNERS: tuple[Call, ...] = (
    ("GET", "connect/ca/roots", None),
    ("GET", "connect/ca/configuration", None),
    ("PUT", "connect/ca/configuration", {"Provider": "consul", "Config": {}}),
    ("GET", "agent/connect/ca/roots", None),
    ("GET", "agent/connect/ca/leaf/consul", None),
)
OFF = "Connect must be enabled in order to use this endpoint"


def greet(
    namespace: Path, address: str, port: int, first: bytes = b"", certificate: Path | None = None
) -> ssl.SSLSocket:
    """TLS with whoever is there; `first` is what Consul wants to hear before it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if certificate:
        context.load_cert_chain(certificate)
    plain = socket_in(namespace)
    plain.connect((address, port))
    plain.sendall(first)
    return context.wrap_socket(plain)


RPC_TLS, RPC_TLS_ANYBODY = b"\x03", b"\x07"  # consul 1.8 agent/pool/conn.go
RPC_CONSUL, RPC_RAFT = b"\x00", b"\x01"


def call(connection: ssl.SSLSocket, method: str, arguments: dict[str, object]) -> str:
    connection.sendall(packed({"ServiceMethod": method, "Seq": 1}) + packed(arguments))
    return connection.recv(4096).decode("utf-8", "replace")


@pytest.fixture(scope="module")
def certificate(loot: Loot, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The worker's certificate with its key."""
    path = tmp_path_factory.mktemp("worker") / "node.pem"
    path.write_text(loot.worker.read(f"{CONFIG}/node.pem"))
    return path


def test_nothing_signs_a_certificate_for_a_worker(
    lab: Lab, loot: Loot, four: list[Machine], certificate: Path
) -> None:
    for token in (None, *loot.tokens):
        for request in SIGNERS:
            answer = ask(loot.worker, *request, token=token)
            assert (answer.status, OFF in answer.text) == (500, True), request
    namespace, server = lab.netns_path, four[0].address
    asked: dict[str, object] = {"CSR": "x", "Datacenter": "lab", "Token": loot.own}
    with greet(namespace, server, 8300, RPC_TLS_ANYBODY) as anybody:
        assert OFF in call(anybody, "AutoEncrypt.Sign", asked)
    said = {"ConnectCA.Sign": OFF, "AutoEncrypt.Sign": "can't find service AutoEncrypt.Sign"}
    for method, words in said.items():
        with greet(namespace, server, 8300, RPC_TLS, certificate) as member:
            member.sendall(RPC_CONSUL)
            assert words in call(member, method, asked)


def test_auto_encrypt_gives_a_worker_no_servers_name(lab: Lab, four: list[Machine]) -> None:
    names = {"auto_encrypt": {"tls": True, "dns_san": ["server.lab.consul"]}}
    worker = four[-1]
    with foreign_consul(lab, "signed", files=worker, starts=False, config=names) as consul:
        refused = consul.wait_log("AutoEncrypt.Sign RPC failed|Connect must be enabled")
        assert OFF in refused
        certificates = list(consul.directory.rglob("*.pem"))
        assert {path.name for path in certificates} == {"ca.pem", "node.pem"}, "what it was given"
        assert (consul.directory / "node.pem").read_text() == worker.read(f"{CONFIG}/node.pem")


def verified(*arguments: str | Path) -> str:
    """What OpenSSL says of a certificate: OK, or why not."""
    said = host.run("openssl", "verify", *arguments, check=False)
    if said.returncode == 0:
        return "OK"
    return next(line for line in said.stderr.splitlines() if line.startswith("error"))


def test_a_workers_certificate_is_no_servers_and_makes_no_other(
    loot: Loot, certificate: Path, tmp_path: Path
) -> None:
    authority = tmp_path / "ca.pem"
    authority.write_text(loot.authority)
    trust = ("-CAfile", authority)
    assert verified(*trust, "-purpose", "sslclient", certificate) == "OK"
    assert "unsuitable certificate purpose" in verified(
        *trust, "-purpose", "sslserver", certificate
    )
    named = ("-verify_hostname", "server.lab.consul")
    assert "hostname mismatch" in verified(*trust, *named, certificate)

    def signed(issuer: Path) -> Path:
        """A server's certificate, signed by the worker's key in the name of `issuer`."""
        key = serialization.load_pem_private_key(certificate.read_bytes(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        now = datetime.datetime.now(datetime.timezone.utc)
        made = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([]))
            .issuer_name(x509.load_pem_x509_certificate(issuer.read_bytes()).subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(hours=1))
            .not_valid_after(now + datetime.timedelta(days=1))
            .add_extension(x509.SubjectAlternativeName([x509.DNSName("server.lab.consul")]), True)
            .sign(key, hashes.SHA256())
        )
        path = tmp_path / "forged.pem"
        path.write_bytes(made.public_bytes(serialization.Encoding.PEM))
        return path

    chain = ("-untrusted", certificate)
    assert "invalid CA certificate" in verified(*trust, *chain, signed(certificate))
    assert "signature failure" in verified(*trust, signed(authority))


def test_a_workers_certificate_shows_no_server_to_a_node(
    lab: Lab, loot: Loot, four: list[Machine], certificate: Path, tmp_path: Path
) -> None:
    """As every node's Consul looks at a server; the real server passes."""
    (tmp_path / "ca.pem").write_text(loot.authority)
    looks = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))
    with socket_in(lab.netns_path) as plain:
        plain.connect((four[0].address, 8300))
        plain.sendall(RPC_TLS)
        with looks.wrap_socket(plain, server_hostname="server.lab.consul") as secured:
            assert secured.version() == "TLSv1.3"

    shows = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    shows.load_cert_chain(certificate)
    ours, theirs = socket.socketpair()

    def serve() -> None:
        with contextlib.suppress(ssl.SSLError, OSError):
            shows.wrap_socket(theirs, server_side=True).close()

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        with pytest.raises(ssl.SSLCertVerificationError) as caught:
            looks.wrap_socket(ours, server_hostname="server.lab.consul")
    finally:
        ours.close()
        thread.join()
        theirs.close()
    assert "unsuitable certificate purpose" in caught.value.verify_message


@pytest.mark.xfail(
    images.CONSUL_VERSION == images.DEBIANS_CONSUL,
    strict=True,
    reason="CVE-2021-37219: fixed in Consul 1.8.15, 1.9.9 and 1.10.2; Debian has 1.8.7",
)
def test_a_workers_certificate_opens_no_raft_stream(
    lab: Lab, four: list[Machine], certificate: Path
) -> None:
    """A vote request of term 0, which is always refused; that it is answered is the hole."""
    vote = {"ProtocolVersion": 3, "Term": 0, "Candidate": "x", "LastLogIndex": 0, "LastLogTerm": 0}
    with greet(lab.netns_path, four[0].address, 8300, RPC_TLS, certificate) as member:
        member.sendall(RPC_RAFT + b"\x01" + packed(vote))
        assert b"Granted" not in member.recv(4096)


def test_only_the_ports_in_the_table_have_listeners(four: list[Machine]) -> None:
    for machine in four:
        assert listeners(machine) == LISTENERS[machine.name.rstrip("123")], machine.name


CLOSED_PORTS = (22, 53, 2375, 2376, 4243, 8500, 8501, 8502, 8600)


def test_a_stranger_is_refused_by_every_port_that_nodes_alone_use(
    lab: Lab, four: list[Machine]
) -> None:
    """Consul's HTTP and DNS and the Engine's API among them."""
    for machine, ports in ((four[0], CLOSED_PORTS), (four[-1], (*CLOSED_PORTS, 2377, 8300))):
        for port in ports:
            with socket_in(lab.netns_path) as plain, pytest.raises(ConnectionRefusedError):
                plain.connect((machine.address, port))
        for port in (8500, 8600):
            with socket_in(lab.netns_path, socket.SOCK_DGRAM) as plain:
                plain.connect((machine.address, port))
                plain.send(b"\0" * 12)
                with pytest.raises(ConnectionRefusedError):  # by ICMP: nobody listens
                    plain.recv(512)


@pytest.fixture(scope="module")
def self_signed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A certificate that names a server, by a CA of the stranger's own."""
    pki, path = LocalPki(), tmp_path_factory.mktemp("stranger") / "own.pem"
    seed = pki.seed()
    authority = pki.authority(seed, time.time())
    names = ("server.lab.consul", "server1.server.lab.consul")
    path.write_text(pki.issue(seed, authority, names, 86400, time.time()).reveal())
    return path


def test_consuls_rpc_wants_a_certificate_of_this_cluster(
    lab: Lab, four: list[Machine], self_signed: Path
) -> None:
    """The one call that it takes from anybody would be for a certificate, and is turned off."""
    namespace, address = lab.netns_path, four[0].address
    for first in (RPC_CONSUL, RPC_RAFT, b"\x04", b"GET / HTTP/1.0\r\n\r\n"):
        with socket_in(namespace) as plain:
            plain.connect((address, 8300))
            plain.sendall(first)
            assert plain.recv(100) == b"", "hung up on"
    for certificate in (None, self_signed):
        with (
            pytest.raises(ssl.SSLError, match=r"BAD_CERTIFICATE|CERTIFICATE_REQUIRED|UNKNOWN_CA"),
            greet(namespace, address, 8300, RPC_TLS, certificate) as secured,
        ):
            secured.recv(100)  # with TLS 1.3 a refusal shows on a read
    calls = ("KVS.Get", "KVS.Apply", "ACL.TokenRead", "Status.Leader", "Catalog.Register")
    for method in calls:
        with greet(namespace, address, 8300, RPC_TLS_ANYBODY) as secured:
            said = call(secured, method, {"Datacenter": "lab"})
            assert f"can't find service {method}" in said
    with greet(namespace, address, 8300, RPC_TLS_ANYBODY) as secured:
        assert OFF in call(secured, "AutoEncrypt.Sign", {"CSR": "x", "Datacenter": "lab"})


def test_swarms_managers_want_a_certificate_or_a_join_token(
    lab: Lab, four: list[Machine], self_signed: Path
) -> None:
    """Anybody may open TLS there, as a node that joins must; a certificate has to be theirs."""
    with greet(lab.netns_path, four[0].address, 2377) as secured:
        assert secured.version() == "TLSv1.3"
        # RFC 9113, 6.5: a SETTINGS frame is the first word of a server.
        assert secured.recv(100)[3:5] == b"\x04\x00"
    with (
        pytest.raises(ssl.SSLError, match="UNKNOWN_CA"),
        greet(lab.netns_path, four[0].address, 2377, b"", self_signed) as secured,
    ):
        secured.recv(100)
    with socket_in(lab.netns_path) as plain:
        plain.connect((four[0].address, 2377))
        plain.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert plain.recv(200) == b"", "hung up on"
