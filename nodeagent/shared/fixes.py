"""Shorthands for a `Fix` of each risk, and the names of the places where one is run."""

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
    "read-only": "",
}
A_SERVER = "a server"
LAPTOP = "your computer"


Fixes = tuple[Fix, ...]

read_only = partial(Fix, risk="read-only")
safe = partial(Fix, risk="safe")
restarts = partial(Fix, risk="restarts")
restarts_engine = partial(Fix, risk="restarts", stops_engine=True)
stops = partial(Fix, risk="stops")
loses_data = partial(Fix, risk="loses-data")


def in_words(sentence: str, risk: Risk = "unknown") -> Fix:
    """Return advice that is to be read, and cannot be pasted."""
    return Fix(sentence, risk, form="prose")


def restarts_engine_in_words(sentence: str) -> Fix:
    return restarts_engine(sentence, form="prose")


def as_commands(look: Iterable[str | Fix]) -> Fixes:
    """Return the records of a finding's `look`."""
    return tuple(read_only(each) if isinstance(each, str) else each for each in look)


def node_place(name: str) -> str:
    """Return a quoted node name: a node chooses its name, and interactive zsh has no comments."""
    return shell_command(name)


def worst_risk(fixes: Iterable[Fix]) -> Risk:
    risks = {fix.risk for fix in fixes}
    return next((risk for risk in RISK_SENTENCES if risk in risks), "safe")
