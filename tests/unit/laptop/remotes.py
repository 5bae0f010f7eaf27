"""Machines behind SSH, for the tests of `bootstrap`."""

from __future__ import annotations

import io
import json
import re
import tarfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PosixPath
from typing import IO, Any

import yaml

from nodeagent.core import paths
from nodeagent.core.errors import LoginError
from nodeagent.laptop import user_data
from nodeagent.laptop.bootstrap import containers, start_over
from nodeagent.laptop.bootstrap.bootstrap import Bootstrap
from nodeagent.laptop.bootstrap.request import BootstrapRequest
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.directory.fingerprints import fingerprints_of_secrets
from nodeagent.laptop.machines import machine_list
from nodeagent.laptop.ssh import consul, installer, probe, readiness
from nodeagent.machine.protocols import RemoteSession
from nodeagent.machine.ssh.client import HostKeyMismatch
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.shared.backups.restore_source import RestoreSource
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.spec import Role, Spec
from tests.unit.expect import Said
from tests.unit.fakes import PKI, FakeClock, FakeFiles, FakeWeb
from tests.unit.laptop.fake_ssh import FakeSsh

LIST = "server1 203.0.113.1 10.0.0.1\nworker1 203.0.113.2 10.0.0.2\n"
PROGRAM = "a release"
OWNERS_FILE = Path("demo/cluster.yaml")


@dataclass
class Remote:
    """One machine behind SSH."""

    about: dict[str, Any]  # what it answers otherwise than a droplet
    refuses: int = 0  # so many logins, before it lets anybody in
    login_error: str = "Connection refused"
    key: str = ""  # by which it is known
    has_another_key: bool = False
    installed: dict[str, str] = field(default_factory=dict)
    waits_for: list[str] = field(default_factory=list)  # its messages before it is ready
    self_test: RemoteResult = RemoteResult(0, "{}", "")
    install_error: str = ""
    closed_ports: set[str] = field(default_factory=set)  # by a firewall, such as tcp/8300
    containers: dict[str, str] = field(default_factory=dict)  # the owner's, with their states

    @property
    def secrets(self) -> str:
        return self.installed.get(f"{paths.USER_DATA_FILES}/secrets.json", "")

    def edit_spec(self, **keys: object) -> None:
        self.about["spec"] = yaml.safe_dump(spec_of(self) | keys)


@dataclass
class ProbeSession:
    """Answers as machine/network/port_probe.py does; ssh/ has a test of the real one."""

    shell: FakeShell
    remote: Remote
    address: str
    ports: list[str]
    endpoints: list[str]
    rounds: int = 0

    def ask(self, *, timeout_s: float) -> str:
        assert timeout_s > 0
        self.rounds += 1
        if self.rounds == 1:
            return json.dumps(self.ports)
        working: list[str] = []
        for other in list(self.shell.probes):
            for port in other.ports if other.ports else ["tcp/8310"]:
                is_open = port not in other.remote.closed_ports
                if port.startswith("tcp") and is_open:
                    working += {f"{port}/{other.address}"} & set(self.endpoints)
            for port in set(self.ports) - self.remote.closed_ports:
                is_sent = f"{port}/{self.address}" in other.endpoints and self.rounds > 2
                working += [f"{port}/{other.address}"] * (port.startswith("udp") and is_sent)
        return json.dumps(working)

    def close(self) -> None:
        self.shell.probes.remove(self)


