"""What the tests of the cluster's secrets need: Consul asked from anywhere, and searches for keys.

    ask, as_server      one request to Consul, from a machine or from the lab's network
    foreign_consul      a Consul that no agent takes care of, with the files of a machine or without
    search              files that hold a secret, also in hexadecimal digits or in base64
    gather              write down what is in no file of a machine: logs and answers
    dump_daemon_memory  write down the memory of a machine's agent and Consul
    *_secrets           the secrets that servers or workers have, by name

All of it works on machines of the lab alone, and on processes in its network.
"""

from __future__ import annotations

import base64
import contextlib
import ctypes
import http.client
import json
import os
import re
import signal
import socket
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets
from tests.lab.clusters import cluster
from tests.lab.rig import host, images
from tests.lab.rig.host import LabError, Process, Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, PREFIX_BITS, Lab, Machine

PREFIX = "nodeagent/demo/"
MANAGER_TOKEN = f"{PREFIX}swarm/manager-token"
#: Files and directories on a node.
NODE_TOKEN = "/var/lib/nodeagent/node-token.json"
TOKENS = "/var/lib/nodeagent/consul/tokens.json"
CONFIG = "/var/lib/nodeagent/consul/config"
STRANGER = "10.10.0.99"  # an address of the lab's network that no machine has
UUID = re.compile(rb"\b[0-9a-f]{8}-(?:[0-9a-f]{4}-){3}[0-9a-f]{12}\b")

_CLONE_NEWNET = 0x40000000  # sched.h: a network namespace


Call = tuple[str, str, object]  # method, path, body

# -- sockets and Consul's HTTP API -----------------------------------------------------------


def socket_in(namespace: Path, family: int = socket.SOCK_STREAM) -> socket.socket:
    """A socket of another network namespace, which it belongs to for good (setns(2)).

    This thread enters the namespace only to make it. `family` is the type of the socket. Raises
    `LabError` if the namespace cannot be entered.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    own_namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    other_namespace = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if libc.setns(other_namespace, _CLONE_NEWNET):
            raise LabError(f"{namespace}: {os.strerror(ctypes.get_errno())}")
        try:
            made_socket = socket.socket(socket.AF_INET, family)
        finally:
            if libc.setns(own_namespace, _CLONE_NEWNET):
                os.abort()  # nothing of this process may go on in a machine's network
    finally:
        os.close(own_namespace)
        os.close(other_namespace)
    made_socket.settimeout(10)
    return made_socket


def network(of: Machine) -> Path:
    """The file of a running machine's network namespace."""
    return Path(f"/proc/{of.leader}/ns/net")


@dataclass(frozen=True)
class Answer:
    """Consul's answer to a request. Its `repr` leaves the body out, which may be long."""

    status: int
    body: bytes = field(repr=False)

    @property
    def text(self) -> str:
        return self.body.decode("utf-8", "replace").strip()

    def json(self) -> Any:
        return json.loads(self.body)


class _Connection(http.client.HTTPConnection):
    """A connection to 127.0.0.1 in another network namespace."""

    def __init__(self, namespace: Path, port: int) -> None:
        super().__init__("127.0.0.1", port)
        self.namespace = namespace

    def connect(self) -> None:
        self.sock = socket_in(self.namespace)
        self.sock.connect((self.host, self.port))


def ask(
    where: Machine | Path,
    method: str,
    path: str,
    body: object = None,
    *,
    token: str | None = None,
    port: int = 8500,
) -> Answer:
    """Send one request to the Consul on 127.0.0.1 of a machine or of a network namespace.

    A `body` that is no text is sent as JSON. Raises `OSError` if nobody listens.
    """
    connection = _Connection(where if isinstance(where, Path) else network(where), port)
    text = body if body is None or isinstance(body, str) else json.dumps(body)
    headers = {"X-Consul-Token": token} if token else {}
    with contextlib.closing(connection):
        connection.request(method, f"/v1/{path}", text, headers)
        response = connection.getresponse()
        return Answer(response.status, response.read())


def own_token(machine: Machine) -> str:
    """The Consul token of the machine's agent. That of a server may do everything."""
    return str(json.loads(machine.read(TOKENS))["token"])


def as_server(server: Machine, path: str, method: str = "GET", body: object = None) -> Any:
    """What Consul answers to a server's own token, which may see everything."""
    answer = ask(server, method, path, body, token=own_token(server))
    assert answer.status == 200, f"{path}: {answer.status} {answer.text[:300]}"
    return answer.json()


