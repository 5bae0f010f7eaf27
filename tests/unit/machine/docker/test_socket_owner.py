"""Who answers at Docker's socket: real sockets and processes, and a stand-in for the cgroups."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.laptop.ssh.on_node import swarm_listing
from nodeagent.machine.docker import socket_owner
from nodeagent.machine.docker.engine import DockerDaemon
from nodeagent.machine.docker.engine_requests import ask_engine
from nodeagent.machine.docker.socket_owner import OtherEngineError, refuse_other_engine
from nodeagent.machine.probes.local_probes import LocalProbes

#: Answers on a socket that it inherits, as after socket activation, and logs each request.
ENGINE = """
import socket, sys
listener = socket.socket(fileno=int(sys.argv[1]))
while True:
    with listener.accept()[0] as connection, open("requests", "a") as log:
        print(connection.recv(9999).split()[1].decode(), file=log, flush=True)
        connection.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + sys.argv[2].encode())
"""
RESTART = "systemctl restart docker.socket docker.service"


class Machine:
    def __init__(self):
        self.root = str(Path("docker").absolute())
        self.processes: list[subprocess.Popen[bytes]] = []
        self.units: dict[int, str] = {}

    def start(self, unit, *, is_main=True, **info):
        """Replace the socket, as dockerd does; return the pid of the process that answers."""
        paths.ENGINE_SOCKET.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(paths.ENGINE_SOCKET))
            listener.listen()
            fd = listener.fileno()
            command = [sys.executable, "-IS", "-c", ENGINE, str(fd), json.dumps(info)]
            self.processes.append(subprocess.Popen(command, pass_fds=[fd]))
        pid = self.processes[-1].pid
        self.units[pid] = unit
        Path("systemctl").write_text(f"#!/bin/sh\necho {pid if is_main else 1}\n")
        Path("systemctl").chmod(0o755)
        return pid


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    made = Machine()
    Path(made.root).mkdir()
    Path(made.root, "engine-id").write_text("own")
    Path("daemon.json").write_text(json.dumps({"data-root": made.root}))
    Path(paths.ENGINE_UNIT).touch()
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    monkeypatch.setattr(paths, "ENGINE_SOCKET", Path("docker.sock"))
    monkeypatch.setattr(paths, "DAEMON_JSON", Path("daemon.json"))
    monkeypatch.setattr(paths, "RUNTIME_UNITS", tmp_path)
    monkeypatch.setattr(socket_owner, "_UNIT_DIRECTORIES", (str(tmp_path),))
    monkeypatch.setattr(socket_owner, "_cgroups_of", lambda pid: made.units[pid].split("/"))
    yield made
    for process in made.processes:
        process.kill()
        process.wait()


def check():
    refuse_other_engine(paths.ENGINE_SOCKET, 60)


def requests():
    return Path("requests").read_text().split()


def test_the_engine_of_the_unit_is_accepted_with_any_data_and_is_asked_once(machine):
    machine.start("docker.service", DockerRootDir="/moved", ID="reinstalled")
    check()
    check()
    assert requests() == ["/_ping"]


def test_a_proxy_for_the_same_engine_is_accepted(machine):
    machine.start("proxy.service", DockerRootDir=machine.root, ID="own")
    check()
    assert requests() == ["/_ping", "/info"]


def test_an_engine_with_the_same_path_in_a_container_is_refused(machine):
    machine.start("inner.scope", DockerRootDir=machine.root, ID="other")
    with pytest.raises(OtherEngineError):
        check()


def test_a_users_unit_of_the_same_name_is_refused(machine):
    machine.start("user@1000.service/docker.service", is_main=False, DockerRootDir="/home/anna")
    with pytest.raises(OtherEngineError):
        check()


def test_a_second_engine_is_noticed_and_so_is_the_return_of_the_first(machine):
    machine.start("docker.service")
    check()
    machine.start("snap.docker.dockerd.service", DockerRootDir="/var/snap/docker", ID="own")
    with pytest.raises(OtherEngineError) as raised:
        check()
    assert raised.value.cause.endswith("dockerd.service, with its own data in /var/snap/docker")
    assert raised.value.fix == f"systemctl disable --now snap.docker.dockerd.service && {RESTART}"
    machine.start("docker.service")
    check()


def test_the_unit_that_has_only_started_it_is_not_to_be_stopped(machine):
    pid = machine.start("ssh.service", is_main=False, DockerRootDir="/second")
    with pytest.raises(OtherEngineError) as raised:
        check()
    assert raised.value.fix == f"kill {pid} && tail --pid={pid} -f /dev/null && {RESTART}"


def test_a_machine_without_the_unit_is_not_checked(machine):
    machine.start("snap.docker.dockerd.service")
    Path(paths.ENGINE_UNIT).unlink()
    check()
    assert not Path("requests").exists()


@pytest.mark.parametrize(
    "send",
    [
        lambda: DockerDaemon(socket=paths.ENGINE_SOCKET, name="it").swarm_init("10.0.0.1", {}, ""),
        lambda: LocalProbes().get(f"unix:{paths.ENGINE_SOCKET}:/volumes", timeout_s=60),
        lambda: ask_engine("/services/web", method="DELETE"),
    ],
    ids=["agent", "diagnose", "laptop"],
)
def test_no_request_reaches_a_second_engine(machine, send):
    machine.start("second.service", DockerRootDir="/second")
    with pytest.raises((HostError, OtherEngineError), match="a second Engine has taken"):
        send()
    assert requests() == ["/_ping", "/info"]


def test_a_listing_for_the_laptop_names_the_second_engine(machine):
    machine.start("second.service")
    Path("systemctl").write_text("#!/bin/sh\necho active\n")
    assert "a second Engine has taken" in swarm_listing().other_engine


def test_the_system_engine_is_not_checked(machine):
    machine.start("second.service")
    refuse_other_engine(paths.SYSTEM_ENGINE_SOCKET, 60)
    assert not Path("requests").exists()
