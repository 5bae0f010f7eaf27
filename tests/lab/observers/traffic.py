"""Services on an overlay network, and a client that asks each of them ten times a second."""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

#: It takes two seconds to start, ends at once, and answers nothing on a node that has /sick/NAME.
SERVER = "sleep 2; [ -e /sick/$0 ] || httpd -p 8080 -h /etc; trap exit TERM; sleep 99999 & wait"
#: Seldom, once it has started: each check costs a tenth of a second of a processor.
HEALTH = (
    "--health-cmd='wget -qO- 127.0.0.1:8080/hostname' --health-start-interval=1s "
    "--health-start-period=15s --health-interval=20s --health-retries=1"
)
START_FIRST = "--update-order=start-first"
#: The Engine announces a task's stop 2 s ahead, and its removal about a second after it.
MISSED_STOP_S = 4
#: Runs in the network of a container, and asks its DNS before each request. It tries one address,
#: once. The box's kernel may lack IPVS, so there is no address of the service itself.
CLIENT = r"""
import http.client, random, socket, struct, sys, threading, time

def address(name):
    with socket.socket(type=socket.SOCK_DGRAM) as dns:
        dns.settimeout(5)
        head = struct.pack("!6H", 1, 0x100, 1, 0, 0, 0)
        question = head + bytes([len(name)]) + name.encode() + b"\0\0\1\0\1"
        dns.sendto(question, ("127.0.0.11", 53))
        answer = dns.recv(4096)
    if not answer[7]:
        raise OSError("no address")
    return socket.inet_ntoa(answer[-4:])

def ask(name):
    began, where = time.time(), "-"
    try:
        where = address(name)
        connection = http.client.HTTPConnection(where, 8080, timeout=5)
        connection.request("GET", "/hostname")
        outcome = connection.getresponse().status
        connection.close()
    except (OSError, http.client.HTTPException) as error:
        outcome = error
    sys.stdout.write(f"{name} {began:.2f} {where} {outcome}\n")
    sys.stdout.flush()

while True:
    for name in sys.argv[1:]:
        threading.Thread(target=ask, args=(name,)).start()
    time.sleep(0.1)  # ten requests a second to each, however long an answer takes
"""


def make_network(server: Machine, client: Machine) -> None:
    """Make `inner`, and the client's container in it, which a paused node could not attach."""
    server.sh("docker network create --driver=overlay --attachable inner")
    run = f"docker run -d --name=client --network=inner {cluster.BOX_IMAGE} sleep 99999"
    client.sh(run, timeout_s=60)


def create(server: Machine, name: str, options: str = START_FIRST, replicas: int = 1) -> None:
    """Make a service on the network `inner`, and return when it runs."""
    server.sh(
        f"docker service create --quiet --detach --name={name} --replicas={replicas} {HEALTH} "
        "--no-resolve-image --network=inner --endpoint-mode=dnsrr "
        f"--mount=type=bind,source=/srv,target=/sick,readonly {options} "
        f"{cluster.BOX_IMAGE} sh -c {shlex.quote(SERVER)} {name}",
        timeout_s=60,
    )
    wait_running(server, {name: replicas})


def tasks(server: Machine, name: str) -> dict[str, str]:
    """The nodes of a service's tasks that run and are to go on, by the tasks' ids."""
    form = "{{.ID}} {{.Node}} {{.CurrentState}}"
    listed = server.sh(f"docker service ps {name} -f desired-state=running --format '{form}'")
    rows = [line.split() for line in listed.splitlines()]
    return {row[0]: row[1] for row in rows if row[2] == "Running"}


def inspect(server: Machine, name: str) -> dict[str, Any]:
    """A service as the Swarm has it; `docker service inspect` would fill in defaults."""
    asked = f"curl -sSf --unix-socket /run/docker.sock http://engine/services/{name}"
    return dict(json.loads(server.sh(asked)))


def written(spec: dict[str, Any]) -> dict[str, Any]:
    """A service's spec, but for the counter that every forced update raises."""
    return {**spec, "TaskTemplate": {**spec["TaskTemplate"], "ForceUpdate": 0}}


def wait_running(server: Machine, replicas: Mapping[str, int]) -> None:
    def is_so() -> bool | Waiting:
        running = {name: len(tasks(server, name)) for name in replicas}
        return running == replicas or Waiting(running)

    wait_until(is_so, 180, "the services to have their tasks")


@dataclass
class Answers:
    """What the client got during a block; filled in at its end."""

    asked: Counter[str] = field(default_factory=Counter)  # by the service
    failed: list[str] = field(default_factory=list)
    lost_by_docker: list[str] = field(default_factory=list)  # see `_missed_stops`; not in `failed`

    def __str__(self) -> str:
        text = f"{dict(self.asked)} requests, {len(self.failed)} failed {self.failed[:3]}"
        if self.lost_by_docker:
            text += f"; lost by Docker's bulk sync: {self.lost_by_docker}"
        return text


def start_client(machine: Machine, *names: str) -> None:
    machine.write("/root/client.py", CLIENT)
    machine.sh(
        "pid=$(docker inspect -f '{{.State.Pid}}' client)\n"
        "systemd-run --quiet --unit=client -p StandardOutput=append:/root/answers "
        f"nsenter --net --target=$pid python3 /root/client.py {' '.join(names)}",
        timeout_s=60,
    )

    def is_answered() -> bool | Waiting:
        # A request that gets no answer is logged after five seconds, so seven are looked at.
        count = 70 * len(names)
        last = _lines(machine)[-count:]
        failed = [line for line in last if not line.endswith(" 200")]
        return (len(last) == count and not failed) or Waiting(failed[-3:] or len(last))

    wait_until(is_answered, 90, "the client to be answered")


def _lines(machine: Machine) -> list[str]:
    with contextlib.suppress(FileNotFoundError):
        return cluster.inside(machine, "/root/answers").read_text("utf-8").split("\n")[:-1]
    return []


def _missed_stops(machine: Machine) -> list[float]:
    """When this Engine took the announcement of a task's stop for that of its start.

    It does if a bulk sync brings the announcement before gossip does (moby 26.1,
    libnetwork/networkdb/cluster.go, `bulkSyncNode`). Its DNS then names the task until it has gone.
    """
    journal = machine.sh("journalctl -b -q -u docker -o short-unix")
    repeated_start = r"^([\d.]+) .*addServiceBinding \w+ possible transient state ok:false"
    return [float(at) for at in re.findall(repeated_start, journal, re.MULTILINE)]


@contextlib.contextmanager
def counting(machine: Machine) -> Iterator[Answers]:
    """Count the requests that begin during the block, and in the five seconds that one may take."""
    answers = Answers()
    began = time.time()
    yield answers
    ended = time.time()

    def have_all_ended() -> bool:
        return float(_lines(machine)[-1].split()[1]) > ended + 5.5

    wait_until(have_all_ended, 60, "the last requests to end")
    missed_stops = _missed_stops(machine)
    for line in _lines(machine):
        name, at, address, outcome = line.split(" ", 3)
        if float(at) < began:
            continue
        answers.asked[name] += 1
        if outcome == "200":
            continue
        is_after_missed_stop = any(0 < float(at) - each < MISSED_STOP_S for each in missed_stops)
        is_lost_by_docker = is_after_missed_stop and address != "-"
        failures = answers.lost_by_docker if is_lost_by_docker else answers.failed
        failures.append(f"{name} at {float(at) - began:.1f} s: {line}")