def store(server: Machine) -> dict[str, tuple[int, str]]:
    """All that is in Consul's KV, by key: the index of the last change, and the value in base64."""
    entries = as_server(server, "kv/?recurse&consistent")
    return {entry["Key"]: (entry["ModifyIndex"], entry["Value"]) for entry in entries}


def managers_secret(server: Machine) -> bytes:
    """The last part of the managers' join token; the others are in the workers' token, too."""
    return base64.b64decode(store(server)[MANAGER_TOKEN][1]).rpartition(b"-")[2]


def members(server: Machine) -> dict[str, dict[str, Any]]:
    """The members of the gossip pool that this server knows, by name."""
    return {member["Name"]: member for member in as_server(server, "agent/members")}


def raft_peers(server: Machine) -> dict[str, bool]:
    """For each server of Consul's Raft, by name, whether it votes."""
    peers = as_server(server, "operator/raft/configuration")["Servers"]
    return {peer["Node"]: peer["Voter"] for peer in peers}


def raft_state(server: Machine) -> tuple[str, str]:
    """The leader's address and the term, as this server has them."""
    raft = as_server(server, "agent/self")["Stats"]["raft"]
    return as_server(server, "status/leader"), raft["term"]


# -- foreign Consuls -------------------------------------------------------------------------


@contextlib.contextmanager
def stranger(lab: Lab, address: str = STRANGER) -> Iterator[Path]:
    """Give the lab's gateway another address, for a process that is none of the machines.

    Yields the file of the network namespace that such a process has to be in.
    """
    lab.run("ip", "address", "add", f"{address}/{PREFIX_BITS}", "dev", BRIDGE)
    try:
        yield lab.netns_path
    finally:
        lab.run("ip", "address", "delete", f"{address}/{PREFIX_BITS}", "dev", BRIDGE)


@dataclass(frozen=True)
class Consul:
    """A Consul that `foreign_consul` runs."""

    namespace: Path  # the file of its network namespace
    directory: Path  # has its configuration, data and log
    process: Process
    port: int  # of its HTTP API on 127.0.0.1
    token: str  # that may do everything with this one agent

    @property
    def data(self) -> Path:
        return self.directory / "data"

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text("utf-8", "replace")

    def ask(self, method: str, path: str, body: object = None) -> Answer:
        return ask(self.namespace, method, path, body, token=self.token, port=self.port)

    def wait_log(self, pattern: str, timeout_s: float = 60) -> str:
        """Wait until its log matches the regular expression; returns the first line that does."""

        def matching_line() -> str | Waiting:
            assert self.process.alive, self.log[-2000:]
            for line in self.log.splitlines():
                if re.search(pattern, line):
                    return line
            return Waiting(self.log[-500:])

        return wait_until(matching_line, timeout_s, f"Consul to say {pattern}")


#: The token of every foreign Consul for its own agent.
RECOVERY = "11111111-2222-3333-4444-555555555555"


@contextlib.contextmanager
def foreign_consul(
    lab: Lab,
    name: str,
    *,
    files: Machine | None = None,
    address: str = STRANGER,
    starts: bool = True,
    config: Mapping[str, object] | None = None,
) -> Iterator[Consul]:
    """Run a Consul on the lab's network while the block runs.

    With `files`, it joins the cluster with that machine's keys and certificate; `config` adds to
    its configuration. If it `starts`, it answers when the block begins. After the block its process
    has ended, but the cluster may still know it: see `wait_forgotten`.
    """
    with contextlib.ExitStack() as stack:
        # A new directory each time, so that nothing of an earlier one is found in it.
        scratch = tempfile.TemporaryDirectory(prefix=f"consul-{name}-", dir=lab.state_dir)
        directory = Path(stack.enter_context(scratch))
        namespace = stack.enter_context(stranger(lab, address))
        settings = _settings(name, address, directory)
        if files is not None:
            settings |= _membership(files, directory)
        settings |= config or {}
        (directory / "consul.json").write_text(json.dumps(settings))
        process = host.spawn(
            *("nsenter", f"--net={namespace}", "--", images.consul_binary(), "agent"),
            f"-config-file={directory / 'consul.json'}",
            log=directory / "log",
            groups=lab.make_service_groups(),
        )
        stack.callback(_end, process)
        consul = Consul(namespace, directory, process, 18500, RECOVERY)

        def answers() -> bool | Waiting:
            assert process.alive, consul.log[-2000:]
            try:
                answer = consul.ask("GET", "agent/self")
            except OSError as error:
                return Waiting(error)
            return answer.status == 200 or Waiting(answer.text)

        if starts:
            wait_until(answers, 30, f"the Consul of {name}")
        yield consul


