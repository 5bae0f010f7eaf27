"""Nodes in memory that do what the scripts of `push` and `remove` say.

tests/journeys/laptop runs the same scripts on real machines.
"""

from __future__ import annotations

import io
import json
import tarfile
from dataclasses import dataclass, field, replace
from pathlib import Path, PosixPath
from typing import Any, BinaryIO

import yaml

from nodeagent import paths
from nodeagent.errors import Exit, LoginError
from nodeagent.machine import records
from nodeagent.machine.protocols import RemoteSession
from nodeagent.machine.ssh_login import RemoteResult
from nodeagent.operations.provision import (
    cloud_config,
    cluster_key,
    machine_identity,
    ssh_installer,
)
from nodeagent.operations.provision.cluster_directory import ClusterDirectory
from nodeagent.operations.provision.machine_identity import MachineIdentity
from nodeagent.operations.provision.machine_list import Target
from nodeagent.operations.remote import node_state, push_node, uninstall
from nodeagent.operations.remote.cluster import RemoteCluster
from nodeagent.operations.remote.node_state import spec_digest
from nodeagent.operations.remote.push import Pusher, PushRequest
from nodeagent.operations.remote.push_plan import Release
from nodeagent.spec import spec
from tests.unit.fakes import PKI, FakeClock, FakeFiles

CLUSTER_YAML = """\
cluster: demo
servers: 1
address: 10.0.0.0/16
join: [10.0.0.1]
security: off
consul: {image: "hashicorp/consul:1.22"}
"""
BAD_OPTION = "no-such-bridge"  # an Engine does not start with it
OLD_DIGEST, NEW_DIGEST = "1" * 64, "2" * 64


class Program(PosixPath):
    def read_bytes(self) -> bytes:
        return b"a release"


NEW_RELEASE = Release(Program("nodeagent-x86_64.pyz"), NEW_DIGEST, "0.3.0", "beef")


class Killed(BaseException):
    """The owner's computer has lost power."""


@dataclass
class Node:
    spec: str
    pushed_spec: str
    old_spec: str = ""
    installed_digests: str = ""
    release: str = OLD_DIGEST
    old_release: str = ""
    drained_by: str = ""  # "push" or "owner"
    is_up: bool = True
    is_installed: bool = True
    breaks_with: str = BAD_OPTION  # it is blocked with this in its spec, or as its release
    refuses_drain: bool = False
    unknown_key: str = "never"  # its release refuses a spec with this
    reported: dict[str, Any] = field(default_factory=dict)  # other fields of its NodeState
    restarts: list[str] = field(default_factory=list)  # of its Engine: who had drained it
    hostname: str = ""
    address: str = ""
    joined_cluster: str = "demo"  # in identity.json
    fingerprints: tuple[str, ...] = ()  # of its keys

    @property
    def settings(self) -> dict[str, Any]:
        return spec.dump(spec.parse(self.spec, "node.yaml", spec.Spec))

    @property
    def status(self) -> str:
        is_blocked = self.breaks_with in self.spec or self.breaks_with == self.release
        state = "blocked" if is_blocked else "ready"
        return json.dumps({"state": state, "sentence": f"it is {state}", "is_running": True})

    def state(self) -> str:
        names = ("spec", "pushed_spec", "old_spec", "installed_digests", "release", "old_release")
        version = "0.2.0" if self.release == OLD_DIGEST else "0.3.0 (build beef)"
        return json.dumps(
            {name: getattr(self, name) for name in (*names, "is_installed")}
            | {"processor": "x86_64", "status_json": self.status}
            | {"version_line": f"nodeagent {version}", **self.reported}
        )

    def identity(self) -> str:
        record = json.dumps({"cluster": self.joined_cluster}) if self.spec else ""
        identity = MachineIdentity(
            self.hostname, (self.address,), self.spec, record, self.fingerprints
        )
        return records.dump(identity)

    def install(self, text: str, release: str) -> None:
        self.installed_digests += f"{spec_digest(text)}  -\n"
        if yaml.safe_load(text).get("engine") != yaml.safe_load(self.spec).get("engine"):
            self.restarts.append(self.drained_by)
        self.spec = text
        if release:
            self.release = NEW_DIGEST if release == str(paths.release(NEW_DIGEST)) else OLD_DIGEST


