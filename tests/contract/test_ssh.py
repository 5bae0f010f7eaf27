"""Other machines by ssh(1), with a real sshd on a port of this one.

Its answers are those of a machine that is not the owner's, wherever that matters.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError, LoginError
from nodeagent.machine.ssh import client as ssh_client
from nodeagent.machine.ssh import connections, remote_node
from nodeagent.machine.ssh.calls import Call
from nodeagent.machine.ssh.client import HostKeyMismatch, SshClient
from nodeagent.machine.ssh.pipes import PipedProgram
from nodeagent.machine.ssh.remote_node import CallFailed, OldPython, RemoteNode
from nodeagent.machine.ssh.remote_programs import COMMAND_NOT_FOUND, become, run_nodeagent
from tests import programs
from tests.contract import called
from tests.contract.surroundings import own_network
from tests.lab.rig.host import run, wait_until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="logs in as root")
HERE = "127.0.0.1"
STRANGER = {
    "interfaces": [["eth0", "192.0.2.11/24"]],
    "private_address": "",
    "spec": "cluster: other",
    "linux": [6, 1],
    "can_have_nft": True,
    "processor": "x86_64",
    "python": [3, 12],
    "hostname": "server1",
    "baked": "",
}


@dataclass(frozen=True)
class Owner:
    """Who runs `bootstrap`: a directory with a configuration and known hosts of their own."""

    home: Path
    port: int

    @property
    def own_hosts(self) -> Path:
        return self.home / "known hosts"  # with a space, as names of users have

    @property
    def cluster_hosts(self) -> Path:
        return self.home / "demo/known_hosts"

    @property
    def environment(self) -> dict[str, str]:
        return {**os.environ, "PATH": f"{self.home}/bin:{os.environ['PATH']}"}

    def configure(self, line: str) -> None:
        with (self.home / "config").open("a") as file:
            file.write(f"{line}\n")

    def name_of(self, key: Path) -> str:
        """A line of known hosts that gives the machine this key."""
        kind, text, *_ = key.with_suffix(".pub").read_text().split()
        return f"[{HERE}]:{self.port} {kind} {text}\n"

    @contextlib.contextmanager
    def machine(self, key: Path, *options: str) -> Iterator[None]:
        """A machine with this host key, which lets the owner in."""
        lines = [
            *(f"ListenAddress {HERE}", f"Port {self.port}", f"HostKey {key}", "UsePAM no"),
            *(f"AuthorizedKeysFile {self.home}/key.pub", "StrictModes no", "PidFile none"),
            *options,
        ]
        (self.home / "sshd").write_text("\n".join(lines) + "\n")
        Path("/run/sshd").mkdir(exist_ok=True)  # where sshd has its unprivileged half
        sshd = programs.need("sshd", package="openssh-server")
        command = [str(sshd), "-D", "-f", f"{self.home}/sshd", "-E", f"{self.home}/log"]
        with subprocess.Popen(command) as server:
            try:
                wait_until(self._is_up, 10, "sshd")
                yield
            finally:
                for process in psutil.Process(server.pid).children():  # its connections
                    with contextlib.suppress(psutil.NoSuchProcess):
                        process.kill()
                server.terminate()

    def _is_up(self) -> bool:
        with socket.socket() as client:
            return client.connect_ex((HERE, self.port)) == 0


def new_key(home: Path, name: str, kind: str = "ed25519") -> Path:
    file = home / name
    subprocess.run(["ssh-keygen", "-q", "-t", kind, "-N", "", "-f", file], check=True)
    return file


def fingerprint(key: Path) -> str:
    said = subprocess.run(["ssh-keygen", "-l", "-f", key], capture_output=True, text=True)
    return said.stdout.split()[1]


@pytest.fixture
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Owner]:
    client = programs.need("ssh", package="openssh-client")
    with socket.create_server((HERE, 0)) as free:
        owner = Owner(tmp_path, free.getsockname()[1])
    (tmp_path / "demo").mkdir()
    (tmp_path / "bin").mkdir()
    program = tmp_path / "bin/ssh"  # ssh(1) looks in the user's real home, whatever HOME says
    program.write_text(f'#!/bin/sh\nexec {client} -F {tmp_path}/config "$@"\n')
    program.chmod(0o755)
    owner.configure(f"Port {owner.port}")
    owner.configure(f"IdentityFile {new_key(tmp_path, 'key')}")
    owner.configure(f'UserKnownHostsFile "{owner.own_hosts}"')
    monkeypatch.setenv("PATH", owner.environment["PATH"])
    with tempfile.TemporaryDirectory(dir="/tmp") as sockets:  # a short path
        monkeypatch.setenv("XDG_RUNTIME_DIR", sockets)
        yield owner
        close_connections()


def close_connections() -> None:
    for control in Path(os.environ["XDG_RUNTIME_DIR"]).glob("nodeagent-ssh/*"):
        subprocess.run(["ssh", "-S", control, "-O", "exit", HERE], capture_output=True)


@pytest.fixture
def client(owner: Owner) -> SshClient:
    return SshClient(owner.cluster_hosts)


def test_a_machine_is_reached_by_its_name_in_the_owners_ssh_config(
    owner: Owner, client: SshClient
) -> None:
    """`Host` in ssh_config(5); whether a firewall is before it is asked at its address."""
    with owner.machine(new_key(owner.home, "host")):
        owner.configure(f"Host web\nHostName {HERE}")
        assert client.run_script("web", "echo in", timeout_s=30).output == "in\n"
        assert client.known_host_key("web")
        assert client.is_port_reachable("root@web", owner.port)
    assert client.is_port_reachable("web", owner.port), "its refusal proves it, too"


def test_a_reset_connection_counts_as_an_answer(
    client: SshClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reset(*_arguments: object, **_options: object) -> None:
        raise ConnectionResetError

    monkeypatch.setattr(socket, "create_connection", reset)
    assert client.is_port_reachable(HERE, 9)


def connect_anew(owner: Owner, times: int) -> None:
    for _ in range(times):
        close_connections()
        SshClient(owner.cluster_hosts).run_script(HERE, "id", timeout_s=30)


#: What `ufw limit ssh` puts up (ufw/backend_iptables.py).
LIMIT = "INPUT -p tcp --dport {port} -m conntrack --ctstate NEW -m recent --name ssh"
REFUSE = "--update --seconds 30 --hitcount 6 -j REJECT"


@pytest.mark.lab
def test_all_commands_take_one_connection(owner: Owner, client: SshClient) -> None:
    """On DigitalOcean's Docker image, ufw refuses the sixth in 30 s."""
    with own_network(), owner.machine(new_key(owner.home, "host")):
        limit = LIMIT.format(port=owner.port)
        for action in ("--set", REFUSE):
            run("iptables", "-A", *limit.split(), *action.split())
        for number in range(8):
            assert client.run_script(HERE, f"echo {number}", timeout_s=30).output == f"{number}\n"
        with pytest.raises(LoginError):
            connect_anew(owner, 5)


