"""Random kills, power cuts, partitions and restarts for a while, and a client that asks meanwhile.

`serve` makes a service that answers on every node. A `Client` sends it requests and counts those
that fail, while a `Soak` lets one thing after the other happen to the machines. Both can be used
alone.

The seed of a soak decides what happens to whom in which order. How long everything takes depends on
the box.
"""

from __future__ import annotations

import json
import random
import sys
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nodeagent.core import paths
from tests.lab.clusters import cluster, five_nodes
from tests.lab.rig import images
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

PORT = 8080  # of the service
#: Options by which its containers are reached: through the Engine, or on the host's own network.
PUBLISHED = f"--publish mode=host,target={PORT},published={PORT}"
#: The second is for Engines that are killed: one that forgets a container just then may keep the
#: port that it published for it (moby issue 25981), which `diagnose` names and no agent repairs.
ON_THE_HOST = "--network host"
MAX_AWAY_S = 25.0  # of a machine without power or network
PAUSES_S = (1.0, 8.0)  # the shortest and the longest between two events
EVERYBODY = "everybody"

#: The program of a `Client`. Like a load balancer it asks one node after the other, and for each
#: request the next one if a node does not answer. It prints how many requests it `asked`, how many
#: `failed` since no node answered, how often it `turned` to another node, and the `longest` times
#: from one answer to the next. The pause leaves the processors to the machines that it asks.
CLIENT = """
import http.client, itertools, json, pathlib, sys, time, urllib.request
end, addresses = pathlib.Path(sys.argv[1]), sys.argv[2:]
PAUSE_S = 0.05
asked = failed = turned = 0
gaps, last = [], time.monotonic()
for first in itertools.cycle(range(len(addresses))):
    if end.exists():
        break
    asked += 1
    for address in addresses[first:] + addresses[:first]:
        try:
            urllib.request.urlopen(f"http://{address}:8080/etc/hostname", timeout=1).read()
            now = time.monotonic()
            gaps.append((now - last, last))
            last = now
            break
        except (OSError, http.client.HTTPException):  # nobody there, or gone while it answered
            turned += 1
    else:
        failed += 1
    time.sleep(PAUSE_S)
gaps.append((time.monotonic() - last, last))
longest = sorted(gaps, reverse=True)[:5]
print(json.dumps({"asked": asked, "failed": failed, "turned": turned, "longest": longest}))
"""


def serve(lab: Lab, machines: list[Machine], reached_by: str = PUBLISHED) -> None:
    """Make a service with a container on every node, which answers on the node's own address.

    Returns when all of them answer.
    """
    archive = lab.serve(images.box_archive())
    for machine in machines:
        machine.sh(f"curl -sSf {archive} | docker load", timeout_s=60)
    machines[0].sh(
        "docker service create --detach --name edge --mode global --no-resolve-image "
        f"{reached_by} {cluster.BOX_IMAGE} httpd -f -p {PORT} -h /",
        timeout_s=60,
    )
    wait_serving(lab, machines)


def wait_serving(lab: Lab, machines: list[Machine]) -> None:
    """Wait until the service answers on all these nodes; or `LabError` with its tasks."""

    def serving() -> bool | Waiting:
        silent = []
        for machine in machines:
            url = f"http://{machine.address}:{PORT}/etc/hostname"
            if lab.run("curl", "-sf", "-m", "1", url, check=False).returncode:
                silent.append(machine.name)
        return Waiting(f"not on {silent}") if silent else True

    try:
        wait_until(serving, 120, "the service to answer on every node")
    except LabError as error:
        tasks = machines[0].sh("docker service ps --no-trunc edge", check=False)
        raise LabError(f"{error}\n{tasks}") from error


@dataclass(frozen=True)
class Kind:
    """A kind of event: something that is done to a machine."""

    name: str
    copies: int  # how often it comes in a deck, from which events are drawn like cards
    begin: Callable[[Machine], object]
    end: Callable[[Machine], object] | None = None  # ends it, unless it ends by itself
    is_for_all: bool = False


def _sh(script: str) -> Callable[[Machine], object]:
    return lambda machine: machine.sh(script, timeout_s=60)


def _kill_unit(name: str) -> Callable[[Machine], object]:
    return _sh(f"systemctl kill --kill-who=main --signal=KILL {name}")


KINDS = (
    Kind("agent killed", 3, _kill_unit("nodeagent")),
    Kind("Consul killed", 3, _kill_unit(paths.CONSUL_UNIT)),
    Kind("Engine killed", 2, _kill_unit("docker")),
    Kind("agent restarted", 1, _sh("systemctl --no-block restart nodeagent")),
    Kind("Engine restarted", 1, _sh("systemctl --no-block restart docker")),
    Kind("rebooted", 2, _sh("systemctl --no-block reboot")),
    Kind("power cut", 4, Machine.kill, Machine.boot),
    Kind("cut off", 4, Machine.cut, Machine.heal),
    Kind("power cut", 1, Machine.kill, Machine.boot, is_for_all=True),
    Kind("cut off", 1, Machine.cut, Machine.heal, is_for_all=True),
)


