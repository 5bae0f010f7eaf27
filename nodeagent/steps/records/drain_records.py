"""What nodes and servers write down about a drain.

- `Request`: that a node is to be drained, in Consul at `nodes/NODE/drain`. A worker's root can
  write anything there.
- `Answer`: how far that has come, at `nodes/NODE/drained`.
- `Hold`: what a server has done to the node, as a label of the node in the Swarm. It is written
  together with the availability, so what the node had before cannot get lost.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Annotated

from nodeagent.machine import json_text, records
from nodeagent.machine.model import Service, SwarmNode
from nodeagent.machine.terminal_text import one_line

HOLD_LABEL = "nodeagent.drain"
MOVE_S = 300  # after which new tasks that do not run yet are given up
LONGEST_MOVE_S = 3600
#: In the registration of a server that answers requests. Those of release 0.1.0 do not.
ABLE = {"drains": "yes"}
_LONGEST_SENTENCE = 600

# Why a node is drained.
ASKED = "asked"  # by `nodeagent drain`
LEAVE = "leave"
OPTIONS = "options"  # its adopted Engine is restarted for them
REBOOT = "reboot"
SHUTDOWN = "shutdown"
NOTICE = "notice"  # of its provider, who takes it away
UPDATE = "update"
GOING_DOWN = (REBOOT, SHUTDOWN, NOTICE)  # these end with the machine's boot


def is_able(registration: Service | None) -> bool:
    return registration is not None and ABLE.items() <= registration.meta.items()


@dataclass(frozen=True)
class Request:
    """A node is to be without tasks."""

    id: str  # another one each time
    why: str
    machine: str = ""  # Consul's id of the node: a new machine of its name is not meant
    within_s: int = MOVE_S
    is_forced: bool = False  # it is drained also where a new task does not run

    def dump(self) -> str:
        return records.dump(self)

    @classmethod
    def parse(cls, text: str) -> Request | None:
        """Read what `dump` returned; None for anything else."""
        try:
            data = json_text.parse(text)
            request = cls(
                id=data["id"],
                why=data["why"],
                machine=str(data["machine"]),
                within_s=min(int(data["within_s"]), LONGEST_MOVE_S),
                is_forced=data["is_forced"] is True,
            )
            is_id = re.fullmatch("[0-9]{1,20}", request.id)
        except (ValueError, TypeError, KeyError, OverflowError):
            return None
        return request if is_id and request.why in (ASKED, LEAVE, OPTIONS, *GOING_DOWN) else None


@dataclass(frozen=True)
class Answer:
    """How far the servers have come with a request."""

    id: str  # of the request
    state: str  # moving | done | stopped
    message: Annotated[str, records.Key("sentence")]

    def dump(self) -> str:
        return records.dump(self)

    @classmethod
    def parse(cls, text: str) -> Answer | None:
        """Read what `dump` returned; None for anything else."""
        try:
            data = json_text.parse(text)
            sentence = one_line(str(data["sentence"])[:_LONGEST_SENTENCE])
            return cls(str(data["id"]), str(data["state"]), sentence)
        except (ValueError, TypeError, KeyError):
            return None


@dataclass(frozen=True)
class Hold:
    """A server keeps new tasks off this node."""

    id: str  # of the request
    why: str
    had: str  # the availability that it gets back
    has: str  # the one that the server has given it: any other is its owner's doing
    since: float  # in s since 1970
    stay: Mapping[str, str] = field(default_factory=dict)  # services that cannot move, and why
    trouble: str = ""  # why a drain would make a service worse

    @classmethod
    def of(cls, node: SwarmNode) -> Hold | None:
        """Return what the node's label says; None without one that can be read."""
        try:
            data = json_text.parse(node.labels.get(HOLD_LABEL, ""))
            known = {key.name: data[key.name] for key in fields(cls) if key.name in data}
            known["since"] = json_text.time_of(data["since"])
            return cls(**known)
        except (ValueError, TypeError, KeyError):
            return None

    def among(self, labels: Mapping[str, str]) -> dict[str, str]:
        """Return a node's labels with this one."""
        return {**labels, HOLD_LABEL: json.dumps(asdict(self))}


def owners_availability(node: SwarmNode) -> str:
    """Return the availability that a node has when no server holds it."""
    hold = Hold.of(node)
    if hold is None or hold.has != node.availability:
        return node.availability
    return hold.had
