"""A command that `diagnose` recommends, together with where to run it and what it risks.

The check that gives the advice states all three. Nothing is inferred from the command's text.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Literal

from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass

Risk = Literal[
    "safe",  # it stops nothing and deletes nothing
    "restarts",
    "stops",  # a program or a port that somebody else may need
    "unknown",  # advice in words, which leaves the commands to the owner
    "loses-data",
]
#: The risks, the worst first, with the line that is printed below such a fix.
RISK_SENTENCES: dict[Risk, str] = {
    "loses-data": "this deletes something permanently",
    "unknown": "read this first: its risk is not known",
    "stops": "this stops something",
    "restarts": "this restarts something",
    "safe": "",
}
A_SERVER = "a server"
LAPTOP = "your computer"


@frozen_dataclass
class Fix:
    """One line of a finding's `fix`."""

    command: str
    risk: Risk
    place: str = ""  # A_SERVER, LAPTOP or from `node_place`; "" for the node that has the finding
    comment: str = ""  # what the owner has to know before typing it
    stops_engine: bool = False  # and its containers, even if only for a restart
    updates_service: bool = False  # so the Swarm restarts tasks that it had given up on

    def __str__(self) -> str:
        return with_comment(self.command, self.place, self.comment)


Fixes = tuple[Fix, ...]

safe = partial(Fix, risk="safe")
restarts = partial(Fix, risk="restarts")
restarts_engine = partial(Fix, risk="restarts", stops_engine=True)
stops = partial(Fix, risk="stops")
loses_data = partial(Fix, risk="loses-data")


def with_comment(command: str, place: str, comment: str = "") -> str:
    """Return a line that can be pasted into a shell: `COMMAND  # on PLACE, COMMENT`."""
    remarks = ", ".join(filter(None, (place and f"on {place}", comment)))
    return f"{command}  # {remarks}" if remarks else command


def place_in(line: str) -> str:
    """Return the place that `with_comment` has written into a line; "" for none."""
    return line.partition("  # on ")[2].partition(", ")[0]


def node_place(name: str) -> str:
    """Return a quoted node name: a node chooses its name, and interactive zsh has no comments."""
    return shell_command(name)


def worst_risk(fixes: Iterable[Fix]) -> Risk:
    risks = {fix.risk for fix in fixes}
    return next((risk for risk in RISK_SENTENCES if risk in risks), "safe")
