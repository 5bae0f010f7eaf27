"""Keeps the fixes that `diagnose` prints from doing harm, whichever check they come from.

People paste these commands unchanged: while the cause is still there, twice, or for another cause
with the same symptom. tests/unit/diagnose/test_safe_advice.py has the rules that all of them
follow.
"""

from __future__ import annotations

import re
from dataclasses import replace

from nodeagent import paths
from nodeagent.diagnose.findings import Facts, Result, Verdict

# A step's fix may be prose with several commands in it, so the list of units ends at punctuation.
STOPS_ENGINE = re.compile(
    r"systemctl (?:stop|restart)(?: [^\s,;&|]+)* docker(?:\.service\b|(?![\w.-]))"
    r"|\b(?:stop|restart) docker\.service\b"
)
# If one of these checks fails, the Engine would not start. The exceptions are DRIFT_CHECKS.
ENGINE_CONFIG_CHECKS = "eng.cfg.*"
DRIFT_CHECKS = ("eng.cfg.agent", "eng.cfg.drift")
CHECK_CONFIG_FIRST = (
    f"nodeagent diagnose --only '{ENGINE_CONFIG_CHECKS}'  # first: the Engine would not start"
)


def move_away_command(facts: Facts, path: object) -> str:
    """Return a command that renames a file or directory, and never overwrites anything.

    The timestamp in the new name is fixed here and not by the shell. So a second run of the command
    finds the name taken, and leaves alone whatever has been created at the old path since.
    """
    clock = facts.known_object("clock")
    seconds = int(clock.get("now", 0))
    return f"mv -nT {path} {path}.{seconds}"


def protect_running_engine(verdict: Verdict, config_verdict: Verdict, facts: Facts) -> Verdict:
    """Return the verdict without fixes that would take a running Engine down for good.

    If the Engine would not start with its configuration, a fix that stops or restarts it is
    replaced by the advice to check that first. If a restart would stop containers that nothing
    starts again, the fix starts them afterwards.

    `config_verdict` is that of ENGINE_CONFIG_CHECKS, whichever checks the user has selected.
    """
    if not facts.is_active(paths.ENGINE_UNIT):
        return verdict
    would_start = True
    for result in config_verdict.results:
        if result.status == "fail" and result.check.id not in DRIFT_CHECKS:
            would_start = False
    containers_to_start = _containers_lost_in_restart(facts)
    results = []
    for result in verdict.results:
        if _stops_engine(result):
            results.append(_with_safe_restart(result, containers_to_start, would_start=would_start))
        else:
            results.append(result)
    return replace(verdict, results=tuple(results))


def _containers_lost_in_restart(facts: Facts) -> list[str]:
    """Return the containers that stop with the Engine and are not started with it."""
    options = facts.known_object("engine.info").get("options") or {}
    if not options:
        options = facts.known_object("engine.file").get("options") or {}
    if options.get("live-restore"):
        return []
    return facts.get("engine.unrestarted") or []


def _stops_engine(result: Result) -> bool:
    if result.finding is None:
        return False
    return any(STOPS_ENGINE.search(command) for command in result.finding.commands)


def _with_safe_restart(
    result: Result, containers_to_start: list[str], *, would_start: bool
) -> Result:
    """Return the result with a fix that leaves the Engine and its containers running."""
    if result.finding is None:
        return result
    finding = result.finding
    if not would_start:
        return replace(result, finding=replace(finding, fix=(CHECK_CONFIG_FIRST,)))
    if containers_to_start:
        start = f"docker start {' '.join(containers_to_start)}"
        return replace(result, finding=replace(finding, fix=(*finding.fix, start)))
    return result
