"""Asking the servers to drain a node, and following what comes of it.

The verbs `drain` and `leave` do that, and a machine that goes down. `step.py` does the work.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.machine.model import ABSENT, NODE_SERVICE, Op
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec
from nodeagent.steps.records import drain_records
from nodeagent.steps.records.drain_records import Answer, Request
from nodeagent.steps.records.kv_keys import Keys

POLL_S = 0.2
# For a server's first word, and through an election: a machine that goes down waits no longer.
SILENCE_S = 30
BACK_S = 90  # for a server to end a drain
ENDING_S = 30  # beside the time for new tasks: old tasks have 10 s to end, unless they say more
GOING_DOWN_S = 60  # for new tasks, when the machine does not wait
# Before a provider's deadline, for the containers that are still there: by default they have 10 s
# between SIGTERM and SIGKILL, and the Engine leaves its Swarm first.
STOP_CONTAINERS_S = 15
# Before that, for the servers to give up new tasks and drain the node.
GIVE_UP_S = 5

Say = Callable[[str], None]


@dataclass(frozen=True)
class Drainer:
    """Speaks for one node; its methods raise HostError where Consul does not answer."""

    spec: Spec
    host: Host
    node: str

    @property
    def _keys(self) -> Keys:
        return Keys(self.spec.key_prefix)

    def has_able_server(self) -> bool:
        """Whether a server runs that answers requests, in a Swarm that can move tasks."""
        if (self.host.files.read(paths.SWARM_MODE) or "").strip() != "native":
            return False
        registered = self.host.consul.registrations(NODE_SERVICE)
        servers = [member for member in self.host.consul.members() if member.server]
        return any(
            each.alive and drain_records.is_able(registered.get(each.name)) for each in servers
        )

    def machine(self) -> str:
        """Return Consul's id of the node; "" if it is not there."""
        members = self.host.consul.members()
        ids = [each.node_id for each in members if each.alive and each.name == self.node]
        return ids[0] if ids else ""

    def request(self) -> Request | None:
        return Request.parse(self._read(self._keys.drain(self.node)))

    def ask(self, why: str, within_s: int, *, is_forced: bool) -> Request:
        id_ = str(int(self.host.clock.now() * 1000))
        request = Request(id_, why, self.machine(), within_s, is_forced)
        self.host.consul.transact(Op("set", self._keys.drain(self.node), request.dump()))
        return request

    def take_back(self) -> None:
        self.host.consul.transact(Op("delete", self._keys.drain(self.node)))

    def follow(self, request: Request, say: Say) -> Answer:
        """Return the last answer: `moving` when time is up, `silent` when no server answers."""
        clock = self.host.clock
        began = heard = clock.monotonic()
        is_going_down = request.why in drain_records.GOING_DOWN
        last = Answer(request.id, "silent", "no server answers")
        while clock.monotonic() - began < request.within_s + ENDING_S:
            try:
                answer = Answer.parse(self._read(self._keys.drained(self.node)))
            except HostError:
                answer = None
            if answer is not None and answer.id == request.id:
                if answer.state != "moving":
                    return answer
                if answer != last:
                    say(answer.message)
                last, heard = answer, clock.monotonic()
            elif is_going_down and clock.monotonic() - heard > SILENCE_S:
                return Answer(request.id, "silent", "no server answers")
            clock.wait(POLL_S)
        return last

    def wait_until_back(self) -> bool:
        """Return whether the servers have ended the drain in time, after `take_back`."""
        deadline = self.host.clock.monotonic() + BACK_S
        while self._read(self._keys.drained(self.node)):
            if self.host.clock.monotonic() > deadline:
                return False
            self.host.clock.wait(POLL_S)
        return True

    def _read(self, key: str) -> str:
        return self.host.consul.get(key).get(key, ABSENT).value


def announce(drainer: Drainer, why: str, deadline: float = math.inf) -> Request | None:
    """Say that this machine goes down; return what to wait for, or None for nothing.

    What was asked before stands: a node that its owner has drained stays so after a reboot.
    `deadline` is when its provider cuts the power, in s since 1970.
    """
    host = drainer.host
    if host.files.exists(paths.PAUSED) or not host.systemd.unit(paths.ENGINE_UNIT).is_active:
        return None
    has_tasks = host.engine.has_tasks()
    gives_up_place = drainer.spec.is_disposable and why != drain_records.REBOOT
    if not (has_tasks or gives_up_place) or not drainer.has_able_server():
        return None
    request = drainer.request()
    is_standing = request is not None and request.machine == drainer.machine()
    if not is_standing or (
        gives_up_place and request and request.why not in drain_records.GOING_DOWN
    ):
        host.files.write(paths.DRAINED_AT_SHUTDOWN, host.files.read(paths.BOOT_ID) or "", 0o600)
        left_s = deadline - host.clock.now() - STOP_CONTAINERS_S - GIVE_UP_S
        request = drainer.ask(why, int(max(min(left_s, GOING_DOWN_S), 0)), is_forced=True)
    return request if has_tasks else None
