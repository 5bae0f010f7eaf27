"""Machines in memory that answer the calls of the laptop's commands, and that laptop.

tests/contract/test_push_scripts.py holds them to the real functions of `push`, and
tests/journeys/laptop runs all functions on real machines.
"""

from __future__ import annotations

import functools
import io
import itertools
import json
import tarfile
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path, PosixPath
from typing import Any

from nodeagent.core import paths
from nodeagent.core.errors import Exit, LoginError, Secret
from nodeagent.laptop import remove
from nodeagent.laptop import user_data as laptop_user_data
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push.plan import Release
from nodeagent.laptop.push.push import Pusher, PushRequest
from nodeagent.laptop.ssh import installer
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.probe_on_node import ProbeReport
from nodeagent.machine.model import Op
from nodeagent.machine.ssh.client import HostKeyMismatch
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_programs import SUCCESS
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import Role
from tests.unit.expect import Said
from tests.unit.fakes import PKI, FakeClock, FakeFiles
from tests.unit.laptop.cluster_model import NEW_DIGEST, OLD_DIGEST, ClusterModel, Node, Service
from tests.unit.laptop.fake_ssh import FakeSsh

CLUSTER_YAML = """\
cluster: demo
servers: 1
address: 10.0.0.0/16
join: [10.0.0.1]
security: off
consul: {image: "hashicorp/consul:1.22"}
"""


class Program(PosixPath):
    def read_bytes(self) -> bytes:
        return b"a release"


NEW_RELEASE = Release(Program("nodeagent-x86_64.pyz"), NEW_DIGEST, "0.8.0", "beef")
#: The functions that change a machine.
CHANGES = {
    *("record_serials", "begin_push", "install_spec", "finish_push"),
    *("install_nftables", "download_engine", "switch_engine"),
    *("drain_for_command", "undrain", "start_reboot"),
    *("leave_cluster", "disable_agent", "remove_nodeagent"),
}


class Killed(BaseException):
    """The owner's computer has lost power."""


