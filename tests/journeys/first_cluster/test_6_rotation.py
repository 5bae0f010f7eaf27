"""Keys, tokens, certificates and CA change on a running cluster, which nobody notices."""

from __future__ import annotations

import json
from typing import Any

from tests.lab.clusters import cluster
from tests.lab.observers.elections import ask, token, undisturbed
from tests.lab.observers.secret_searches import KEYRING, SECRETS
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

NODE_PEM = "/var/lib/nodeagent/consul/config/node.pem"

# What a server's RPC port says to the certificate in a file: Consul's byte for TLS, a handshake,
# and a read, on which a refusal shows with TLS 1.3.
SHOW_CERTIFICATE = """
import socket, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[1])
context.load_cert_chain(sys.argv[2])
plain = socket.create_connection((sys.argv[3], 8300), 5)
plain.sendall(b"\\x03")
try:
    secured = context.wrap_socket(plain, server_hostname="server.lab.consul")
    secured.settimeout(1)
    secured.recv(1)
except TimeoutError:
    print("welcome")
except ssl.SSLError as error:
    print("refused:", error.reason)
"""


def rotate(machine: Machine, what: str) -> str:
    return machine.run("nodeagent", "secrets", "rotate", what, timeout_s=120).stdout


def secrets_of(machine: Machine) -> dict[str, Any]:
    return dict(json.loads(machine.read(SECRETS)))


def test_a_rotation_replaces_the_gossip_key(four: list[Machine]) -> None:
    old = four[0].read(KEYRING)
    with undisturbed(four):
        rotate(four[0], "gossip")
    rings = {machine.name: json.loads(machine.read(KEYRING)) for machine in four}
    new = rings["server1"]
    assert len(new) == 1
    assert set(map(json.dumps, rings.values())) == {json.dumps(new)}
    assert new[0] not in old
    assert secrets_of(four[-1])["gossip_key"] == new[0]


def test_a_rotation_replaces_the_tokens_and_revokes_the_old_ones(four: list[Machine]) -> None:
    kv_path = "kv/nodeagent/demo/worker/swarm"
    old = {machine.name: token(machine) for machine in four}
    assert {ask(machine, kv_path, old[machine.name])[0] for machine in four} == {200}
    with undisturbed(four):
        rotate(four[1], "tokens")
    for machine in four:
        assert token(machine) != old[machine.name]
        assert ask(machine, kv_path, token(machine))[0] == 200
        status, words = ask(machine, kv_path, old[machine.name])
        assert status == 403
        assert words.endswith("ACL not found")
        kept = machine.read("/var/lib/nodeagent/consul/config/keys.json")
        assert old[machine.name] not in kept


def test_after_new_tokens_the_servers_still_hear_how_a_node_stands(four: list[Machine]) -> None:
    """Consul tells them by the token with which a service was registered."""
    server, worker = four[0], four[-1]

    def has_status(status: str) -> bool | Waiting:
        _, body = ask(server, f"health/node/{worker.name}", token(server))
        found = {check["ServiceName"]: check["Status"] for check in json.loads(body)}
        return found["nodeagent"] == status or Waiting(found)

    worker.run("nodeagent", "pause", "a", "test")
    try:
        worker.run("systemctl", "restart", "nodeagent")
        wait_until(lambda: has_status("warning"), 60, "the servers to hear of the pause")
    finally:
        worker.run("nodeagent", "resume")
        worker.run("systemctl", "restart", "nodeagent")
    wait_until(lambda: has_status("passing"), 60, "the servers to hear that it is ready")


def test_a_rotation_replaces_the_ca_and_trusts_both_meanwhile(four: list[Machine]) -> None:
    server, worker = four[0], four[-1]
    worker.sh("cp /var/lib/nodeagent/consul/config/node.pem /root/old.pem")
    worker.write("/root/show.py", SHOW_CERTIFICATE)
    ca = "/var/lib/nodeagent/consul/config/ca.pem"

    def show(file: str) -> str:
        return worker.run("python3", "/root/show.py", ca, file, server.address).stdout.strip()

    assert show("/root/old.pem") == "welcome"
    with undisturbed(four):
        rotate(four[2], "ca")
    assert show(NODE_PEM) == "welcome"
    alerts = ("SSLV3_ALERT_BAD_CERTIFICATE", "TLSV1_ALERT_UNKNOWN_CA")  # by the version of Go
    assert show("/root/old.pem") in [f"refused: {alert}" for alert in alerts]
    authorities = {tuple(secrets_of(machine)["authorities"]) for machine in four}
    assert len(authorities) == 1
    assert len(next(iter(authorities))) == 1


def test_a_rotation_replaces_the_swarms_join_tokens(four: list[Machine]) -> None:
    server = four[0]
    before = cluster.consul_kv(server, "swarm/manager-token")
    with undisturbed(four):
        rotate(server, "swarm")
    after = cluster.consul_kv(server, "swarm/manager-token")
    assert after != before
    assert after == server.run("docker", "swarm", "join-token", "-q", "manager").stdout.strip()
    entry = json.loads(cluster.consul_kv(server, "worker/swarm"))
    assert (
        entry["token"] == server.run("docker", "swarm", "join-token", "-q", "worker").stdout.strip()
    )
    # The rest of the Swarm's settings is as it was: docker-py's own update would zero it.
    spec = json.loads(server.run("docker", "system", "info", "-f", "{{json .Swarm}}").stdout)
    assert spec["Cluster"]["Spec"]["Orchestration"]["TaskHistoryRetentionLimit"] == 5
