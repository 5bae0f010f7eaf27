"""Secrets stay where they belong, wrong keys and tokens are refused, and certificates are renewed.

`diagnose` reports gossip with a wrong key for 90 s. All steps that cause it are in this file, so
that the campaign waits for that only once.
"""

from __future__ import annotations

import base64
import contextlib
import fnmatch
import functools
import json
import os
import secrets as random
import socket
import stat
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.keys import Cluster
from tests.journeys.first_cluster.test_3_root_on_a_worker import is_done
from tests.journeys.first_cluster.test_4_containers import assert_isolated
from tests.journeys.first_cluster.test_6_rotation import NODE_PEM
from tests.lab.clusters import cluster
from tests.lab.observers.elections import undisturbed
from tests.lab.observers.secret_searches import (
    KEYRING,
    PREFIX,
    SECRETS,
    STRANGER,
    Call,
    ask,
    collect,
    disk,
    dump_daemon_memory,
    foreign_consul,
    gather,
    members,
    own_token,
    search,
    servers_secrets,
    socket_in,
    store,
    stranger,
    workers_secrets,
)
from tests.lab.rig import images
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.stolen_keys import Loot, consuls_words, packed, search_worker, wait_said

pytestmark = pytest.mark.usefixtures("whole_afterwards")


# -- What root on a worker can write to Consul


@pytest.fixture(scope="module")
def loot(four: list[Machine]) -> Loot:
    """What root finds on the worker's disk."""
    return search_worker(four[-1])


OTHERS = (
    "nodes/server1/secrets",
    "nodes/server1/token",
    "nodes/other/token",
    "swarm/state",
    "swarm/manager-token",
    "swarm/manager-join",
    "swarm/manager-join-second",
    "swarm/new",
    "secrets/state",
    "worker/swarm",
    "worker/secrets",
    "new",
)


def kv_writes(key: str, session: str) -> Iterator[Call]:
    """Every way to write or delete a key in Consul."""
    value = base64.b64encode(b"owned").decode()
    folder = key.rpartition("/")[0] + "/"
    yield "PUT", f"kv/{key}", "owned"
    yield "PUT", f"kv/{key}?cas=0", "owned"
    yield "PUT", f"kv/{key}?acquire={session}", "owned"
    yield "DELETE", f"kv/{key}", None
    yield "DELETE", f"kv/{folder}?recurse", None
    for verb in ("set", "cas", "lock", "delete", "delete-cas"):
        operation = {"Verb": verb, "Key": key, "Value": value, "Index": 0, "Session": session}
        yield "PUT", "txn", [{"KV": operation}]
    yield "PUT", "txn", [{"KV": {"Verb": "delete-tree", "Key": folder}}]


def test_no_token_on_a_worker_writes_what_is_not_its_own(four: list[Machine], loot: Loot) -> None:
    server, worker = four[0], loot.worker
    before = store(server)
    said = ask(worker, "PUT", "session/create", {"Node": worker.name}, token=loot.own)
    session = said.json()["ID"]
    try:
        done = [
            (token, write)
            for token in (None, *loot.tokens)
            for key in (*(f"{PREFIX}{key}" for key in OTHERS), "nodeagent/other/x", "elsewhere/x")
            for write in kv_writes(key, session)
            if is_done(ask(worker, *write, token=token))
        ]
        assert done == []
        assert store(server) == before
        own = list(kv_writes(f"{PREFIX}nodes/{worker.name}/x/x", session))
        mine = [write for write in own if is_done(ask(worker, *write, token=loot.own))]
        assert {write[0] for write in mine} == {"PUT", "DELETE"}, "its own it does write"
    finally:
        ask(worker, "PUT", f"session/destroy/{session}", token=loot.own)
        ask(worker, "DELETE", f"kv/{PREFIX}nodes/{worker.name}/x/x", token=loot.own)
    assert store(server) == before


# -- Secrets in files and in memory


