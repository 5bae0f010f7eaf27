"""What nodes and servers write down about updates.

- `Work`: what nodeagent-update.service has found and done on this machine (`paths.UPDATES`).
- `Report`: what a node tells the servers of it, in Consul at `nodes/NODE/updates`.
- `Turn`: which node is updated now, in Consul at `worker/updates`, where servers alone can write.

Each is JSON. A worker's root can write anything into its own report, so `Report.parse` takes
nothing from it that would be more than a few short lines.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Literal

from nodeagent.machine import json_text
from nodeagent.machine.terminal_text import one_line

KEPT_UPDATES = 10
_MAX_ITEMS = 100
_LONGEST = 200  # characters of a sentence


@dataclass(frozen=True)
class Update:
    """One update of a machine, for people; times are in s since 1970."""

    turn: int
    began: float
    made: tuple[str, ...]  # such as `docker.io 26.1.5 to 28.5.2`
    ended: float = 0.0  # 0: it goes on, or was interrupted
    error: str = ""

    @classmethod
    def of(cls, data: Any) -> Update:
        return cls(
            turn=int(data["turn"]),
            began=float(data["began"]),
            made=_texts(data["made"]),
            ended=float(data["ended"]),
            error=_text(data["error"]),
        )


@dataclass(frozen=True)
class Work:
    """What nodeagent-update.service knows of this machine; it alone writes the file."""

    looked: float = 0.0  # when it last looked for updates, in s since 1970
    due: tuple[str, ...] = ()
    held: tuple[str, ...] = ()  # what only a word of the owner's would bring
    stops_containers: bool = False  # while they are made
    trouble: str = ""  # why it could not look
    turn: int = 0  # the last turn that it has made use of
    look: int = 0  # the last `Turn.look` that it has followed
    reboot_in: str = ""  # the id of the boot that has to end for an update; "": none has
    history: tuple[Update, ...] = ()

    def dump(self) -> str:
        return json.dumps(asdict(self)) + "\n"

    @classmethod
    def parse(cls, text: str | None) -> Work:
        """Read what `dump` returned; a file that cannot be understood counts as none."""
        try:
            data = json_text.parse(text or "")
            return cls(
                looked=float(data["looked"]),
                due=_texts(data["due"]),
                held=_texts(data.get("held", ())),
                stops_containers=data["stops_containers"] is True,
                trouble=_text(data["trouble"]),
                turn=int(data["turn"]),
                look=int(data.get("look", 0)),
                reboot_in=str(data["reboot_in"]),
                history=tuple(map(Update.of, data["history"])),
            )
        except (ValueError, TypeError, KeyError, AttributeError):
            return cls()


@dataclass(frozen=True)
class Report:
    """What a node says of its updates."""

    due: tuple[str, ...] = ()
    stops_containers: bool = False
    is_open: bool = False  # whether its own clock is in the window
    request: str = ""  # of `nodeagent update --now` there: another text each time
    look: int = 0  # the last `Turn.look` that it has followed
    ended: int = 0  # the last turn that is over for it
    error: str = ""  # why it failed

    def dump(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def parse(cls, text: str) -> Report | None:
        """Read what `dump` returned; None for anything else."""
        try:
            data = json_text.parse(text)
            return cls(
                due=_texts(data["due"]),
                stops_containers=data["stops_containers"] is True,
                is_open=data["is_open"] is True,
                request=_text(data["request"]),
                look=int(data["look"]),
                ended=int(data["ended"]),
                error=_text(data["error"]),
            )
        except (ValueError, TypeError, KeyError, AttributeError, OverflowError):
            return None


Phase = Literal[
    "",  # it is nobody's turn
    "drain",  # the tasks of the node are moved to others
    "update",  # the node updates itself, and is rebooted if it needs that
    "return",  # it gets its tasks back, and the services what they lack
    "failed",  # nobody else goes on before somebody has looked at it
]


@dataclass(frozen=True)
class Turn:
    """Whose turn it is to be updated, and how far that has come."""

    number: int = 0  # of the present turn, or the last one
    node: str = ""
    phase: Phase = ""
    since: float = 0.0  # when the turn began, in s since 1970
    availability: str = ""  # what the node had in the Swarm, and gets back; "": it was not drained
    lacking: int = 0  # how many tasks the Swarm's services lacked before
    trouble: str = ""  # why nobody else is updated
    requests: Mapping[str, str] = field(default_factory=dict)  # those taken, by node
    asking: tuple[str, ...] = ()  # the nodes whose requests have yet to be met
    look: int = 0  # rises whenever all nodes are to look for updates
    release: str = ""  # the newest nodeagent that a server has for all, as `VERSION SHA256`

    def dump(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def parse(cls, text: str) -> Turn:
        """Read what `dump` returned, of any release; anything else counts as no turn."""
        try:
            data = json_text.parse(text or "{}")
            known = {key.name: data[key.name] for key in fields(cls) if key.name in data}
            known["asking"] = tuple(known.get("asking", ()))
            return cls(**known)
        except (ValueError, TypeError, AttributeError):
            return cls()


def _text(value: Any) -> str:
    return one_line(str(value)[:_LONGEST])


def _texts(values: Sequence[Any]) -> tuple[str, ...]:
    return tuple(_text(value) for value in list(values)[:_MAX_ITEMS])