@dataclass
class Shell:
    nodes: dict[str, Node]  # by the login
    commands_left: float = float("inf")  # before the owner's computer is killed
    installed_on: list[str] = field(default_factory=list)
    keys_sent_to: list[str] = field(default_factory=list)
    user_data_from: set[str] = field(default_factory=set)
    stops_tasks_with: str = "never"  # a service has no task while a spec has this

    def run(
        self, machine: str, script: str, *arguments: str, stdin: bytes = b"", timeout_s: float
    ) -> str:
        result = self.call(machine, script, *arguments, stdin=stdin, timeout_s=timeout_s)
        assert result.exit_code == 0
        return result.output

    def call(
        self, machine: str, script: str, *arguments: str, stdin: bytes = b"", timeout_s: float
    ) -> RemoteResult:
        assert timeout_s > 0
        node = self.nodes[machine]
        if not node.is_up:
            raise LoginError("log in to", machine, "Connection timed out")
        if script.startswith("nodeagent user-data"):
            self.user_data_from.add(machine)
        output = self._read(node, stdin.decode() if script == "python3 -" else script, arguments)
        if output is not None:
            return RemoteResult(0, output, "")
        self.commands_left -= 1
        if self.commands_left < 0:
            raise Killed
        if script in (uninstall.LEAVE_SCRIPT, uninstall.STOP_SCRIPT, ssh_installer.UPLOAD_SCRIPT):
            return RemoteResult(0, "", "")
        if script == push_node.NFTABLES_SCRIPT:
            node.reported["lacks_nft"] = False
            return RemoteResult(0, "", "")
        if script == uninstall.RESET_SCRIPT:
            node.spec, node.is_installed = "", False
            return RemoteResult(0, "", "")
        if script == push_node.INSTALL_SCRIPT:
            self.installed_on.append(machine)
            if "secrets.json" in _unpack(stdin):
                self.keys_sent_to.append(machine)
        return RemoteResult(_change(node, script, arguments, _unpack(stdin)), "", "it has failed")

    def _read(self, node: Node, script: str, arguments: tuple[str, ...]) -> str | None:
        if script.startswith("nodeagent user-data"):
            node_spec = replace(spec.parse(node.spec, "node.yaml", spec.Spec), security="off")
            return cloud_config.render(
                node_spec, "server" if "server" in arguments else "worker", None
            )
        if script.startswith("sha256sum") or script == cluster_key.READ_SCRIPT:
            return ""
        is_running = not any(self.stops_tasks_with in each.spec for each in self.nodes.values())
        web = {"name": "web", "running": int(is_running), "desired": 1, "is_global": False}
        members = [{"name": name, "state": "ready"} for name in self.nodes]
        return {
            machine_identity.IDENTITY_SCRIPT: node.identity(),
            node_state.INSPECT_SCRIPT: node.state(),
            node_state.SERVICES_SCRIPT: json.dumps({"services": {"id": web}}),
            node_state.CLUSTER_STATUS_SCRIPT: json.dumps({"nodes": members}),
            ssh_installer.STATUS_SCRIPT: node.status,
            f"cat {paths.SPEC}": node.spec,
        }.get(script)

    def attach(
        self, machine: str, script: str, *arguments: str, output: BinaryIO | None = None
    ) -> int:
        raise AssertionError((machine, script, arguments, output))

    def known_host_key(self, machine: str) -> str:
        return f"ED25519 of {machine}"

    def open_session(self, machine: str, script: str, *arguments: str) -> RemoteSession:
        raise AssertionError((machine, script, arguments))

    def is_port_reachable(self, machine: str, port: int) -> bool:
        raise AssertionError((machine, port))


def _unpack(archive: bytes) -> dict[str, str]:
    files = {}
    with tarfile.TarFile(fileobj=io.BytesIO(archive)) as entries:
        for entry in entries:
            file = entries.extractfile(entry)
            assert file is not None
            files[entry.name] = file.read().decode()
    return files


def _change(node: Node, script: str, arguments: tuple[str, ...], files: dict[str, str]) -> int:
    is_checked = script in (push_node.BEGIN_SCRIPT, push_node.INSTALL_SCRIPT)
    if is_checked and arguments[0] != spec_digest(node.spec):
        return Exit.BLOCKED
    match script:
        case push_node.BEGIN_SCRIPT:
            if arguments[1] == "validate" and node.unknown_key in files["node.yaml"]:
                return Exit.BAD_SPEC
            node.old_spec, node.old_release = files["old.yaml"], files["old-release"]
        case push_node.INSTALL_SCRIPT:
            node.install(files["node.yaml"], arguments[1])
        case push_node.DRAIN_SCRIPT:
            node.drained_by = node.drained_by or "push"
            return Exit.BLOCKED if node.refuses_drain else 0
        case push_node.UNDRAIN_SCRIPT:
            node.drained_by = node.drained_by.replace("push", "")
        case push_node.FINISH_SCRIPT:
            node.old_spec = node.old_release = node.installed_digests = ""
            node.pushed_spec = files.get("pushed.yaml", node.pushed_spec)
        case _:
            raise AssertionError(script)
    return 0


class Laptop:
    """The directory `demo` of a cluster with the server alder, and the workers birch and cedar."""

    def __init__(self, names: tuple[str, ...] = ("alder", "birch", "cedar")) -> None:
        self.directory = ClusterDirectory(Path("demo"), FakeFiles({}))
        self.said: list[str] = []
        self.shell = Shell({})
        machines = []
        for number, name in enumerate(names, 1):
            machine = Target(name, name, f"10.0.0.{number}", "server" if number == 1 else "worker")
            text = f"{CLUSTER_YAML}role: {machine.role}\n"
            self.shell.nodes[name] = Node(text, text, hostname=name, address=machine.address)
            machines.append(machine)
        self.directory.write_machines(machines)
        self.write("")

    def __getitem__(self, name: str) -> Node:
        return self.shell.nodes[name]

    def write(self, text: str, name: str = "cluster.yaml") -> None:
        """Write a file; cluster.yaml has its usual keys before this text."""
        usual = CLUSTER_YAML if name == "cluster.yaml" else ""
        self.directory.files.write(Path("demo", name), usual + text, 0o644)

    def edit(self, name: str, old: str, new: str) -> None:
        text = self.directory.files.read(Path("demo", name)) or ""
        assert old in text
        self.directory.files.write(Path("demo", name), text.replace(old, new), 0o644)

    @property
    def pusher(self) -> Pusher:
        machines = self.directory.machines()
        remote = RemoteCluster(self.directory, machines, self.shell, FakeClock(), self.said.append)
        return Pusher(remote, PKI)

    def push(self, **options: Any) -> list[str]:
        """Return the names of the nodes that were changed, in their order."""
        return [plan.machine.name for plan in self.pusher.push(PushRequest(**options))]