@dataclass
class FakeShell(FakeSsh):
    """Machines that do as Bootstrap's commands say, by their addresses."""

    remotes: dict[str, Remote]
    is_behind_firewall: bool = True
    user_data: str = ""  # in place of a right one
    commands: list[tuple[str, str]] = field(default_factory=list)
    probed: list[str] = field(default_factory=list)
    probes: list[ProbeSession] = field(default_factory=list)  # that run now

    def known_host_key(self, machine: str) -> str:
        return self.remotes[machine].key

    def replace_host_key(self, machine: str) -> list[str]:
        raise AssertionError(machine)

    def forget_host_key(self, machine: str) -> None:
        raise AssertionError(machine)

    def log_in(self, machine, _call):
        remote = self.remotes[machine]
        if remote.has_another_key:
            raise HostKeyMismatch(machine, "SHA256:new", f"ssh-keygen -R {machine}")
        if remote.login_error != "Connection refused":  # then somebody is there
            remote.key = f"ED25519 of {machine}"
        if remote.refuses:
            remote.refuses -= 1
            raise LoginError("log in to", machine, remote.login_error)
        remote.key = f"ED25519 of {machine}"
        return machine

    def identity(self, machine):
        remote = self.remotes[machine]
        return json.loads(_identity(_droplet(machine) | remote.about, remote.secrets))

    def run(
        self, machine: str, command: str, *arguments: str, stdin: bytes = b"", timeout_s: float
    ) -> str:
        assert timeout_s > 0
        remote = self.remotes[self.log_in(machine, None)]
        word = command.split()[0]
        self.commands.append((machine, word))
        if re.search(rb"json.dumps\(\w*container", stdin):
            return json.dumps(remote.containers)
        if word == "python3":
            return json.dumps(_droplet(machine) | remote.about)
        if command == installer.INSTALL_SCRIPT:
            with tarfile.TarFile(fileobj=io.BytesIO(stdin)) as archive:
                for entry in archive:
                    file = archive.extractfile(entry)
                    assert file is not None
                    remote.installed[f"/{entry.name}"] = file.read().decode()
            remote.about.setdefault(
                "spec", remote.installed.get(f"{paths.USER_DATA_FILES}/node.yaml")
            )
        if command.startswith("nodeagent user-data"):
            return self.user_data or _user_data(
                remote, "server" if "server" in arguments else "worker"
            )
        return ""

    def call(
        self, machine: str, command: str, *arguments: str, stdin: bytes = b"", timeout_s: float
    ) -> RemoteResult:
        self.run(machine, command, *arguments, stdin=stdin, timeout_s=timeout_s)
        remote = self.remotes[machine]
        if command == installer.INSTALL_SCRIPT:
            return RemoteResult(int(bool(remote.install_error)), "", remote.install_error)
        if command == start_over.RESET_SCRIPT:
            del remote.about["spec"]
            remote.waits_for.clear()
            return RemoteResult(0, "", "")
        if command == containers.SELF_TEST_SCRIPT:
            return remote.self_test
        if stdin.decode() == consul.SCRIPT:  # no key exists
            return RemoteResult(0, json.dumps({"status": 200, "body": '{"Results": null}'}), "")
        assert command == readiness.STATUS_SCRIPT
        waits = remote.waits_for
        message = waits.pop(0) if waits else "ready"
        state, _, step = message.partition(":")[0].partition(" at ")
        if state == "ready":
            remote.about["is_unused"] = False
        status = {"state": state.replace("failing", "waiting"), "sentence": message}
        steps = {"step": step, "steps": {step: {"state": state}}, "is_running": True}
        return RemoteResult(0, json.dumps(status | steps), "")

    def interact(self, machine: str, script: str, *arguments: str, has_terminal: bool) -> int:
        raise AssertionError((machine, script, arguments, has_terminal))

    def attach(
        self,
        machine: str,
        script: str,
        *arguments: str,
        output: IO[bytes] | None = None,
        stdin: IO[bytes] | None = None,
    ) -> int:
        raise AssertionError((machine, script, arguments, output, stdin))

    def open_session(self, machine: str, script: str, *arguments: str) -> RemoteSession:
        assert script == probe.SCRIPT
        _, address, ports, endpoints, _measured = arguments
        session = ProbeSession(
            self, self.remotes[machine], address, ports.split(), endpoints.split()
        )
        self.probes.append(session)
        return session

    def is_port_reachable(self, machine: str, port: int) -> bool:
        assert port == 2377
        self.probed.append(machine)
        node = spec_of(self.remotes.get(machine, Remote({})))
        return not self.is_behind_firewall and node.get("ports", {}).get("cluster") != "closed"


def _droplet(machine: str) -> dict[str, object]:
    """What the machine at 203.0.113.N answers."""
    number = machine.rpartition(".")[2]
    return {
        "hostname": "server1" if number == "1" else f"worker{int(number) - 1}",
        "interfaces": [["eth0", f"203.0.113.{number}/24"], ["eth1", f"10.0.0.{number}/16"]],
        "private_address": f"10.0.0.{number}",
        **{"processor": "x86_64", "python": [3, 12], "linux": ["6", "1"], "can_have_nft": True},
        **{"baked": "", "spec": "", "is_unused": True, "has_wireguard": True},
    }