def test_a_connection_that_has_ended_is_made_anew(owner: Owner, client: SshClient) -> None:
    """As by a reboot of the machine."""
    with owner.machine(new_key(owner.home, "host")):
        with pytest.raises(HostError):
            client.run_script(HERE, "kill -9 $PPID", timeout_s=30)
        assert client.run_script(HERE, "echo again", timeout_s=30).output == "again\n"


# -- a command that follows another


def logins(owner: Owner) -> int:
    return (owner.home / "log").read_text().count("Accepted publickey")


def next_command(owner: Owner, script: str = "echo $PPID") -> str:
    return SshClient(owner.cluster_hosts).run_script(HERE, script, timeout_s=30).output


@pytest.fixture
def known_key(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(connections, "MAX_AGE_S", 10**10)  # so that no period ends in a test
    monkeypatch.setattr(connections, "MAX_SILENCE_S", 60)  # a busy box is not a silent machine
    key = new_key(owner.home, "host")
    owner.cluster_hosts.write_text(owner.name_of(key))
    return key


def test_a_second_command_needs_no_login_unless_something_has_changed(
    owner: Owner, known_key: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with owner.machine(known_key):
        assert next_command(owner) == next_command(owner)
        assert logins(owner) == 1
        owner.configure("Compression yes")
        next_command(owner)
        assert logins(owner) == 2
        monkeypatch.setattr(connections, "MAX_AGE_S", 1e-6)
        next_command(owner)
        assert logins(owner) == 3


def test_an_open_connection_does_not_bypass_known_hosts(owner: Owner, known_key: Path) -> None:
    with owner.machine(known_key):
        next_command(owner)
        for _ in range(2):
            owner.cluster_hosts.write_text("")
            next_command(owner)
            assert owner.cluster_hosts.read_text(), "the key is recorded again"
        owner.cluster_hosts.write_text(owner.name_of(new_key(owner.home, "other")))
        with pytest.raises(HostKeyMismatch):
            next_command(owner)


def test_a_second_command_after_a_reboot_and_after_a_replacement(
    owner: Owner, known_key: Path
) -> None:
    for _ in range(2):
        with owner.machine(known_key):
            assert next_command(owner, "echo in") == "in\n"
    with owner.machine(new_key(owner.home, "other")), pytest.raises(HostKeyMismatch):
        next_command(owner)


def test_a_connection_that_has_gone_silent_is_not_used(
    owner: Owner, known_key: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a suspension of the laptop: nothing has closed it, and nothing answers on it."""
    with owner.machine(known_key):
        silent = int(next_command(owner))
        os.kill(silent, signal.SIGSTOP)
        with monkeypatch.context() as patched:
            patched.setattr(connections, "MAX_SILENCE_S", 1)
            assert int(next_command(owner)) != silent
        next_command(owner)
        assert logins(owner) == 2
        os.kill(silent, signal.SIGKILL)


@pytest.mark.parametrize("setting", ["", f"ProxyJump root@{HERE}"], ids=["direct", "bastion"])
def test_ctrl_c_ends_no_session_of_another_command(
    owner: Owner, known_key: Path, setting: str
) -> None:
    """ssh leaves the process that reaches a bastion in the process group of the first command."""
    owner.own_hosts.write_text(owner.name_of(known_key))
    owner.configure(f"Host web\nHostName {HERE}\n{setting}")
    program = (
        "import sys; from nodeagent.machine.ssh import client, connections\n"
        f"connections.MAX_AGE_S = {connections.MAX_AGE_S}\n"
        "client.SshClient(sys.argv[1]).interact("
        "'web', 'sh', '-c', 'echo in; cat', has_terminal=False)"
    )
    pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, "-c", program, str(owner.cluster_hosts)]
    with (
        owner.machine(known_key),
        subprocess.Popen(command, start_new_session=True, **pipes) as first,
    ):
        assert first.stdout is not None
        assert first.stdout.readline() == b"in\n"
        node = RemoteNode(SshClient(owner.cluster_hosts), "web", "web", 30)
        second = node.stream(called.answer_questions)
        pid = second.ask(timeout_s=30)
        os.killpg(first.pid, signal.SIGINT)
        first.wait(30)
        assert second.ask(timeout_s=30) == pid
        second.close()


def test_the_first_call_and_read_start_early_and_run_once(owner, known_key, monkeypatch):
    count, read = owner.home / "count", owner.home / "read"
    monkeypatch.setattr(paths, "LAUNCHER", "mkdir")  # the machine's own is missing
    with owner.machine(known_key):
        next_command(owner)
        node = RemoteNode(SshClient(owner.cluster_hosts), HERE, "here", 30)
        node.shell.prepare(HERE, Call.of(called.count, str(count)), str(read))
        wait_until(lambda: count.exists() and read.exists(), 30, "both to start")
        codes = [node.call(run_nodeagent, (str(read),)).exit_code for _ in range(2)]
        assert codes == [0, COMMAND_NOT_FOUND]
        assert [node.call(called.count, str(count)) for _ in range(2)] == [1, 2]


def test_a_machine_that_may_not_be_needed_is_prepared_only_on_an_open_connection(
    owner: Owner, known_key: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_prepared() -> bool:
        client = SshClient(owner.cluster_hosts)
        with monkeypatch.context() as patch:
            patch.setattr("threading.Thread.start", lambda thread: thread.run())
            client.prepare(HERE, None)
        return client._connection(HERE).take_interpreter() is not None

    with owner.machine(known_key):
        assert not is_prepared()
        next_command(owner)
        assert is_prepared()
        assert logins(owner) == 1


def test_a_directory_that_others_can_enter_gets_no_socket(owner: Owner) -> None:
    directory = Path(os.environ["XDG_RUNTIME_DIR"], "nodeagent-ssh")
    directory.mkdir()
    directory.chmod(0o777)
    with pytest.raises(HostError, match=r"it is not private to you.*remove it"):
        next_command(owner)


# -- Calls and streams


@pytest.fixture
def node(owner, client, monkeypatch):
    monkeypatch.setattr(paths, "CALLED_MODULES", owner.home / "modules")
    with owner.machine(new_key(owner.home, "host")):
        yield RemoteNode(client, HERE, "here", 30)


def test_calls_share_a_session_and_nothing_else(node):
    session, variable = node.call(called.session_and_variable)
    words = called.Words(tuple(WORDS), bytes(range(256)) * 4000)
    assert node.call(called.repeat, words, times=5) == [words] * 5
    with pytest.raises(CallFailed, match=r"could not inspect here: \[Errno 2\] No such file"):
        node.call(called.count, "/no/such/file")
    with pytest.raises(CallFailed, match="ZeroDivisionError"):
        node.call(called.divide, 0)
    with pytest.raises(CallFailed, match=r"unclear answer: 0\.5"):
        node.call(called.divide, 2)
    assert node.call(called.session_and_variable) == [session, variable]
    assert variable == 0


def test_a_call_runs_once_when_its_session_ends(owner, node):
    os.kill(node.call(called.session_and_variable)[0], signal.SIGKILL)
    [session] = node.shell._connection(HERE)._idle
    wait_until(lambda: not session.is_usable, 30, "ssh to exit")
    assert node.call(called.count, f"{owner.home}/count") == 1
    with pytest.raises(LoginError):
        node.call(called.count, f"{owner.home}/count", ends_session=True)
    assert (owner.home / "count").read_text() == "xx"


def test_a_call_is_not_sent_again_if_its_confirmation_is_lost(owner, node, monkeypatch):
    count, send = owner.home / "count", PipedProgram.send
    node.call(called.session_and_variable)

    def send_and_disconnect(ssh, data):
        monkeypatch.setattr(PipedProgram, "send", send)
        ssh._input.write(data)
        wait_until(count.exists, 30, "the call to run")
        ssh._process.terminate()
        ssh._process.wait()
        ssh._process.stdout.read()

    monkeypatch.setattr(PipedProgram, "send", send_and_disconnect)
    with pytest.raises(HostError):
        node.call(called.count, str(count))
    assert count.read_text() == "x"


def test_a_module_is_sent_only_if_the_machine_has_no_copy(owner, node):
    def stored_after_a_command():
        replace(node, shell=SshClient(owner.cluster_hosts)).call(called.session_and_variable)
        return {file: file.stat().st_ino for file in paths.CALLED_MODULES.iterdir()}

    first = stored_after_a_command()
    assert stored_after_a_command() == first
    damaged = min(first)
    damaged.write_bytes(damaged.read_bytes()[:9])
    assert dict(stored_after_a_command().items() - first.items()).keys() == {damaged}


def test_a_stream_answers_until_it_is_closed_or_fails(node):
    stream = node.stream(called.answer_questions)
    pid = stream.ask(timeout_s=30)
    assert stream.ask(timeout_s=30) == pid
    stream.close()
    assert not psutil.pid_exists(pid)
    received = []
    with pytest.raises(CallFailed, match="no more"):
        received.extend(node.stream(called.numbers, 50_000))
    assert received == list(range(50_000))


def test_a_pipe_carries_bytes_errors_and_the_exit_code(node, capsys):
    data, output = bytes(range(256)) * 8000, io.BytesIO()
    pipe = node.pipe(become, ["sh", "-c", "cat; printf 'a\nb' >&2; exit 3"])
    assert remote_node.copy(pipe, output, io.BytesIO(data)) == 3
    assert (output.getvalue(), capsys.readouterr().err) == (data, "a\nb")


def test_an_old_python_is_named(owner, client):
    """A stand-in reports the version; test_calls.py checks that the syntax is that of 3.6."""
    python = owner.home / "bin/python3"
    old = "import sys; sys.version_info = (3, 8)"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} -c "{old}\n$2" "$3"\n')
    python.chmod(0o755)
    command = f'ForceCommand PATH={python.parent}:/bin; eval "$SSH_ORIGINAL_COMMAND"'
    with (
        owner.machine(new_key(owner.home, "host"), command),
        pytest.raises(OldPython, match=r"^here has Python 3.8, and nodeagent needs 3.10"),
    ):
        RemoteNode(client, HERE, "here", 30).call(called.session_and_variable)


# -- who answers there


def test_a_key_that_is_met_first_is_kept_for_the_cluster(owner: Owner, client: SshClient) -> None:
    key = new_key(owner.home, "host")
    authority = (
        f"@cert-authority * {' '.join(owner.name_of(new_key(owner.home, 'ca')).split()[1:])}\n"
    )
    owner.own_hosts.write_text(authority)
    assert client.known_host_key(HERE) == ""
    with owner.machine(key):
        assert client.run_script(HERE, "id -u", timeout_s=30).output == "0\n"
    assert client.known_host_key(HERE) == f"ED25519 {fingerprint(key)}"
    assert owner.cluster_hosts.read_text() == owner.name_of(key)
    assert owner.own_hosts.read_text() == authority


def test_hashed_names_are_read(owner: Owner, client: SshClient) -> None:
    """Debian's ssh writes them."""
    owner.configure("HashKnownHosts yes")
    key = new_key(owner.home, "host")
    with owner.machine(key):
        client.run_script(HERE, "id", timeout_s=30)
    assert HERE not in owner.cluster_hosts.read_text()
    assert client.known_host_key(HERE) == f"ED25519 {fingerprint(key)}"


@pytest.mark.parametrize("kind", ["ed25519", "ecdsa"])
@pytest.mark.parametrize(
    ("in_own", "in_clusters"),
    [
        pytest.param(True, False, id="the-owners"),
        pytest.param(False, True, id="the-clusters"),
        pytest.param(True, True, id="both"),
    ],
)
def test_a_machine_with_another_host_key_than_the_known_one_gets_no_command(
    owner: Owner, client: SshClient, kind: str, *, in_own: bool, in_clusters: bool
) -> None:
    """And the command that is advised helps, typed as it stands there."""
    known, present = new_key(owner.home, "known", kind), new_key(owner.home, "present")
    for is_there, file in ((in_own, owner.own_hosts), (in_clusters, owner.cluster_hosts)):
        if is_there:
            file.write_text(owner.name_of(known))
    with owner.machine(present):
        with pytest.raises(HostKeyMismatch) as caught:
            client.run_script(HERE, f"touch {owner.home}/was-here", timeout_s=30)
        assert not (owner.home / "was-here").exists()
        assert f"known_hosts has other keys than {fingerprint(present)} (if" in str(caught.value)
        command = str(caught.value).rpartition("machine: ")[2].removesuffix(")")
        subprocess.run(["sh", "-c", command], check=True, cwd=owner.home)
        assert client.run_script(HERE, "echo in", timeout_s=30).output == "in\n"


@pytest.mark.parametrize("is_in_own", [True, False])
@pytest.mark.parametrize("is_hashed", ["yes", "no"])
def test_a_host_key_is_replaced_in_the_files_that_have_the_old_one(
    owner: Owner, client: SshClient, is_hashed: str, *, is_in_own: bool
) -> None:
    owner.configure(f"HashKnownHosts {is_hashed}")
    old, present = owner.name_of(new_key(owner.home, "old")), new_key(owner.home, "present")
    other = f"other {old.partition(' ')[2]}"
    owner.cluster_hosts.write_text(old)
    owner.own_hosts.write_text(other + (old if is_in_own else ""))
    with owner.machine(present):
        assert len(client.replace_host_key(HERE)) == 1 + is_in_own
        assert client.run_script(HERE, "echo in", timeout_s=30).output == "in\n"
    assert client.known_host_key(HERE) == f"ED25519 {fingerprint(present)}"
    client.forget_host_key(HERE)
    assert client.known_host_key(HERE) == (f"ED25519 {fingerprint(present)}" if is_in_own else "")
    assert owner.own_hosts.read_text().startswith(other)
    assert not list(owner.cluster_hosts.parent.glob("*.old"))


def test_no_host_key_is_replaced_for_a_strict_owner_or_without_an_answer(
    owner: Owner, client: SshClient
) -> None:
    old = owner.name_of(new_key(owner.home, "old"))
    owner.cluster_hosts.write_text(old)
    with pytest.raises(LoginError, match="read the host key"):
        client.replace_host_key(HERE)
    owner.configure("StrictHostKeyChecking yes")
    with owner.machine(new_key(owner.home, "present")), pytest.raises(HostError, match="keyscan"):
        SshClient(owner.cluster_hosts).replace_host_key(HERE)
    assert owner.cluster_hosts.read_text() == old


def test_a_node_of_an_earlier_release_stays_known(owner: Owner, client: SshClient) -> None:
    """Its key is in the cluster's file, though the owner's own has that of an older machine."""
    key = new_key(owner.home, "host")
    owner.cluster_hosts.write_text(owner.name_of(key))
    owner.own_hosts.write_text(owner.name_of(new_key(owner.home, "older")))
    with owner.machine(key):
        assert client.run_script(HERE, "echo in", timeout_s=30).output == "in\n"


@pytest.mark.parametrize("file", ["own_hosts", "cluster_hosts"])
def test_keys_can_be_given_beforehand(owner: Owner, client: SshClient, file: str) -> None:
    """As ssh-keyscan prints them. Who wants no other ones says so to ssh."""
    owner.configure("StrictHostKeyChecking yes")
    with owner.machine(new_key(owner.home, "host")):
        with pytest.raises(
            HostError, match=r"No ED25519 host key is known .*can add .*demo/known_hosts"
        ):
            client.run_script(HERE, "id", timeout_s=30)
        scan = ["ssh-keyscan", "-p", str(owner.port), HERE]
        said = subprocess.run(scan, capture_output=True, check=True, timeout=30)
        getattr(owner, file).write_bytes(said.stdout)
        assert client.run_script(HERE, "echo in", timeout_s=30).output == "in\n"


def test_a_host_key_is_found_under_the_users_alias(owner: Owner, client: SshClient) -> None:
    owner.configure(f"Host web\n  HostName {HERE}\n  HostKeyAlias the-web")
    key = new_key(owner.home, "host")
    kind, text, *_ = key.with_suffix(".pub").read_text().split()
    owner.own_hosts.write_text(f"the-web {kind} {text}\n")
    assert client.known_host_key("web") == f"ED25519 {fingerprint(key)}"
    with owner.machine(key):
        assert client.run_script("web", "echo in", timeout_s=30).output == "in\n"
    assert not owner.cluster_hosts.exists()


def test_no_machine_gets_the_owners_ssh_agent(owner: Owner, client: SshClient) -> None:
    owner.configure("ForwardAgent yes")
    started = subprocess.run(["ssh-agent", "-s"], capture_output=True, text=True, check=True)
    variables = dict(line.split(";")[0].split("=") for line in started.stdout.splitlines()[:2])
    try:
        with (
            owner.machine(new_key(owner.home, "host")),
            pytest.MonkeyPatch.context() as patch,
        ):
            patch.setenv("SSH_AUTH_SOCK", variables["SSH_AUTH_SOCK"])
            assert (
                client.run_script(HERE, "echo agent: $SSH_AUTH_SOCK", timeout_s=30).output
                == "agent:\n"
            )
    finally:
        os.kill(int(variables["SSH_AGENT_PID"]), 15)


# -- what is said to it, and what it says


WORDS = ["$(id)", "a b", "it's", '"', "*", "\\", "`id`", "-n", "", "ü\n;id"]


def test_words_arrive_as_they_are(owner: Owner, client: SshClient) -> None:
    text = 'printf "%s|" "$@"; cat'
    with owner.machine(new_key(owner.home, "host")):
        said = client.run_script(HERE, text, *WORDS, stdin=b"x" * 500_000, timeout_s=30).output
    assert said == "|".join(WORDS) + "|" + "x" * 500_000


def test_words_arrive_through_sudo(owner: Owner) -> None:
    """Every word passes two shells then."""
    sudo = owner.home / "bin/sudo"
    sudo.write_text('#!/bin/sh\n[ "$1" = -n ] && shift && exec "$@"\n')
    sudo.chmod(0o755)
    command = ssh_client.remote_command("admin@192.0.2.1", 'printf "%s|" "$@"', WORDS)
    assert command.startswith("sudo -n ")
    said = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=True)
    assert said.stdout == "|".join(WORDS) + "|"


@pytest.mark.parametrize("stream", ["yes", "yes >&2"], ids=["output", "errors"])
def test_an_answer_without_end_is_cut_off(owner: Owner, client: SshClient, stream: str) -> None:
    log = owner.home / "ssh-pid"
    program = owner.home / "bin/ssh"
    program.write_text(program.read_text().replace("exec", f"echo $$ >{log}\nexec"))
    with owner.machine(new_key(owner.home, "host"), f"ForceCommand {stream}"):
        with pytest.raises(HostError, match="its answer is longer than 256 MiB"):
            client.run_script(HERE, "id", timeout_s=120)
        assert not Path(f"/proc/{log.read_text().strip()}").exists()


def test_a_silent_machine_times_out(owner: Owner, client: SshClient) -> None:
    with (
        owner.machine(new_key(owner.home, "host"), "ForceCommand exec sleep 60"),
        pytest.raises(HostError, match="no end within 2 s"),
    ):
        client.run_script(HERE, "id", timeout_s=2)


def test_a_cloud_image_names_its_user(owner: Owner, client: SshClient) -> None:
    answer = """echo 'Please login as the user "ubuntu" rather than the user "root".'; exit 142"""
    with (
        owner.machine(new_key(owner.home, "host"), f"ForceCommand {answer}"),
        pytest.raises(HostError, match=f"write its login as ubuntu@{HERE}"),
    ):
        client.run_script(HERE, "id", timeout_s=30)


def test_a_remote_failure_is_reported_in_one_line(owner: Owner, client: SshClient) -> None:
    with owner.machine(new_key(owner.home, "host")):
        result = client.run_script(
            HERE, "echo no; printf 'x\\n%05000d' | tr 0 E >&2; exit 3", timeout_s=30
        )
        with pytest.raises(HostError, match=r"could not set up 127.0.0.1: E+$") as caught:
            RemoteNode(client, HERE, HERE, 30, "set up").check(result)
        assert len(str(caught.value)) < 400
        (owner.home / "key.pub").write_text("")
        close_connections()
        with pytest.raises(LoginError, match=f"Permission denied.*ssh-add.*try: ssh root@{HERE}"):
            SshClient(owner.cluster_hosts).run_script(HERE, "id", timeout_s=30)


def test_nobody_talks_the_program_into_an_error_of_its_own(owner: Owner, client: SshClient) -> None:
    """He sends what ssh itself says of keys."""
    script = "ForceCommand echo Host key verification failed. >&2; exit 255"
    with (
        owner.machine(new_key(owner.home, "host"), script),
        pytest.raises(HostError, match=r"could not log in to .*: Host key verification"),
    ):
        client.run_script(HERE, "id", timeout_s=30)


def test_a_configuration_that_ssh_cannot_read_is_named(owner: Owner, client: SshClient) -> None:
    owner.configure("Colour blue")
    with pytest.raises(HostError, match=r"could not run ssh: .*config: line 4: Bad"):
        client.known_host_key(HERE)


def test_without_ssh_its_package_is_named(
    client: SshClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(HostError, match="install openssh-client"):
        client.known_host_key(HERE)


# -- the verb


def bootstrap(owner: Owner) -> subprocess.CompletedProcess[str]:
    """Type it where a stranger answers for both machines."""
    command = [sys.executable, "-m", "nodeagent", "bootstrap", "demo", "-", "--program", "x.pyz"]
    return subprocess.run(
        command,
        input=f"server1 {HERE}\nserver2 localhost {HERE}\n",
        cwd=owner.home,
        env=owner.environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_a_newly_trusted_host_key_is_printed(owner: Owner) -> None:
    key = new_key(owner.home, "host")
    with owner.machine(key, f"ForceCommand echo '{json.dumps(STRANGER)}'"):
        first, second = bootstrap(owner), bootstrap(owner)
        assert sorted(first.stdout.splitlines()) == [
            f"server1: first contact, trusted by its key ED25519 {fingerprint(key)}",
            f"server2: first contact, trusted by its key ED25519 {fingerprint(key)}",
        ]
        assert "server1 is a node of cluster other" in first.stderr
        assert (second.stdout, second.stderr) == ("", first.stderr)


def test_addresses_that_were_given_out_again_get_one_message(owner: Owner) -> None:
    known = owner.name_of(new_key(owner.home, "known"))
    owner.own_hosts.write_text(known + known.replace(HERE, "localhost"))
    with owner.machine(new_key(owner.home, "host"), f"ForceCommand echo '{json.dumps(STRANGER)}'"):
        said = bootstrap(owner)
        assert said.returncode == 6
        assert said.stderr.startswith("nodeagent: could not trust ")
        assert len(said.stderr.splitlines()) == 1
        command = said.stderr.strip().rpartition("machine: ")[2].removesuffix(")")
        subprocess.run(["sh", "-c", command], check=True, cwd=owner.home)
        assert "is a node of cluster other" in bootstrap(owner).stderr


def test_nothing_that_a_terminal_obeys_comes_through(owner: Owner) -> None:
    hostile = r"printf '\033]0;x\007\033[2J\302\233 \342\200\256'"
    with owner.machine(new_key(owner.home, "host"), f"ForceCommand {hostile}"):
        said = bootstrap(owner)
    assert "unclear answer: " in said.stderr
    assert all(map(str.isprintable, said.stderr.splitlines())), ascii(said.stderr)