def _settings(name: str, address: str, directory: Path) -> dict[str, Any]:
    """The configuration of a foreign Consul that is alone."""
    return {
        "datacenter": "lab",
        "node_name": name,
        "data_dir": str(directory / "data"),
        "bind_addr": address,
        "client_addr": "127.0.0.1",
        "ports": {"http": 18500, "dns": -1, "server": 8300, "serf_wan": -1},
        "disable_update_check": True,
        "performance": {
            "raft_multiplier": 1,
            "leave_drain_time": "0s",
            "rpc_hold_timeout": "500ms",
        },
        "leave_on_terminate": True,
        "connect": {"enabled": False},
        "acl": {
            "enabled": True,
            "default_policy": "deny",
            "tokens": {"agent_master": RECOVERY},
        },
    }


def _membership(machine: Machine, directory: Path) -> dict[str, Any]:
    """What a Consul needs in addition to join the cluster as this machine could.

    The machine's certificates are copied into `directory`.
    """
    for file in ("ca.pem", "node.pem"):
        (directory / file).write_text(machine.read(f"{CONFIG}/{file}"))
    return {
        "encrypt": json.loads(machine.read(f"{CONFIG}/keys.json"))["encrypt"],
        "ca_file": str(directory / "ca.pem"),
        "cert_file": str(directory / "node.pem"),
        "key_file": str(directory / "node.pem"),
        "verify_incoming": True,
        "verify_outgoing": True,
        "verify_server_hostname": True,
        "retry_join": list(cluster.SERVERS.values()),
        "retry_interval": "1s",
    }


def _end(process: Process) -> None:
    """End a Consul so that it leaves the cluster: others look for a dead one for ten seconds."""
    process.signal(signal.SIGTERM)
    with contextlib.suppress(LabError):
        wait_until(lambda: not process.alive, 10, "its leave")
    process.kill()


def wait_forgotten(servers: Sequence[Machine], name: str) -> None:
    """Have the cluster forget a Consul that has ended: it is no member, no peer and no node then.

    Every server is told to. One that hears of its death later than the others would tell them of it
    again.
    """

    def gone() -> bool | Waiting:
        for server in servers:
            ask(server, "PUT", f"agent/force-leave/{name}?prune", token=own_token(server))
        statuses = {server.name: members(server).get(name, {}).get("Status") for server in servers}
        peers = raft_peers(servers[0])
        nodes = [node["Node"] for node in as_server(servers[0], "catalog/nodes")]
        is_gone = set(statuses.values()) == {None} and name not in peers and name not in nodes
        return is_gone or Waiting(f"member {statuses}, peers {peers}, nodes {nodes}")

    wait_until(gone, 90, f"{name} to be forgotten")


# -- searches --------------------------------------------------------------------------------


def disguises(secret: bytes) -> set[bytes]:
    """Byte strings of which a file has at least one if it has the secret in any usual form.

    These forms are the bytes themselves, hexadecimal digits, base64, and base64 of base64, as
    user-data in metadata is. Each half of the secret has its own: text and base64 may be broken
    into lines, and then one of the halves is in one piece.
    """
    half = len(secret) // 2
    # `search` gives grep one pattern a line. So of raw bytes this is the longest without a newline.
    forms = {max(secret.split(b"\n"), key=len)}
    for part in (secret[:half], secret[half:]):
        forms |= {part.hex().encode(), part.hex().upper().encode()}
        if part.isascii():
            forms.add(part)
        for encoded in _in_base64(part):
            forms.add(encoded)
            forms |= _in_base64(encoded)
    short_forms = [form for form in forms if len(form) < 8]
    assert not short_forms, "too short a piece to be told from chance"
    return forms