def _identity(facts: dict[str, Any], secrets: str) -> str:
    return json.dumps(
        {
            "hostname": str(facts["hostname"]),
            "addresses": [str(each[1]).partition("/")[0] for each in facts["interfaces"]],
            "spec": str(facts["spec"] or ""),
            "fingerprints": sorted(fingerprints_of_secrets(secrets)),
        }
    )


def _user_data(server: Remote, role: Role) -> str:
    node = spec.parse(server.about["spec"], "node.yaml", Spec)
    assert node.is_server, "only a server can do that"
    if not node.is_secured:
        return user_data.render(node, role, None)
    text = server.installed[f"{paths.USER_DATA_FILES}/secrets.json"]
    keys = cluster_secrets.parse(text, "secrets.json", "server", PKI)
    assert isinstance(keys, cluster_secrets.ServerSecrets)
    return user_data.render(
        node, role, user_data.secrets_text(node, role, keys, PKI, FakeClock().now())
    )


def a_machine(**changes: object) -> Remote:
    return Remote(changes)


def spec_of(remote: Remote) -> dict[str, Any]:
    return yaml.safe_load(remote.about.get("spec", "")) or {}


class Program(PosixPath):
    def read_bytes(self) -> bytes:
        return PROGRAM.encode()


@dataclass
class Rig:
    """The owner's computer, with the command as it was typed last."""

    shell: FakeShell
    files: FakeFiles = field(default_factory=lambda: FakeFiles({}))
    said: Said = field(default_factory=Said)
    text: str = LIST
    servers: Sequence[str] = ()
    program: str = "nodeagent-x86_64.pyz"
    may_be_open: bool = False
    is_replacement: bool = False
    source: RestoreSource | None = None
    may_create: bool = True
    are_destroyed: bool = False
    path: str = "demo"
    confirm: Callable[[str], None] = lambda _question: None

    @property
    def directory(self) -> ClusterDirectory:
        return ClusterDirectory(Path(self.path), self.files)

    def run(self, text: str | None = None, *, is_plan: bool = False) -> bool:
        self.text = self.text if text is None else text
        web = FakeWeb(self.files, {self.program: PROGRAM})
        work = Bootstrap(self.directory, self.shell, web, PKI, FakeClock(), self.said.append)
        parse = machine_list.parse_lines if self.directory.machines() else machine_list.parse
        targets = parse(self.text, self.servers)
        return work.run(
            BootstrapRequest(
                "demo",
                targets,
                lambda _processor: Program(self.program),
                self.may_be_open,
                self.source,
                is_plan,
                self.may_create,
                self.are_destroyed,
                self.is_replacement,
                self.confirm,
            )
        )

    def write(self, text: str) -> None:
        self.files.write(OWNERS_FILE, text, 0o600)

    def omit(self, *sections: str) -> None:
        """Make the running cluster one that was created without these sections, as by 0.6.0."""

        def without(text: str) -> str:
            return yaml.safe_dump(
                {key: value for key, value in yaml.safe_load(text).items() if key not in sections}
            )

        self.write(without(self.files.read(OWNERS_FILE) or ""))
        for remote in filter(spec_of, self.shell.remotes.values()):
            remote.about["spec"] = without(remote.about["spec"])

    def rent(self, name: str, *addresses: str, **about: object) -> Remote:
        """Add a machine with these `INTERFACE ADDRESS/BITS` to the list; the first is its login."""
        interfaces = [address.split() for address in addresses]
        login = interfaces[0][1].partition("/")[0]
        remote = a_machine(hostname=name, interfaces=interfaces, private_address="", **about)
        self.shell.remotes[login] = remote
        self.text += f"{name} {login}\n"
        return remote


def rig(**remotes: Remote) -> Rig:
    """Two droplets; a keyword's last digit is that of the address whose machine it replaces."""
    usual = {"203.0.113.1": a_machine(), "203.0.113.2": a_machine()}
    changed = {f"203.0.113.{name[-1]}": remote for name, remote in remotes.items()}
    return Rig(FakeShell({**usual, **changed}))


def no_machines() -> Rig:
    return Rig(FakeShell({}), text="")
