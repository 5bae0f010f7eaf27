"""Wrong keys and tokens are refused and named, and certificates are renewed.

`diagnose` reports gossip with a wrong key for 90 s. All steps that cause it are in this file, so
that the campaign waits for that only once.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import json
import os
import socket
import time
from collections.abc import Callable, Iterator

import pytest

from nodeagent.core import paths
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.keys import Cluster
from tests.journeys.first_cluster.test_6_rotation import NODE_PEM
from tests.lab.clusters import cluster
from tests.lab.observers.elections import undisturbed
from tests.lab.observers.secret_searches import (
    KEYRING,
    PREFIX,
    SECRETS,
    STRANGER,
    foreign_consul,
    members,
    socket_in,
    store,
    stranger,
)
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.stolen_keys import consuls_words, packed, wait_said

pytestmark = pytest.mark.usefixtures("whole_afterwards")

NODE_TOKEN = "/var/lib/nodeagent/node-token.json"
PKI = LocalPki()


@pytest.fixture
def worker(four: list[Machine]) -> Iterator[Machine]:
    """The worker; its secrets are restored and it is ready again afterwards."""
    machine = four[-1]
    kept = machine.read(SECRETS)
    yield machine
    machine.write(SECRETS, kept, 0o600)
    cluster.wait_ready(four)


def blocked(machine: Machine, words: str) -> str:
    """The whole message of a machine that is blocked with these words in it."""

    def seen() -> bool | Waiting:
        said = cluster.status(machine)
        is_it = said.get("state") == "blocked" and words in said["sentence"]
        return is_it or Waiting(str(said.get("sentence")))

    machine.run("systemctl", "restart", "nodeagent")  # now, and not at its slow timer
    wait_until(seen, 90, f"{machine.name} to be blocked: {words}")
    return str(cluster.status(machine)["sentence"])


def worker_secrets(now: float) -> str:
    """What a worker of another cluster has, made at this time."""
    data = spec.parse("{cluster: demo, servers: 1, address: eth1, datacenter: lab}", "x", Cluster)
    made = cluster_secrets.for_workers(cluster_secrets.new(PKI, now), data, PKI, now)
    return cluster_secrets.dump(made).reveal()


NO_KEY = {
    "without a key": "Remote state is encrypted and encryption is not configured",
    "with another key": "No installed keys could decrypt the message",
}


@pytest.mark.parametrize("how", NO_KEY)
def test_gossip_takes_no_stranger_in(lab: Lab, four: list[Machine], how: str) -> None:
    key = {"encrypt": base64.b64encode(os.urandom(32)).decode()} if "another" in how else {}
    with foreign_consul(lab, "stranger", config=key) as consul:
        for machine in (four[0], four[-1]):
            said = consul.ask("PUT", f"agent/join/{machine.address}")
            assert said.status == 500
            assert NO_KEY[how] in said.text
            assert [each["Name"] for each in consul.ask("GET", "agent/members").json()] == [
                "stranger"
            ]
    assert set(members(four[0])) == {machine.name for machine in four}


def engines_words(machine: Machine) -> str:
    return machine.journal("docker", since="-2min")


# memberlist/net.go: message types. Consul 1.8.7 and Engine 26.1 have the same library.
PING, PUSH_PULL, ENCRYPTED = b"\0", b"\6", b"\n"
GOSSIP: dict[str, tuple[int, Callable[[Machine], str], str]] = {
    "consul": (8301, consuls_words, "Decrypt packet failed"),
    "swarm": (7946, engines_words, "Decrypt packet failed"),
}


@pytest.mark.parametrize("whose", GOSSIP)
@pytest.mark.parametrize("role", ["server", "worker"])
def test_gossip_that_is_not_encrypted_is_not_understood(
    lab: Lab, four: list[Machine], role: str, whose: str
) -> None:
    """A stream is answered, but with what only members can read; a packet is not at all."""
    machine = four[0] if role == "server" else four[-1]
    port, words, complaint = GOSSIP[whose]
    with socket_in(lab.netns_path) as stream:
        stream.connect((machine.address, port))
        state = {"Nodes": 0, "UserStateLen": 0, "Join": True}
        stream.sendall(PUSH_PULL + packed(state))
        answer = stream.recv(4096)
        assert answer[:1] == ENCRYPTED
        assert machine.name.encode() not in answer
        asker = f"from={':'.join(map(str, stream.getsockname()))}"
        refused = "Encryption is configured but remote state is not encrypted"
        wait_said(functools.partial(words, machine), f"{refused} {asker}")
    with stranger(lab), socket_in(lab.netns_path, socket.SOCK_DGRAM) as packets:
        packets.bind((STRANGER, 0))
        packets.sendto(PING + packed({"SeqNo": 1, "Node": ""}), (machine.address, port))
        asker = f"from={':'.join(map(str, packets.getsockname()))}"
        wait_said(functools.partial(words, machine), f"{complaint}: .*{asker}")
        packets.setblocking(False)
        with pytest.raises(BlockingIOError):
            packets.recv(4096)


def test_a_node_with_another_clusters_key_is_blocked_and_names_the_fix(
    lab: Lab, four: list[Machine]
) -> None:
    """It is new, so nothing but its key is wrong; the cluster does not notice it."""
    data = cluster.cluster_file(lab)
    newcomer = lab.machine(
        "worker7", address="10.10.0.27", user_data=cluster.user_data(data, "worker")
    )
    try:
        newcomer.boot()
        newcomer.wait_cloud_init()
        newcomer.run("systemctl", "stop", "nodeagent", paths.CONSUL_UNIT)
        newcomer.run("rm", "-f", KEYRING)
        newcomer.write(SECRETS, worker_secrets(time.time()), 0o600)
        with undisturbed(four):
            message = blocked(newcomer, "cannot decrypt this node's gossip: the key")
        assert f"of {SECRETS}, is not the cluster's" in message
        assert "nodeagent install --secrets FILE" in message
    finally:
        newcomer.destroy()


def test_a_deleted_token_is_named_and_one_command_replaces_it(
    four: list[Machine], worker: Machine
) -> None:
    """Named, and asked for anew by the one command that the message gives."""
    own = worker.read(NODE_TOKEN)
    assert (
        "delete Consul's token for"
        in four[0].run("nodeagent", "secrets", "forget", worker.name, "--yes").stdout
    )
    message = blocked(worker, "Consul does not know the token that this node sends")
    assert f"rm {NODE_TOKEN}" in message
    assert worker.read(NODE_TOKEN) == own
    worker.sh(f"rm {NODE_TOKEN}; systemctl restart nodeagent")
    cluster.wait_ready(four)
    assert json.loads(worker.read(NODE_TOKEN))["tokens"] != json.loads(own)["tokens"]


def test_swarm_takes_no_made_up_join_token(four: list[Machine]) -> None:
    """A real Engine asks, on the worker but with nothing of its own."""
    worker = four[-1]
    entry = json.loads(base64.b64decode(store(four[0])[f"{PREFIX}worker/swarm"][1]))
    *digest, _ = entry["token"].split("-")
    made_up = "-".join([*digest, "0" * 25])
    unit, home = "stranger-engine", "/run/stranger-engine"
    engine = ("docker", "-H", f"unix://{home}/docker.sock")
    worker.run(
        *("systemd-run", "--quiet", "--collect", f"--unit={unit}", "dockerd", "--config-file="),
        *(f"--host=unix://{home}/docker.sock", f"--pidfile={home}/pid", "--bridge=none"),
        *(f"--data-root={home}/data", f"--exec-root={home}/exec", "--iptables=false"),
        *("--ip-forward=false", "--ip6tables=false", "--storage-driver=vfs"),
        *("--containerd=/run/containerd/containerd.sock", "--containerd-namespace=stranger"),
    )
    try:

        def answers() -> bool | Waiting:
            said = worker.run(*engine, "info", check=False)
            return said.returncode == 0 or Waiting(said.stderr)

        wait_until(answers, 30, "the stranger's Engine")
        said = worker.run(
            *engine, "swarm", "join", "--token", made_up, f"{four[0].address}:2377", check=False
        )
        assert said.returncode == 1
        assert "A valid join token is necessary to join this cluster" in said.stderr
        listed = cluster.swarm_nodes(four[0])
        assert set(listed) == {machine.name for machine in four}
    finally:
        worker.run("systemctl", "stop", unit, timeout_s=60)
        worker.sh(f"rm -rf {home}")
    with contextlib.suppress(LabError):
        worker.run("systemctl", "reset-failed", unit)


def test_a_server_replaces_its_certificate_and_consul_takes_it_without_a_restart(
    four: list[Machine],
) -> None:
    server = four[1]
    before = server.read(NODE_PEM)
    with undisturbed(four):
        server.sh(f"rm {NODE_PEM} && nodeagent apply")
    assert server.read(NODE_PEM) != before
    assert served(server) == certificate(server.read(NODE_PEM))


SERVED = """
import socket, ssl, sys
context = ssl._create_unverified_context()
context.load_cert_chain("/var/lib/nodeagent/consul/config/node.pem")
plain = socket.create_connection((sys.argv[1], 8300), 5)
plain.sendall(b"\\x03")
der = context.wrap_socket(plain).getpeercert(binary_form=True)
print(ssl.DER_cert_to_PEM_cert(der))
"""


def served(server: Machine) -> str:
    """The certificate that a server's RPC port shows now."""
    said = server.run("python3", "-c", SERVED, server.address).stdout
    return certificate(said)


def certificate(pem: str) -> str:
    return pem[: pem.index("-----END CERTIFICATE-----")].strip()


def test_a_certificate_is_renewed_before_it_expires(four: list[Machine]) -> None:
    server = four[1]
    spec = server.read(str(paths.SPEC))
    short = spec.replace("consul:\n", "consul:\n  certificate_lifetime: 2m\n")
    server.write(str(paths.SPEC), short, 0o600)
    try:
        server.sh(f"rm {NODE_PEM} && nodeagent apply")
        first, file = served(server), cluster.inside(server, NODE_PEM)
        wait_until(lambda: certificate(file.read_text("utf-8")) != first, 120, "a new certificate")
        wait_until(lambda: served(server) != first, 30, "Consul to show it")
    finally:
        server.write(str(paths.SPEC), spec, 0o600)
        server.sh(f"rm {NODE_PEM} && nodeagent apply")