@dataclass
class Shell(FakeSsh):
    """Reaches the machines of a model, each by its host name as the login."""

    model: ClusterModel
    commands_left: float = float("inf")  # that change a machine, before the laptop is killed
    # These are called with the machine and the function's name: before any call, or a change.
    before_call: Callable[[Node, str], None] = lambda _node, _script: None
    before_change: Callable[[Node, str], None] = lambda _node, _script: None
    strangers: dict[str, Node] = field(default_factory=dict)  # of other clusters, by the login
    # New machines by the login, until they are installed: the model has the ones they replace.
    rebuilt: dict[str, Node] = field(default_factory=dict)
    forgotten_keys: list[str] = field(default_factory=list)
    installed_on: list[str] = field(default_factory=list)
    keys_sent_to: list[str] = field(default_factory=list)
    forced_drains: list[str] = field(default_factory=list)
    reboots: list[tuple[str, str]] = field(default_factory=list)  # each with who had drained it
    switches: list[tuple[str, str]] = field(default_factory=list)  # of Docker's packages, likewise
    failing: set[tuple[str, str]] = field(default_factory=set)  # machines, with a switch's function
    user_data_from: list[str] = field(default_factory=list)
    stops_tasks_with: str = "never"  # no service has a task while a spec has this

    @property
    def nodes(self) -> dict[str, Node]:
        return self.model.nodes

    def run_script(self, machine, script, *_arguments, stdin=b"", timeout_s):
        assert timeout_s > 0
        assert script in (installer.UPLOAD_SCRIPT, installer.INSTALL_SCRIPT)
        node = self._log_in(machine, script)
        self.begin_change(node, script)
        if script == installer.INSTALL_SCRIPT:
            files = {Path(name).name: text for name, text in _unpack(stdin).items()}
            node.spec = node.pushed_spec = files["node.yaml"]
            node.secrets = files.get("secrets.json", "")
            node.is_member = node.is_running = node.is_installed = True
            self.nodes[node.hostname] = node
        return SUCCESS

    def begin_change(self, node, name):
        """Every method that changes a machine calls this first."""
        self.commands_left -= 1
        if self.commands_left < 0:
            raise Killed
        self.before_change(node, name)

    def machine_facts(self, node):
        return node.facts()

    def probe(self, *_arguments):
        return itertools.repeat(ProbeReport([], [], []))  # so all ports are unknown

    def has_upload(self, *_arguments):
        return False

    def read_secrets(self, node):
        return node.secrets

    def node_status(self, node):
        return node.status

    def run_nodeagent(self, node, words, _stdin=b""):
        if words[0] == "user-data":
            self.user_data_from.append(node.hostname)
            return RemoteResult(0, user_data(node.spec, words[-1], node.secrets), "")
        if words[0] in ("self-test", "try-storage"):
            return RemoteResult(0, "{}", "")
        if words[0] == "status" and "--wait" in words:
            return RemoteResult(0, self.node_status(node), "")
        if words[0] == "status":
            return RemoteResult(0, self.model.cluster_status(), "")
        self.begin_change(node, words[0])
        return ended(self._run_command(words))

    def become(self, node, command):
        assert command[0] == str(paths.LAUNCHER)
        if command[1] != "drain":
            return self.run_nodeagent(node, command[1:])
        exit_code = self._drain_for_owner(node, command[2:])
        return RemoteResult(exit_code, "" if exit_code else "done\n", "")

    def file_names(self, _node, _directory):
        return []

    def _drain_for_owner(self, asked, arguments):
        node = self.nodes[arguments[-1]]
        if not asked.is_server and asked is not node:  # a worker can drain only itself
            return Exit.BLOCKED
        if not node.is_member or not self.model.has_quorum("engine"):
            return Exit.BLOCKED
        self.before_change(node, "drain")
        if "--back" in arguments:
            self.model.undrain(node, node.drained_by)
        else:
            self.model.drain(node, "owner")
        return 0

    def replace_host_key(self, machine: str) -> list[str]:
        self.rebuilt[machine].has_other_host_key = False
        return ["demo/known_hosts"]

    def forget_host_key(self, machine: str) -> None:
        self.forgotten_keys.append(machine)

    def is_port_reachable(self, machine: str, port: int) -> bool:
        assert port == 2377, machine
        return False

    def log_in(self, machine, call):
        node = self._log_in(machine, call.function.__name__)
        if call.function.__name__ in CHANGES:
            self.begin_change(node, call.function.__name__)
        return node

    def identity(self, node):
        return json.loads(node.identity())

    def _log_in(self, machine: str, script: str) -> Node:
        node = self.strangers.get(machine) or self.rebuilt.get(machine) or self.nodes[machine]
        self.model.tick()
        self.before_call(node, script)
        if not node.is_up:
            raise LoginError("log in to", machine, "Connection timed out")
        if node.has_other_host_key:
            raise HostKeyMismatch(machine, "SHA256:new", f"ssh-keygen -R {machine}")
        return node

    def cluster_state(self, server):
        return self.model.servers_report(server)

    def storage(self, _node):
        return {}

    def swarm_listing(self, server, _about):
        def is_running(service: Service) -> bool:
            node = self.nodes[service.node]
            is_stopped = any(self.stops_tasks_with in each.spec for each in self.nodes.values())
            return node.runs_engine and not (node.drained_by or is_stopped)

        return self.model.swarm_listing(server, is_running)

    def ask_consul(self, server, path, body):
        if not (server.is_member and self.model.has_quorum("consul")):
            return {}
        status, answer = self.model.consul.answer(path, json.loads(body))
        return {"status": status, "body": json.dumps(answer)}

    def _run_command(self, words: tuple[str, ...]) -> int:
        match words:
            case "backup", "--now":  # test_last_backup.py has nodes that keep backups
                return Exit.OK
            case "secrets", "forget", _:  # it asks, and has no terminal
                return Exit.BLOCKED
            case "secrets", "forget", name, "--yes":
                [node] = [each for each in self.rebuilt.values() if each.hostname == name]
                had_token, node.has_token = node.has_token, False
                return Exit.OK if had_token else Exit.USAGE
            case "consul", "kv", "delete", key:
                self.model.consul.transact(Op("delete", key))
                return Exit.OK
            case "consul", "kv", "put", key, value:
                node = self.nodes[key.split("/")[-2]]
                if key.endswith("/leaving") and value == f"left {node.hostname}":
                    node.is_member = False
                return Exit.OK
        raise AssertionError(words)

    def node_state(self, node, with_version):
        state = node.state()
        if not with_version:  # it reports its build only on request
            state["version_line"] = state["version_line"].partition(" (")[0]
        return state

    def hold(self, node, _path, name, is_again, _expiry_s):
        """tests/contract/test_push_lock.py runs the real one."""
        if node.lock_session is not None or (is_again and node.lock_file not in ("", name)):
            yield node.lock_file
            return
        node.lock_session = session = object()
        node.lock_file = name
        try:
            while node.is_up and node.lock_session is session:
                yield None
        finally:
            if node.lock_session is session:
                node.lock_session = None

    def boot_id(self, node):
        return str(node.boots)

    def start_reboot(self, node):
        self.reboots.append((node.hostname, node.drained_by))
        self.model.reboot(node)
        return SUCCESS

    def disable_agent(self, node):
        node.is_running = False
        return SUCCESS

    def leave_cluster(self, node):
        if node.refuses_leave or (node.is_member and not self.model.has_quorum("consul")):
            return ended(Exit.BLOCKED)
        self.model.leave(node)
        return SUCCESS

    def remove_nodeagent(self, node, _is_forced):
        blank = Node(node.hostname, node.address, is_installed=False, is_member=False)
        vars(node).update(vars(blank), lock_session=node.lock_session)
        return SUCCESS

    def drain_for_command(self, node, command, request_key, is_forced):
        assert f"/{node.hostname}/" in request_key, "the key is not this node's"
        node.drained_marker = f"{command}\n"
        if not (node.drained_by or self.model.has_quorum("consul")):
            return ended(Exit.WAITING)  # it cannot read the node's request
        if node.refuses_drain:
            node.drained_by = node.drained_by or "push"
            return ended(Exit.BLOCKED)
        self.model.drain(node, "push")
        if is_forced:
            self.forced_drains.append(node.hostname)
        return SUCCESS

    def undrain(self, node):
        self.model.undrain(node, "push")
        return SUCCESS

    def read_spec(self, node):
        return node.spec

    def record_serials(self, node, text):
        node.serials_json = text

    def install_nftables(self, node):
        node.reported["lacks_nft"] = False
        return SUCCESS

    def download_engine(self, node, _package, _files):
        return ended((node.hostname, "download_engine") in self.failing)

    def switch_engine(self, node, package):
        has_failed = (node.hostname, "switch_engine") in self.failing
        self.switches.append((node.hostname, node.drained_by))
        node.reported["engine_package"] = "" if has_failed else package
        node.reported["switching_to"] = package if has_failed else ""
        return ended(has_failed)

    def begin_push(self, node, present_spec, old_spec, old_release, spec_to_validate):
        if present_spec != node.spec:
            return ended(Exit.BLOCKED)
        if spec_to_validate and node.unknown_key in spec_to_validate:
            return ended(Exit.BAD_SPEC)
        node.old_spec, node.old_release = old_spec, old_release
        return SUCCESS

    def finish_push(self, node, present_spec, base, changed_json):
        self.undrain(node)
        if present_spec != node.spec:
            return ended(Exit.BLOCKED)
        node.old_spec = node.old_release = node.installed_digests = ""
        node.pushed_spec = base or node.pushed_spec
        node.changed_json = changed_json or node.changed_json
        return SUCCESS

    def install_spec(self, node, present_spec, text, release_file, secrets):
        if present_spec != node.spec:
            return ended(Exit.BLOCKED)
        self.installed_on.append(node.hostname)
        if secrets:
            self.keys_sent_to.append(node.hostname)
            node.secrets = secrets
        releases = {str(paths.release(digest)): digest for digest in (OLD_DIGEST, NEW_DIGEST)}
        self.model.install(node, text, releases.get(release_file, ""))
        if not node.is_server:
            node.secrets = secrets_for("worker", node.secrets)
        return SUCCESS


