"""A lasting connection over an overlay network, and the kernel's forwarding entries for it.

The Engines that lose such entries are not Debian's: NODEAGENT_LAB_DOCKERD names one (versions.py).
With any other, the tests start by hand what the agent would.
"""

from __future__ import annotations

import itertools
import json
import shlex
import time
from dataclasses import dataclass
from typing import Any

from nodeagent.agent.features.overlay_fdb import REPAIR_FDB, loses_fdb_entries
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import backups

MAX_WAIT_S = 5.0  # TCP sends again after 0.2, 0.6, 1.4, 3.0 and 6.2 s
ECHO = """
import socket
connection, _ = socket.create_server(("", 7)).accept()
while connection.send(connection.recv(1)):
    pass
"""
#: One connection for all tests. It notes when each answer came, and rests while /run/rest is there.
CLIENT = """
import os, socket, sys, time
connection = socket.create_connection((sys.argv[1], 7))
with open("/run/answers", "w", 1) as answers:
    while True:
        if not os.path.exists("/run/rest"):
            connection.send(b"?")
            assert connection.recv(1)
            print(time.time(), file=answers)
        time.sleep(0.1)  # it asks ten times a second
"""


@dataclass
class Pair:
    """A client in `web` on the server, connected to `db` on the worker."""

    server: Machine
    worker: Machine
    space: str  # the server's namespace of their overlay network
    db_mac: str
    is_needed: bool  # whether this Engine loses FDB entries

    def inside(self, command: str) -> str:
        return self.server.sh(f"nsenter --net={self.space} {command}")

    def entries(self, *, is_permanent: bool = True) -> dict[str, str]:
        """The server's FDB entries: a node for each MAC address."""
        found = {}
        for entry in json.loads(self.inside("bridge -j fdb")):
            if "dst" in entry and (entry["state"] == "permanent") == is_permanent:
                found[entry["mac"]] = entry["dst"]
        return found

    def delete(self, mac: str) -> None:
        self.inside(f"bridge fdb del {mac} dev vxlan0 self")

    def wait_entries(self, expected: dict[str, str], timeout_s: float = 10) -> None:
        wait_until(
            lambda: self.entries() == expected or Waiting(self.entries()),
            timeout_s,
            "the FDB entries",
        )

    def longest_wait_s(self, since: float) -> float:
        """How long the client has been without an answer, until 8 s from now."""
        time.sleep(8)  # the time in which gaps between answers are measured
        answers = map(float, self.server.sh("cat /run/answers").split())
        times = [since, *(at for at in answers if at > since), time.time()]
        longest_s = max(after - before for before, after in itertools.pairwise(times))
        print(f"the client has waited {longest_s:.1f} s at most")
        return longest_s

    def is_repair_running(self) -> bool:
        return self.server.sh(f"systemctl is-active {REPAIR_FDB.unit}", check=False) == "active"

    def ensure_repair_runs(self) -> None:
        """Return when the process runs, and has seen the tables."""
        if not self.is_needed and not self.is_repair_running():
            properties = [f"--property={each}" for each in REPAIR_FDB.properties]
            self.server.run(
                "systemd-run", "--collect", "-u", REPAIR_FDB.unit, *properties, *REPAIR_FDB.command
            )
        wait_until(
            lambda: self.is_repair_running() or Waiting("it does not"),
            90,
            f"{REPAIR_FDB.unit} to run",
        )
        time.sleep(3)  # the process does not report a first pass that found nothing to repair


def inspect(machine: Machine, service: str) -> Any:
    container = backups.container(machine, service).partition(" ")[0]
    return json.loads(machine.sh(f"docker inspect {container}"))[0]


def start_in(machine: Machine, service: str, unit: str, *command: str) -> None:
    """Start a program of the machine's in the network of a service's container."""
    space = inspect(machine, service)["NetworkSettings"]["SandboxKey"]
    machine.sh(f"systemd-run --collect -u {unit} nsenter --net={space} {shlex.join(command)}")


def endpoint(machine: Machine, service: str) -> Any:
    return inspect(machine, service)["NetworkSettings"]["Networks"]["shop_inner"]


def connect(server: Machine, worker: Machine) -> Pair:
    """Deploy the stack, and open the connection from its `web` to its `db`."""
    backups.deploy(server, "worker1")
    backups.wait_stack((server, worker), "worker1")
    db = endpoint(worker, "db")
    start_in(worker, "db", "echo", "python3", "-c", ECHO)
    pid = inspect(worker, "db")["State"]["Pid"]
    listeners = f"nsenter -n -t {pid} ss -Hltn 'sport = :7'"
    wait_until(lambda: worker.sh(listeners) or Waiting("nobody"), 30, "the echo to listen")
    start_in(server, "web", "client", "python3", "-c", CLIENT, db["IPAddress"])
    space = server.sh(f"find /run/docker/netns -name '*-{db['NetworkID'][:8]}*'")
    version = server.sh("docker version -f '{{.Server.Version}}'")
    print(f"Engine {version}")
    return Pair(server, worker, space, db["MacAddress"], loses_fdb_entries(version))