def _in_base64(part: bytes) -> set[bytes]:
    """How bytes look in the middle of base64.

    That has three forms, by the number of bytes before them modulo 3. The characters at both ends
    are left out: they also depend on the bytes before and after.
    """
    forms = set()
    for shift in range(3):
        encoded = base64.b64encode(b"\0" * shift + part + b"\0" * 3)
        # A character has 6 bits: these are the first and the last that has only bits of the part.
        first = (8 * shift + 5) // 6
        last = (8 * (shift + len(part))) // 6
        forms.add(encoded[first:last])
    return forms


def search(secrets: Mapping[str, bytes], *directories: Path) -> dict[str, set[str]]:
    """Look for secrets, by name, in all files below `directories`.

    Returns the names of the secrets that are in a file in any of their `disguises`, by its path;
    files without any are left out. Raises `LabError` if a file cannot be read.
    """
    names: dict[bytes, str] = {}  # of the secrets, by their disguises
    for name, secret in secrets.items():
        names |= dict.fromkeys(disguises(secret), name)
    with tempfile.NamedTemporaryFile() as patterns:
        patterns.write(b"\n".join(names) + b"\n")
        patterns.flush()
        grep = host.run(
            *("env", "LC_ALL=C", "grep", "-rlaFZ", "--devices=skip", "--exclude-dir=netns"),
            *("-f", patterns.name, "--"),
            *directories,
            check=False,
            timeout_s=300,
        )
        if grep.returncode > 1:
            raise LabError(f"grep: {grep.stderr[-500:]}")
    names_by_file = {}
    for file in filter(None, grep.stdout.split("\0")):
        content = Path(file).read_bytes()
        names_by_file[file] = {name for form, name in names.items() if form in content}
    return names_by_file


def processes(machine: Machine) -> dict[int, str]:
    """Command lines of a machine's processes, those in containers included, by the box's pid."""
    command_lines = {}
    for process in host.cgroup_processes(f"{machine.lab.slug}/m-{machine.name}"):
        with contextlib.suppress(OSError):
            arguments = Path(f"/proc/{process.pid}/cmdline").read_bytes()
            command_line = arguments.replace(b"\0", b" ").decode("utf-8", "replace").strip()
            command_lines[process.pid] = command_line
    return command_lines


def dump_memory(pid: int, to: Path) -> None:
    """Copy the writable memory of a machine's process into a file (proc(5), maps)."""
    with Path(f"/proc/{pid}/mem").open("rb", 0) as memory, to.open("wb") as out:
        for line in Path(f"/proc/{pid}/maps").read_text("utf-8").splitlines():
            span, rights, *_ = line.split()
            if not rights.startswith("rw") or line.endswith(("[vvar]", "[vsyscall]")):
                continue
            start, end = (int(part, 16) for part in span.split("-"))
            with contextlib.suppress(OSError, OverflowError):
                _copy(memory.fileno(), start, end, out.fileno(), pid)


