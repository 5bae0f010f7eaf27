"""Machines behind SSH, for the tests of `bootstrap`."""

from __future__ import annotations

import io
import json
import tarfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PosixPath
from typing import Any

import yaml

from nodeagent.core import paths
from nodeagent.core.errors import LoginError
from nodeagent.laptop import user_data
from nodeagent.laptop.bootstrap.bootstrap import Bootstrap
from nodeagent.laptop.bootstrap.request import BootstrapRequest
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.directory.fingerprints import fingerprints_of_secrets
from nodeagent.laptop.machines import machine_list
from nodeagent.laptop.ssh import installer
from nodeagent.laptop.ssh.probe_on_node import ProbeReport
from nodeagent.machine.model import Interface
from nodeagent.machine.ssh.call_server import OLD_PYTHON_EXIT_CODE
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
SCRIPT_NAMES = {installer.UPLOAD_SCRIPT: "upload", installer.INSTALL_SCRIPT: "install"}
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
    before_facts: Callable[[], None] = lambda: None
    after_restart: Callable[[], None] = lambda: None  # of its Docker

    @property
    def secrets(self) -> str:
        return self.installed.get(f"{paths.USER_DATA_FILES}/secrets.json", "")

    def edit_spec(self, **keys: object) -> None:
        self.about["spec"] = yaml.safe_dump(spec_of(self) | keys)


@dataclass
class FakeShell(FakeSsh):
    """Machines that do as Bootstrap's commands say, by their addresses."""

    remotes: dict[str, Remote]
    is_behind_firewall: bool = True
    user_data: str = ""  # in place of a right one
    commands: list[tuple[str, str]] = field(default_factory=list)
    probed: list[str] = field(default_factory=list)
    probes: dict[str, tuple] = field(default_factory=dict)  # the arguments of those that run now

    def known_host_key(self, machine: str) -> str:
        return self.remotes[machine].key

    def run_call(self, machine, call, *, timeout_s):
        major, minor = self.remotes[machine].about.get("python", (3, 12))
        if minor < 10:
            return RemoteResult(OLD_PYTHON_EXIT_CODE, "", f"{major} {minor}")
        return super().run_call(machine, call, timeout_s=timeout_s)

    def log_in(self, machine, call):
        remote = self.remotes[machine]
        if remote.has_another_key:
            raise HostKeyMismatch(machine, "SHA256:new", f"ssh-keygen -R {machine}")
        if remote.login_error != "Connection refused":  # then somebody is there
            remote.key = f"ED25519 of {machine}"
        if remote.refuses:
            remote.refuses -= 1
            raise LoginError("log in to", machine, remote.login_error)
        remote.key = f"ED25519 of {machine}"
        self.commands.append((machine, call.function.__name__))
        return machine

    def ask_consul(self, _machine, _path, _body):
        return {"status": 200, "body": '{"Results": null}'}  # no key exists

    def identity(self, machine):
        remote = self.remotes[machine]
        return json.loads(_identity(_droplet(machine) | remote.about, remote.secrets))

    def machine_facts(self, machine):
        self.remotes[machine].before_facts()
        facts = _droplet(machine) | self.remotes[machine].about
        return facts | {"interfaces": [Interface(*each) for each in facts["interfaces"]]}

    def start_containers(self, machine):
        return self.remotes[machine].containers

    container_states = start_containers

    def control_agent(self, *_arguments):
        pass

    record_containers = forget_containers = control_agent

    def find_blocked(self, machine, *_arguments):
        return self.remotes[machine].about

    def has_upload(self, *_arguments):
        return False

    def reset_keeping_downloads(self, machine):
        remote = self.remotes[machine]
        del remote.about["spec"]
        remote.waits_for.clear()
        remote.after_restart()
        return RemoteResult(0, "", "")

    def run_script(self, machine, script, *_arguments, stdin, timeout_s):
        assert timeout_s > 0
        remote = self.remotes[machine]
        self.commands.append((machine, SCRIPT_NAMES[script]))
        if script == installer.UPLOAD_SCRIPT:
            return RemoteResult(0, "", "")
        with tarfile.TarFile(fileobj=io.BytesIO(stdin)) as archive:
            for entry in archive:
                remote.installed[f"/{entry.name}"] = archive.extractfile(entry).read().decode()
        remote.about.setdefault("spec", remote.installed.get(f"{paths.USER_DATA_FILES}/node.yaml"))
        remote.after_restart()
        return RemoteResult(int(bool(remote.install_error)), "", remote.install_error)

    def run_nodeagent(self, machine, words, _stdin):
        remote = self.remotes[machine]
        match words:
            case "user-data", "--role", role:
                return RemoteResult(0, self.user_data or _user_data(remote, role), "")
            case "self-test", "--json":
                return remote.self_test
        assert words[0] == "status"
        message = remote.waits_for.pop(0) if remote.waits_for else "ready"
        state, _, step = message.partition(":")[0].partition(" at ")
        if state == "ready":
            remote.about["is_unused"] = False
        status = {"state": state.replace("failing", "waiting"), "sentence": message}
        steps = {"step": step, "steps": {step: {"state": state}}, "is_running": True}
        return RemoteResult(0, json.dumps(status | steps), "")

    def probe(self, machine, address, ports, endpoints, _measured):
        """ssh/test_probe.py has the real function."""
        self.probes[machine] = (address, ports, endpoints)
        try:
            yield ProbeReport(ports, [], [])
            yield ProbeReport(ports, self._working(machine, is_udp_sent=False), [])
            while True:
                yield ProbeReport(ports, self._working(machine, is_udp_sent=True), [])
        finally:
            del self.probes[machine]

    def _working(self, machine, *, is_udp_sent):
        address, ports, endpoints = self.probes[machine]
        open_ports = set(ports) - self.remotes[machine].closed_ports
        working = []
        for other, (peer, its_ports, its_endpoints) in self.probes.items():
            for port in set(its_ports or ["tcp/8310"]) - self.remotes[other].closed_ports:
                if port.startswith("tcp") and f"{port}/{peer}" in endpoints:
                    working.append(f"{port}/{peer}")
            for port in open_ports if is_udp_sent else ():
                if port.startswith("udp") and f"{port}/{address}" in its_endpoints:
                    working.append(f"{port}/{peer}")
        return working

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
        **{"processor": "x86_64", "python": [3, 12], "linux": [6, 1], "can_have_nft": True},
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

    @property
    def bootstrap(self) -> Bootstrap:
        web = FakeWeb(self.files, {self.program: PROGRAM})
        return Bootstrap(self.directory, self.shell, web, PKI, FakeClock(), self.said.append)

    def run(self, text: str | None = None, *, is_plan: bool = False) -> bool:
        self.text = self.text if text is None else text
        parse = machine_list.parse_lines if self.directory.machines() else machine_list.parse
        targets = parse(self.text, self.servers)
        return self.bootstrap.run(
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