@dataclass
class Soak:
    """Lets one event after the other happen to these machines; `tell` gets a line about each."""

    machines: list[Machine]
    chance: random.Random
    tell: Callable[[str], None]
    count: int = 0  # of events so far
    #: What has to be ended, and when; the next one first. Times are those of `time.monotonic`.
    _ends: list[tuple[float, Machine, Kind]] = field(default_factory=list)
    #: The events to come, the next one last.
    _deck: list[Kind] = field(default_factory=list)
    #: By machine: the time of its last event.
    _hit: dict[str, float] = field(default_factory=dict)

    def run(self, seconds: float) -> None:
        """Let events happen for so many seconds, and return when all that they began has ended."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self._happen()
            self._wait(min(end, time.monotonic() + self.chance.uniform(*PAUSES_S)))
        while self._ends:
            self._wait(self._ends[0][0])

    def _wait(self, until: float) -> None:
        """Wait until this time of `time.monotonic`, and meanwhile end what has to be ended."""

        def is_over() -> bool | Waiting:
            now = time.monotonic()
            while self._ends and self._ends[0][0] <= now:
                _, machine, kind = self._ends.pop(0)
                self.tell(f"{machine.name}: no longer {kind.name}")
                self._try(kind.end, machine)
            return now >= until or Waiting("what happens next")

        wait_until(is_over, max(0.0, until - time.monotonic()) + 60, "what happens next")

    def _happen(self) -> None:
        """Draw the next event, choose its machine, and begin it as soon as that is allowed."""
        if not self._deck:
            self._deck = [kind for kind in KINDS for _ in range(kind.copies)]
            self.chance.shuffle(self._deck)
        kind = self._deck.pop()
        # Drawn for all machines in any case, so that the same seed always gives the same events.
        away_s = {machine.name: self.chance.uniform(1, MAX_AWAY_S) for machine in self.machines}
        if kind.is_for_all:
            chosen = [machine for machine in self.machines if not self._is_away(machine)]
            self.tell(f"{EVERYBODY}: {kind.name}")
        else:
            chosen = [self.chance.choice(self.machines)]
            wait_until(
                lambda: self._can_be_hit(chosen[0], kind),
                300,
                f"{chosen[0].name} to be ready for an event",
            )
        for machine in chosen:
            self._begin(kind, machine, away_s[machine.name])

    def _begin(self, kind: Kind, machine: Machine, away_s: float) -> None:
        """Begin an event, which is ended after so many seconds if it does not end by itself."""
        self.count += 1
        self._hit[machine.name] = time.monotonic()
        duration = f" for {away_s:.0f} s" if kind.end else ""
        self.tell(f"{machine.name}: {kind.name}{duration}")
        self._try(kind.begin, machine)
        if kind.end:
            self._ends.append((time.monotonic() + away_s, machine, kind))
            self._ends.sort(key=lambda end: end[0])

    def _try(self, act: Callable[[Machine], object] | None, machine: Machine) -> None:
        """Do something to a machine; if it fails, only `tell` hears of it.

        The machine may be on its way down or up, without the port, the unit or the container that
        this needs.
        """
        try:
            assert act is not None
            act(machine)
        except LabError as error:
            self.tell(f"{machine.name}: that could not be done: {str(error)[:200]}")

    def _is_away(self, machine: Machine) -> bool:
        """Whether something has begun on this machine that has not ended."""
        return any(away is machine for _, away, _ in self._ends)

    def _can_be_hit(self, machine: Machine, kind: Kind) -> bool | Waiting:
        """Whether this event may begin on this machine now.

        The machine must not be away, and a server is only hit when all others are healthy: the
        cluster has to keep its majority.
        """
        self._wait(time.monotonic())  # which ends what is due
        if self._is_away(machine):
            return Waiting(f"{machine.name} is away")
        if kind.end is None and not cluster.status(machine):
            return Waiting(f"{machine.name} has nothing to kill yet")
        if machine not in five_nodes.servers(self.machines):
            return True
        others = [server for server in five_nodes.servers(self.machines) if server is not machine]
        ill = [server.name for server in others if not self._is_healthy(server)]
        return Waiting(f"not healthy: {ill}") if ill else True

    def _is_healthy(self, machine: Machine) -> bool:
        """Whether a machine is ready again, and was given time to notice its last event."""
        rested = time.monotonic() - self._hit.get(machine.name, 0.0) > max(PAUSES_S)
        return rested and not self._is_away(machine) and five_nodes.is_ready(machine)


class Client:
    """Sends requests to the nodes' service for as long as the block lasts."""

    def __init__(self, lab: Lab, machines: Iterable[Machine], end: Path, most_s: float) -> None:
        """`end` is a file that is made to end the client; `most_s` is the longest it may run."""
        addresses = [machine.address for machine in machines]
        #: What the client has counted, when the block has ended; see `CLIENT`.
        self.said: dict[str, Any] = {}
        self._end = end

        def ask() -> None:
            command = (sys.executable, "-c", CLIENT, str(end), *addresses)
            self.said = json.loads(lab.run(*command, timeout_s=most_s).stdout)

        self._thread = threading.Thread(target=ask)

    def __enter__(self) -> Client:
        self._end.unlink(missing_ok=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end.touch()
        self._thread.join()

    def summary(self, began: float) -> str:
        """What it has counted, as a message with times since `began` (of `time.monotonic`)."""
        counts = self.said
        longest = ", ".join(f"{gap:.1f} s at {at - began:.0f} s" for gap, at in counts["longest"])
        return (
            f"{counts['asked']} requests, {counts['failed']} that no node answered, "
            f"{counts['turned']} asked of another node; longest without an answer: {longest}"
        )
