"""What makes advice harmless, whichever check gives it.

`nodeagent diagnose` prints commands that people type as they stand: while the cause is still there,
twice, or for another cause with the same sign. The rules that all of them keep to are in
tests/unit/diagnose/test_safe_advice.py.
"""

from __future__ import annotations

import re
from dataclasses import replace

from nodeagent import paths
from nodeagent.diagnose.findings import Facts, Result, Verdict

STOPS_ENGINE = re.compile(r"systemctl (?:stop|restart) .*\bdocker\.service")
ENGINE_OPTIONS = "eng.cfg.*"  # the checks of what an Engine does not start with, but for these two
OPTIONS_IN_USE = ("eng.cfg.agent", "eng.cfg.drift")
LOOK_FIRST = f"nodeagent diagnose --only '{ENGINE_OPTIONS}'  # first: the Engine would not start"


def set_aside(facts: Facts, path: object) -> str:
    """Return the command that moves a file or directory out of the way, and loses none.

    Its new name is made here, and not by the shell: typed again, the command finds it taken, and
    leaves alone what has come in the old one's place.
    """
    clock = facts.maybe("clock")
    seconds = int(clock.get("now", 0))
    return f"mv -nT {path} {path}.{seconds}"


def spare_engine(verdict: Verdict, options: Verdict, facts: Facts) -> Verdict:
    """Return the verdict with no advice that takes a running Engine down for good.

    Where the Engine would not start with its options, these come first, and no restart is advised.
    Where a restart would end containers that nobody starts again, they are started after it.

    `options` is the verdict of ENGINE_OPTIONS, whatever was asked for.
    """
    if not facts.is_active(paths.ENGINE_UNIT):
        return verdict
    would_start = True
    for result in options.results:
        if result.status == "fail" and result.check.id not in OPTIONS_IN_USE:
            would_start = False
    lost_containers = _containers_lost(facts)
    results = []
    for result in verdict.results:
        if _stops_engine(result):
            results.append(_spared(result, lost_containers, would_start=would_start))
        else:
            results.append(result)
    return replace(verdict, results=tuple(results))


def _containers_lost(facts: Facts) -> list[str]:
    """Return the containers that end with the Engine and do not start with it."""
    options = facts.maybe("engine.info").get("options") or {}
    if not options:
        options = facts.maybe("engine.file").get("options") or {}
    if options.get("live-restore"):
        return []
    return facts.get("engine.unrestarted") or []


def _stops_engine(result: Result) -> bool:
    if result.finding is None:
        return False
    return any(STOPS_ENGINE.search(command) for command in result.finding.fix)


def _spared(result: Result, lost_containers: list[str], *, would_start: bool) -> Result:
    """Return the same result with advice that leaves the Engine, or its containers, running."""
    if result.finding is None:
        return result
    finding = result.finding
    if not would_start:
        return replace(result, finding=replace(finding, fix=(LOOK_FIRST,)))
    if lost_containers:
        start = f"docker start {' '.join(lost_containers)}"
        return replace(result, finding=replace(finding, fix=(*finding.fix, start)))
    return result
