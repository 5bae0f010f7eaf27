"""A command that `diagnose` recommends, together with where to run it and what it risks.

The check that gives the advice states all three. Nothing is inferred from the command's text.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from nodeagent.core.advice import Fix as Fix
from nodeagent.core.advice import Risk as Risk
from nodeagent.core.control_characters import shell_command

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


Fixes = tuple[Fix, ...]

safe = partial(Fix, risk="safe")
restarts = partial(Fix, risk="restarts")
restarts_engine = partial(Fix, risk="restarts", stops_engine=True)
stops = partial(Fix, risk="stops")
loses_data = partial(Fix, risk="loses-data")


def with_comment(command: str, place: str, comment: str = "") -> str:
    """Return a line that can be pasted into a shell: `COMMAND  # on PLACE, COMMENT`."""
    return str(Fix(command, place=place, comment=comment))


def place_in(line: str) -> str:
    """Return the place that `with_comment` has written into a line; "" for none."""
    return line.partition("  # on ")[2].partition(", ")[0]


def node_place(name: str) -> str:
    """Return a quoted node name: a node chooses its name, and interactive zsh has no comments."""
    return shell_command(name)


def worst_risk(fixes: Iterable[Fix]) -> Risk:
    risks = {fix.risk for fix in fixes}
    return next((risk for risk in RISK_SENTENCES if risk in risks), "safe")