def ended(exit_code):
    return RemoteResult(int(exit_code), "", "it has failed" if exit_code else "")


@functools.lru_cache(maxsize=16)
def secrets_for(role: Role, servers_text: str) -> str:
    """Return the secrets.json that a server with this one gives to a node."""
    if role == "server" or "cluster_key" not in servers_text:
        return servers_text
    keys = cluster_secrets.parse(servers_text, "secrets.json", "server", PKI)
    assert isinstance(keys, cluster_secrets.ServerSecrets)
    cluster = spec.parse(CLUSTER_YAML.replace("security: off\n", ""), "", Cluster)
    return laptop_user_data.secrets_text(cluster, role, keys, PKI, FakeClock().now()).reveal()


@functools.lru_cache(maxsize=256)
def user_data(servers_spec: str, role: Role, servers_secrets: str) -> str:
    node_spec = spec.parse(servers_spec, "node.yaml", spec.Spec)
    secrets = Secret(secrets_for(role, servers_secrets)) if servers_secrets else None
    entries = [
        {"path": file.path, "permissions": f"{file.mode:04o}", "content": file.text}
        for file in laptop_user_data.staged_files(node_spec, role, secrets)
        if file.path != str(paths.CLOUD_INIT_SCRIPT)  # which is slow to write and to read as YAML
    ]
    header = laptop_user_data.HEADER.format(role=role, cluster=node_spec.cluster)
    return header + json.dumps({"write_files": entries})


