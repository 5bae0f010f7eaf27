"""Which machines get a command, for each kind of directory and each kind of wrong line."""

from __future__ import annotations

import ast
import inspect
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core import json_records, paths
from nodeagent.core.errors import LoginError, RefusedError, WrongMachine
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.directory.fingerprints import dump_fingerprints, fingerprints_of_secrets
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.identity_on_node import Identity, identity
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.machine.protocols import RemoteShell
from nodeagent.machine.ssh.calls import Call
from nodeagent.machine.ssh.remote_programs import ping
from tests.unit.fakes import FakeFiles
from tests.unit.laptop.fake_ssh import FakeSsh


def secrets(ca: str, key: str = "") -> str:
    return json.dumps({"authorities": [ca]} | ({"cluster_key": key} if key else {}))


def keys(ca: str, key: str = "") -> tuple[str, ...]:
    return tuple(fingerprints_of_secrets(secrets(ca, key)))


ALDER = Identity("alder", ("10.0.0.1",), "cluster: demo", "", keys("ca", "key"))
BIRCH = Identity("birch", ("10.0.0.2",), "cluster: demo", "", keys("ca"))
RECORD = {"fingerprints": dump_fingerprints(frozenset(ALDER.fingerprints))}
SECRETS = {"secrets.json": secrets("ca", "key")}
DIRECTORIES = {"a-clone": RECORD, "of-the-last-release": SECRETS, "a-clone-of-that": {}}


@dataclass
class Client(FakeSsh):
    """Answers who it is, and records every other command."""

    machines: dict[str, Identity]  # by the login; any other is down
    reached: list[str] = field(default_factory=list)
    questions: int = 0
    known: set[str] = field(default_factory=set)

    def log_in(self, machine, _call):
        if machine not in self.machines:
            raise LoginError("log in to", machine, "Connection timed out")
        self.known.add(machine)
        return machine

    def identity(self, machine):
        self.questions += 1
        return self.machines[machine]

    def ping(self, machine):
        self.reached.append(machine)

    def known_host_key(self, machine: str) -> str:
        return "ED25519 SHA256:x" if machine in self.known else ""


def reach(shell, login):
    shell.run_call(login, Call.of(ping), timeout_s=1)


def shell_for(client: Any, files: dict[str, str], said: list[str] | None = None) -> CheckedShell:
    directory = ClusterDirectory(Path("demo"), FakeFiles({}))
    directory.write_machines(
        [Target("alder", "a", "10.0.0.1", "server"), Target("birch", "b", "10.0.0.2", "worker")]
    )
    for name, text in ({"cluster.yaml": "cluster: demo"} | files).items():
        directory.files.write(Path("demo", name), text, 0o600)
    return CheckedShell(client, directory, ([] if said is None else said).append)


AS_BIRCH: dict[str, tuple[Identity, str]] = {
    "itself": (BIRCH, ""),
    "with-a-domain": (replace(BIRCH, hostname="Birch.example.com", addresses=()), ""),
    "renamed": (replace(BIRCH, hostname="elm"), ""),
    "with-damaged-keys": (replace(BIRCH, fingerprints=()), ""),
    "with-a-broken-spec": (replace(BIRCH, spec="{", identity_json='{"cluster": "demo"}'), ""),
    "no-node-yet": (Identity("debian", ("10.0.0.2",)), ""),
    "the-server": (ALDER, "birch has the login b, where alder answers"),
    "an-unlisted-node": (replace(BIRCH, hostname="elm", addresses=()), "where elm answers"),
    "somebodys-machine": (Identity("mail", ("10.9.0.2",)), "where mail answers"),
    "of-a-namesake": (replace(BIRCH, fingerprints=keys("other")), "another cluster of this name"),
    "of-one-without-security": (
        replace(BIRCH, spec="cluster: demo\nsecurity: off", fingerprints=()),
        "which has no security",
    ),
    "indented-json": (replace(BIRCH, spec='{\n "cluster": "prod"\n}'), "of cluster prod, not"),
    "indented": (replace(BIRCH, spec="  role: worker\n  cluster: prod"), "of cluster prod, not"),
    "a-space": (replace(BIRCH, spec="cluster : prod"), "of cluster prod, not"),
    "joined-another": (replace(BIRCH, identity_json='{"cluster": "prod"}'), "of cluster prod, not"),
    "no-name": (replace(BIRCH, spec="{"), "no cluster's name can be read"),
}


@pytest.mark.parametrize("directory", DIRECTORIES)
@pytest.mark.parametrize("case", AS_BIRCH)
def test_only_the_machine_of_the_line_gets_a_command(case: str, directory: str) -> None:
    machine, refusal = AS_BIRCH[case]
    client = Client({"a": ALDER, "b": machine})
    shell = shell_for(client, DIRECTORIES[directory])
    if refusal:
        with pytest.raises(WrongMachine, match=f"{refusal}.*correct its line in demo/machines"):
            reach(shell, "b")
    else:
        reach(shell, "b")
    assert client.reached == ([] if refusal else ["b"])


@pytest.mark.parametrize("files", [RECORD, SECRETS])
def test_a_rotated_ca_is_learned_from_a_server_with_the_key(files: dict[str, str]) -> None:
    worker = replace(BIRCH, fingerprints=keys("new"))
    client = Client({"a": replace(ALDER, fingerprints=keys("new", "other")), "b": worker})
    for login in "ab":
        with pytest.raises(WrongMachine):
            reach(shell_for(client, files), login)
    client.machines["a"] = replace(ALDER, fingerprints=keys("new", "key"))
    reach(shell_for(client, files), "b")
    assert client.reached == ["b"]