#: Where secrets may be, and on which machines each path has some; all are root's, for root alone.
ON_ALL_NODES = {
    "/etc/nodeagent/secrets.json",
    "/var/lib/nodeagent/node-token.json",
    "/var/lib/nodeagent/consul/tokens.json",
    "/var/lib/nodeagent/consul/config/keys.json",
    "/var/lib/nodeagent/consul/config/node.pem",
    "/var/lib/nodeagent/consul/data/serf/local.keyring",
    "/var/lib/nodeagent/consul/data/services/*",  # Consul keeps the token that registered it
    "/var/lib/nodeagent/consul/data/checks/*",
    # User-data, as cloud-init keeps it.
    "/var/lib/cloud/seed/nocloud/user-data",
    "/var/lib/cloud/instances/*/cloud-config.txt",
    "/var/lib/cloud/instances/*/obj.pkl",
    "/var/lib/cloud/instances/*/user-data.txt",
    "/var/lib/cloud/instances/*/user-data.txt.i",
    "/run/cloud-init/combined-cloud-config.json",
}
RAFT_LOG = "wal/*.wal" if images.CONSUL_MINOR >= (1, 20) else "raft.db"
ALLOWED = {
    "worker": ON_ALL_NODES,
    "server": ON_ALL_NODES | {f"/var/lib/nodeagent/consul/data/raft/{RAFT_LOG}"},
}
# It is there in some runs only: what Consul or cloud-init write later, or on some machines.
SOMETIMES = {
    "/var/lib/nodeagent/consul/data/raft/snapshots/*/state.bin",
    "/run/cloud-init/instance-data-sensitive.json",
}


def role(machine: Machine) -> str:
    return machine.name.rstrip("0123456789")


@pytest.fixture(scope="module")
def canaries(four: list[Machine]) -> dict[str, bytes]:
    return servers_secrets(four[:3]) | workers_secrets(four[0], four[-1])


def path_in(machine: Machine, file: str) -> str:
    """The path in the machine of a file that was found from the box."""
    top = next(str(top) for top in disk(machine) if Path(file).is_relative_to(top))
    return ("/run" if top.endswith("/run") else "") + file.removeprefix(top)


@pytest.mark.parametrize("number", [0, 3], ids=["server", "worker"])
def test_secrets_stand_in_files_of_roots_alone(
    four: list[Machine], canaries: dict[str, bytes], number: int
) -> None:
    machine = four[number]
    allowed = ALLOWED[role(machine)]
    used, wrong = set(), []
    for file, names in search(canaries, *disk(machine)).items():
        path, seen = path_in(machine, file), Path(file).stat()
        patterns = {pattern for pattern in allowed | SOMETIMES if fnmatch.fnmatch(path, pattern)}
        used |= patterns
        is_private = seen.st_uid == 0 and not seen.st_mode & 0o077
        if not patterns or not is_private:
            wrong.append((path, stat.filemode(seen.st_mode), sorted(names)))
    assert wrong == []
    assert used - SOMETIMES == allowed, "the search finds what is there"


def test_a_worker_has_nothing_of_what_is_the_servers(
    four: list[Machine], loot: Loot, tmp_path: Path
) -> None:
    server, worker = four[0], loot.worker
    named = servers_secrets(four[:3])
    for machine, tokens in ((server, (own_token(server),)), (worker, loot.tokens)):
        gather(machine, tokens, tmp_path / machine.name / "told")
        dump_daemon_memory(machine, tmp_path / machine.name / "memory")

    def found(machine: Machine) -> dict[str, set[str]]:
        return search(named, tmp_path / machine.name, *disk(machine))

    assert found(worker) == {}

    # The control: on a server the same search finds what is there, in every kind of source.
    by_file = {Path(file).name: names for file, names in found(server).items()}
    key = "seed 0 in base64"
    assert key in by_file["secrets.json"]
    assert key in by_file["user-data.txt"]
    assert key in by_file["agent"], "in the agent's memory"
    assert "server token" in by_file["consul"], "in Consul's memory"
    assert "key of server1" in by_file["node.pem"], "base64 in lines"
    assert "managers' join token" in by_file["api.1.kv_?recurse"], "base64 in Consul's answer"
    raft_logs = [names for file, names in by_file.items() if file.endswith(("raft.db", ".wal"))]
    assert any("managers' join token" in names for names in raft_logs)