def _unpack(archive: bytes) -> dict[str, str]:
    files = {}
    with tarfile.TarFile(fileobj=io.BytesIO(archive)) as entries:
        for entry in entries:
            file = entries.extractfile(entry)
            assert file is not None
            files[entry.name] = file.read().decode()
    return files


@functools.cache
def keys_of(cluster: str) -> str:
    """Return the secrets.json of a cluster's servers, which is the same for the same word."""
    assert cluster
    return cluster_secrets.dump(cluster_secrets.new(PKI, FakeClock().now())).reveal()


class Laptop:
    """The directory `demo` of a cluster with the server alder, and the workers birch and cedar."""

    def __init__(
        self,
        names: tuple[str, ...] = ("alder", "birch", "cedar"),
        *,
        servers: int = 1,
        is_secured: bool = False,
    ) -> None:
        self.directory = ClusterDirectory(Path("demo"), FakeFiles({}))
        self.said = Said()
        self.model = ClusterModel()
        self.shell = Shell(self.model)
        self._usual = CLUSTER_YAML.replace("security: off\n", "") if is_secured else CLUSTER_YAML
        join = ", ".join(f"10.0.0.{number + 1}" for number in range(servers))
        self._usual = self._usual.replace("servers: 1", f"servers: {servers}")
        self._usual = self._usual.replace("[10.0.0.1]", f"[{join}]")
        keys = keys_of("demo") if is_secured else ""
        machines = []
        for number, name in enumerate(names, 1):
            role: Role = "server" if number <= servers else "worker"
            machine = Target(name, name, f"10.0.0.{number}", role)
            text = f"{self._usual}role: {machine.role}\n"
            secrets = secrets_for(machine.role, keys)
            self.model.nodes[name] = Node(name, machine.address, text, text, secrets=secrets)
            machines.append(machine)
        self.model.services += [Service("site", name, has_data=False) for name in names[:1]]
        self.directory.write_machines(machines)
        self.write("")
        if is_secured:
            self.directory.files.write(self.directory.secrets_file, keys, 0o600)

    def __getitem__(self, name: str) -> Node:
        return self.shell.nodes[name]

    def write(self, text: str, name: str = "cluster.yaml") -> None:
        """Write a file; cluster.yaml has its usual keys before this text."""
        usual = self._usual if name == "cluster.yaml" else ""
        self.directory.files.write(Path("demo", name), usual + text, 0o644)

    def read(self, name: str) -> str:
        return self.directory.files.read(Path("demo", name)) or ""

    def edit(self, name: str, old: str, new: str) -> None:
        assert old in self.read(name)
        self.directory.files.write(Path("demo", name), self.read(name).replace(old, new), 0o644)

    def clone(self) -> Laptop:
        """Return a colleague's laptop, with the files that are in git."""
        other = Laptop(())
        other.model, other.shell, other._usual = self.model, self.shell, self._usual
        other.pull(self)
        return other

    def pull(self, origin: Laptop) -> None:
        """Take the files that are in git from another copy."""
        names = ["cluster.yaml", "machines.txt", "serial", origin.directory.fingerprints_file.name]
        for name in (*names, *(f"nodes/{node}.yaml" for node in self.shell.nodes)):
            if origin.read(name):
                self.directory.files.write(Path("demo", name), origin.read(name), 0o644)
            else:
                self.directory.files.remove(Path("demo", name))

    @property
    def pusher(self) -> Pusher:
        machines = self.directory.machines()
        remote = RemoteCluster(self.directory, machines, self.shell, FakeClock(), self.said.append)
        return Pusher(remote, PKI)

    def push(self, **options: Any) -> list[str]:
        """Return the names of the nodes that were changed, in their order."""
        return [plan.machine.name for plan in self.pusher.push(PushRequest(**options)).changing]

    def remove(self, name: str, **options: Any) -> None:
        remove.remove_machine(self.pusher, remove.RemoveRequest(name, **options))