def test_a_directory_without_a_list_learns_a_rotated_ca_from_the_named_machines() -> None:
    server = replace(ALDER, fingerprints=keys("new", "key"))
    client = Client({"a": server, "b": replace(BIRCH, fingerprints=keys("new"))})
    shell = shell_for(client, SECRETS | {"machines.txt": ""})
    shell.add_targets([Target("birch", "b", "", "worker"), Target("alder", "a", "", "worker")])
    reach(shell, "b")
    assert client.reached == ["b"]


def test_a_directory_with_security_reaches_no_node_without() -> None:
    server = replace(ALDER, spec="cluster: demo\nsecurity: off", fingerprints=())
    with pytest.raises(WrongMachine, match="which has no security"):
        reach(shell_for(Client({"a": server}), {}), "a")


def test_a_directory_without_fingerprints_changes_nothing_on_the_word_of_one_machine() -> None:
    shell_for(Client({"a": ALDER, "b": BIRCH}), {}).refuse_unconfirmed_cluster()
    with pytest.raises(RefusedError, match="only alder answers") as refusal:
        shell_for(Client({"a": ALDER}), {}).refuse_unconfirmed_cluster()
    [line] = re.findall("run: echo '(.*)' >>demo/fingerprints$", str(refusal.value))
    shell = shell_for(Client({"a": ALDER}), {"fingerprints": f"{line}\n"})
    shell.refuse_unconfirmed_cluster()
    reach(shell, "a")


def test_an_interrupted_bootstrap_reaches_its_new_node_behind_nat() -> None:
    client = Client({"b": replace(BIRCH, hostname="vps7")})
    listed = {"machines.txt": "NAME LOGIN ADDRESS ROLE\nbirch b\n"}
    reach(shell_for(client, RECORD | listed), "b")
    assert client.reached == ["b"]


def test_a_directory_without_security_reaches_no_node_with_keys() -> None:
    shell = shell_for(Client({"a": ALDER}), {"cluster.yaml": "cluster: demo\nsecurity: off"})
    with pytest.raises(WrongMachine, match="has keys"):
        reach(shell, "a")


def test_a_machine_is_asked_once_for_each_connection_and_its_new_host_key_is_printed() -> None:
    said: list[str] = []
    client = Client({"b": BIRCH})
    shell = shell_for(client, RECORD, said)
    reach(shell, "b")
    reach(shell, "b")
    assert client.questions == 1
    client.machines.clear()
    with pytest.raises(LoginError):
        reach(shell, "b")
    client.machines["b"] = ALDER
    with pytest.raises(WrongMachine):
        reach(shell, "b")
    assert said == ["birch: first contact, trusted by its key ED25519 SHA256:x"]


@pytest.mark.parametrize(
    "name",
    [
        name
        for name, method in inspect.getmembers(RemoteShell, inspect.isfunction)
        if {"script", "call", "command"} & inspect.signature(method).parameters.keys()
    ],
)
def test_every_way_to_run_a_script_is_checked(name: str) -> None:
    client = Client({"b": ALDER})
    method = getattr(shell_for(client, RECORD), name)
    needed = {"timeout_s", "has_terminal"} & inspect.signature(method).parameters.keys()
    options = dict.fromkeys(needed, 1)
    with pytest.raises(WrongMachine):
        method("b", "reboot", **options)
    assert client.reached == []


def test_no_verb_reaches_a_machine_past_the_check() -> None:
    """The unchecked client is only made, and handed on until a CheckedShell wraps it."""
    root = Path(paths.__file__).parents[1]
    uses = set()
    for file in (*root.glob("commands/**/*.py"), *root.glob("laptop/**/*.py")):
        text = file.read_text("utf-8")
        if file.name != "shell.py" and re.search(r"SshClient|\._?client\b", text):
            uses |= {ast.unparse(parent) for parent in _users_of_the_client(ast.parse(text))}
    uses.remove("client.prepare")  # it logs in, and only reads
    assert {re.split(r"[(.]", use)[0] for use in uses} == {
        *("CheckedShell", "RemoteCluster", "Bootstrap"),
    }


def _users_of_the_client(module: ast.Module) -> Iterator[ast.AST]:
    """Yield each call that gets the client as an argument, and each use of its attributes."""

    def is_client(node: ast.AST) -> bool:
        return re.fullmatch(r"([\w.]+\.)?_?client|SshClient\(.*", ast.unparse(node)) is not None

    for node in ast.walk(module):
        if isinstance(node, ast.Attribute) and is_client(node.value):
            yield node
        elif isinstance(node, ast.Call):
            arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
            if any(map(is_client, arguments)):
                yield node


def test_a_node_computes_the_same_fingerprints_and_does_not_send_its_key(tmp_path, monkeypatch):
    text = secrets("a certificate\n", "the-key")
    (tmp_path / "secrets.json").write_text(text)
    monkeypatch.setattr(paths, "SECRETS", tmp_path / "secrets.json")
    output = json_records.dump(identity())
    assert set(json.loads(output)["fingerprints"]) == fingerprints_of_secrets(text) != set()
    assert "the-key" not in output