def test_the_search_finds_secrets_that_are_encoded(tmp_path: Path) -> None:
    secret = os.urandom(32)
    for shift in range(3):
        text = base64.b64encode(b"x" * shift + secret + b"y" * 30)
        (tmp_path / f"base64.{shift}").write_bytes(text)
        (tmp_path / f"twice.{shift}").write_bytes(base64.b64encode(b"user-data: " + text))
        lines = base64.encodebytes(b"x" * (30 + shift) + secret + b"y" * 50)
        (tmp_path / f"lines.{shift}").write_bytes(lines)
    (tmp_path / "hex").write_text(secret.hex())
    (tmp_path / "raw").write_bytes(b"\0" + secret + b"\n")
    (tmp_path / "another").write_bytes(os.urandom(10_000))
    found = search({"it": secret}, tmp_path)
    assert {Path(file).name for file in found} == {
        *(f"{kind}.{shift}" for kind in ("base64", "twice", "lines") for shift in range(3)),
        "hex",
        "raw",
    }


# -- What a container can reach

NETWORKS = {"attacked": "bridge", "attacked-wide": "overlay --attachable"}  # with their drivers


@pytest.fixture(scope="module")
def with_networks(four: list[Machine]) -> Iterator[tuple[Machine, Machine]]:
    """A server and a worker with containers on every kind of network."""
    server, worker = four[0], four[-1]
    for machine in (server, worker):
        machine.run("docker", "network", "create", "attacked")
    server.sh(f"docker network create -d {NETWORKS['attacked-wide']} attacked-wide")
    yield server, worker
    for machine in (server, worker):
        machine.run("docker", "network", "rm", "attacked")

    def removed() -> bool | Waiting:
        said = server.run("docker", "network", "rm", "attacked-wide", check=False)
        return said.returncode == 0 or Waiting(said.stderr)

    wait_until(removed, 30, "the network to go")


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("role", ["server", "worker"])
def test_a_container_reaches_neither_metadata_nor_consul(
    with_networks: tuple[Machine, Machine], four: list[Machine], role: str, network: str
) -> None:
    assert_isolated(with_networks[("server", "worker").index(role)], network, four)


# -- Secrets in the output of commands, in logs and in processes


@pytest.fixture
def nothing_kept(four: list[Machine]) -> Iterator[None]:
    yield
    four[0].sh("rm -rf /root/canary /run/systemd/system/nodeagent.service.d/verbose.conf")
    four[0].sh("systemctl daemon-reload; systemctl restart nodeagent", timeout_s=60)