def _copy(memory: int, start: int, end: int, out: int, pid: int) -> None:
    """Copy the pages of a span of memory that are in use: runtimes reserve far more than that.

    `memory` and `out` are file descriptors, `start` and `end` addresses.
    """
    page = os.sysconf("SC_PAGE_SIZE")
    with Path(f"/proc/{pid}/pagemap").open("rb", 0) as file:
        table = os.pread(file.fileno(), 8 * ((end - start) // page), 8 * (start // page))
    for number in range(0, len(table), 8):
        # Each page has 8 bytes in pagemap, of which bit 63 is "present" and bit 62 "swapped".
        if table[number + 7] & 0xC0:
            os.write(out, os.pread(memory, page, start + number // 8 * page))


def collect(to: Path, texts: Mapping[str, str | bytes]) -> None:
    """Write each text into a file of the directory `to`, where `search` can look at it."""
    to.mkdir(parents=True, exist_ok=True)
    for name, text in texts.items():
        data = text if isinstance(text, bytes) else text.encode("utf-8", "surrogateescape")
        (to / name.replace("/", "_")).write_bytes(data)


def disk(machine: Machine) -> Iterable[Path]:
    """Directories with all files that a running machine has written, those in /run included."""
    return machine.upper, machine.volumes, cluster.inside(machine, "/run")


# -- the secrets, and where they could be besides files --------------------------------------------


def servers_secrets(servers: list[Machine]) -> dict[str, bytes]:
    """The secrets that only servers may have, by name; keys as bytes and in base64."""
    pki = LocalPki()
    text = servers[0].read("/etc/nodeagent/secrets.json")
    parsed = cluster_secrets.parse(text, "secrets.json", "server", pki)
    assert isinstance(parsed, cluster_secrets.ServerSecrets)
    by_name: dict[str, bytes] = {}
    seeds = {parsed.cluster_key.reveal()}
    for purpose in cluster_secrets.PURPOSES:
        seeds |= {seed.reveal() for seed in parsed.seeds(purpose)}
    for number, seed in enumerate(sorted(seeds)):
        by_name[f"seed {number} in base64"] = seed.rstrip("=").encode()
        by_name[f"seed {number}"] = base64.b64decode(seed)
    by_name["the CA's key"] = _private_value(pki._authority_key(parsed.seeds("ca")[0]))
    token = cluster_secrets.derive_keys(parsed, pki).server_token
    assert token is not None
    by_name["server token"] = token.reveal().encode()
    by_name["managers' join token"] = managers_secret(servers[0])
    for server in servers:
        node_token = json.loads(server.read(NODE_TOKEN))
        by_name[f"recovery token of {server.name}"] = node_token["recovery"].encode()
        pem = server.read(f"{CONFIG}/node.pem").encode()
        key = serialization.load_pem_private_key(pem, None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        by_name[f"key of {server.name}"] = _private_value(key)
    return by_name


def _private_value(key: ec.EllipticCurvePrivateKey) -> bytes:
    """The secret number of a P-256 key, as it would be in any file with the key."""
    return key.private_numbers().private_value.to_bytes(32, "big")


def workers_secrets(server: Machine, worker: Machine) -> dict[str, bytes]:
    """The secrets that workers have as well, but nobody outside the cluster may, by name."""
    worker_file = json.loads(worker.read("/etc/nodeagent/secrets.json"))
    node_token = json.loads(worker.read(NODE_TOKEN))
    key = serialization.load_pem_private_key(worker_file["certificate"].encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    swarm_record = json.loads(base64.b64decode(store(server)[f"{PREFIX}worker/swarm"][1]))
    by_name = {
        "gossip key in base64": worker_file["gossip_key"].rstrip("=").encode(),
        "gossip key": base64.b64decode(worker_file["gossip_key"]),
        "enrolment token": worker_file["enrolment"].encode(),
        "key of the workers' certificate": _private_value(key),
        "workers' join token": swarm_record["token"].rpartition("-")[2].encode(),
        f"recovery token of {worker.name}": node_token["recovery"].encode(),
        f"token of {worker.name}": own_token(worker).encode(),
    }
    for generation, token in node_token["tokens"].items():
        by_name[f"what {worker.name} made up for {generation}"] = token.encode()
    return by_name


#: Paths of Consul's API that could answer with a secret.
API_PATHS = (
    "kv/?recurse",
    "agent/self",
    "agent/members",
    "agent/metrics",
    "agent/services",
    "agent/checks",
    "catalog/nodes",
    "catalog/services",
    "health/state/any",
    "internal/ui/nodes",
    "internal/ui/services",
    "session/list",
    "query",
    "acl/token/self",
)


def gather(machine: Machine, tokens: tuple[str, ...], to: Path) -> None:
    """Write what can be learnt on a machine, but is not in its files, into the directory `to`.

    That is the journal, what is known of each process, and what Consul answers: to requests without
    a token, and with each of the `tokens`.
    """
    journal = machine.run("journalctl", "-o", "export", timeout_s=60).stdout
    texts: dict[str, str | bytes] = {"journal": journal}
    for pid, command_line in processes(machine).items():
        texts[f"{pid}.cmdline"] = command_line
        with contextlib.suppress(OSError):
            texts[f"{pid}.environ"] = Path(f"/proc/{pid}/environ").read_bytes()
    for number, token in enumerate((None, *tokens)):
        for path in API_PATHS:
            texts[f"api.{number}.{path}"] = ask(machine, "GET", path, token=token).body
    collect(to, texts)


def dump_daemon_memory(machine: Machine, to: Path) -> None:
    """Write the memory of the machine's agent and of its Consul into the new directory `to`."""
    to.mkdir(parents=True)
    command_lines = processes(machine)
    for name, command in (("agent", "nodeagent run"), ("consul", "consul agent -config-dir")):
        (pid,) = (pid for pid, command_line in command_lines.items() if command in command_line)
        dump_memory(pid, to / name)


KEYRING = "/var/lib/nodeagent/consul/data/serf/local.keyring"
SECRETS = "/etc/nodeagent/secrets.json"