COMMANDS = (
    "--help",
    "--version",
    "status",
    "status --json",
    "plan",
    "plan --json",
    "diagnose --all",
    "diagnose --json",
    "diagnose --deep --all",
    "diagnose --bundle -",
    "validate",
    "validate --json",
    "schema",
    "secrets new /etc/nodeagent/secrets.json",
    "user-data --role server --secrets /etc/nodeagent/secrets.json /etc/nodeagent/node.yaml",
    "apply --spec /etc/nodeagent/secrets.json",
    "validate /etc/nodeagent/secrets.json",
    "apply",
    "run",
)
# What `install` is given in their place, each wrong in its own way.
BAD_SECRETS: dict[str, Callable[[str], str]] = {
    "cut": lambda text: text[: len(text) // 2],
    "no-json": lambda text: text.replace(",", ";"),
    "too-long": lambda text: text.replace('key": "', 'key": "A'),
    "unknown": lambda text: text.replace('{"', '{"x": 1, "').replace("{\n", '{"x": 1,\n'),
    "renamed": lambda text: text.replace('"authorities"', '"authority"'),
    "values-as-keys": lambda text: json.dumps(dict.fromkeys(_texts(json.loads(text)), 1)),
    "list": lambda text: json.dumps(_texts(json.loads(text))),
    "open": lambda text: text,  # with mode 644
    "other-role": lambda text: text,  # of a machine that is one
}


def _texts(data: dict[str, object]) -> list[str]:
    return [value for value in data.values() if isinstance(value, str)]


def say_everything(machine: Machine, other: Machine) -> dict[str, str]:
    """What every command says to root, with -v, and to nobody, by the command."""
    said: dict[str, str] = {}
    nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--")

    def run(*words: str, who: tuple[str, ...] = ()) -> int:
        done = machine.run(*who, "nodeagent", *words, check=False, timeout_s=120)
        assert done.returncode != Exit.BUG, f"{words}: {done.stderr[-500:]}"
        said[" ".join([*who[:1], *words])] = f"{done.stdout}\n{done.stderr}"
        return done.returncode

    text = machine.read(str(paths.SECRETS))
    for name, spoil in BAD_SECRETS.items():
        bad = other.read(str(paths.SECRETS)) if name == "other-role" else spoil(text)
        file = f"/root/canary/{name}"
        machine.write(file, bad, 0o644 if name == "open" else 0o600)
        words = ("-v", "install", "--spec", str(paths.SPEC), "--secrets", file)
        assert run(*words) == Exit.BAD_SPEC, name
    for command in COMMANDS:
        run("-v", *command.split())
        run(*command.split(), who=nobody)
    return said


@pytest.mark.usefixtures("nothing_kept")
def test_no_command_no_log_and_no_process_shows_a_secret(
    four: list[Machine], canaries: dict[str, bytes], tmp_path: Path
) -> None:
    """The agent writes its keys anew meanwhile, with -v, and the machine has booted with them."""
    machine, other = four[0], four[-1]
    said = say_everything(machine, other)

    machine.run("systemctl", "stop", "nodeagent")
    machine.sh(f"rm {paths.CONSUL_TOKENS} {paths.CONSUL_KEYS} {paths.CONSUL_AUTHORITIES}")
    for words in ("plan", "-v plan", "plan --json"):
        done = machine.run("nodeagent", *words.split(), check=False)
        said[f"{words}, with files to write"] = done.stdout + done.stderr
        assert "keys.json" in done.stdout
    drop_in = "/run/systemd/system/nodeagent.service.d/verbose.conf"
    command = "ExecStart=\nExecStart=/opt/nodeagent/nodeagent -v run\n"
    machine.write(drop_in, f"[Service]\n{command}")
    planted = random.token_hex(20)
    machine.sh(f"logger -t planted {planted}; systemctl daemon-reload; systemctl start nodeagent")
    cluster.wait_ready([machine])
    machine.run("test", "-e", str(paths.CONSUL_KEYS))

    hidden = ("systemd-run", "--quiet", "--collect", "--unit=planted", f"--setenv=X={planted}")
    machine.run(*hidden, "sleep", "1000")
    try:
        gather(machine, (), tmp_path)
    finally:
        machine.run("systemctl", "stop", "planted")
    said["units"] = machine.sh(
        "systemctl cat 'nodeagent*' docker.service; systemctl show '*'", timeout_s=60
    )
    said["engine"] = machine.sh("docker info; docker version; docker network ls; docker ps -a")
    said["console"] = machine.console_log.read_text("utf-8", "replace")
    said["/run/nodeagent"] = machine.sh("find /run/nodeagent -type f -exec cat {} +")
    said["cloud-init"] = machine.sh("cat /var/log/cloud-init*.log /run/cloud-init/*.log")
    collect(tmp_path, said)

    shown = {Path(file).name: names for file, names in search(canaries, tmp_path).items()}
    assert shown == {}
    found = [Path(file).name for file in search({"planted": planted.encode()}, tmp_path)]
    assert "journal" in found, "the search finds what is there"
    assert any(name.endswith(".environ") for name in found)
    (tmp_path / "control").write_text(f"token={own_token(machine)}")
    assert [Path(file).name for file in search(canaries, tmp_path)] == ["control"]


# -- Wrong keys and tokens, and certificates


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
