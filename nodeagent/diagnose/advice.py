"""Keeps the fixes that `diagnose` prints from doing harm, whichever check they come from.

People paste these commands unchanged. They may run one while the cause is still present, run it
twice, or run it for a different cause with the same symptom. tests/unit/diagnose/test_advice.py
lists the rules that every fix follows.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.collect import CLOCK
from nodeagent.diagnose.engine.data_root import UNRESTARTED
from nodeagent.diagnose.engine.facts import OPTIONS_FILE, options_in, running_options
from nodeagent.diagnose.steps import STEP_LAYERS, all_steps, step_advice
from nodeagent.shared.findings import Facts, Verdict
from nodeagent.shared.fixes import Fix, safe

# If one of these checks fails, the Engine would not start. The exceptions are DRIFT_CHECKS.
ENGINE_CONFIG_CHECKS = "eng.cfg.*"
DRIFT_CHECKS = ("eng.cfg.agent", "eng.cfg.drift")
WOULD_NOT_START = (
    "a restart of the Engine would help, but its configuration has to be corrected first: it would "
    "not start with that"
)
CHECK_CONFIG = f"nodeagent diagnose --only '{ENGINE_CONFIG_CHECKS}'"


def move_away_command(facts: Facts, path: object) -> Fix:
    """Return a command that renames a file or directory, and never overwrites anything.

    The timestamp in the new name is fixed here and not by the shell. A second run of the command
    therefore finds the name taken, and does not touch what has been created at the old path since.
    """
    clock = facts.known_object(CLOCK)
    seconds = int(clock.get("now", 0))
    return safe(shell_command("mv", "-nT", str(path), f"{path}.{seconds}"))


def with_fixes_of_blocked_steps(verdict: Verdict, facts: Facts) -> Verdict:
    """Give a finding without a fix the fix that `status` shows for the step which it explains.

    A fault in another layer than the step's only quotes that fix, which may not suit this cause.
    """
    reasons = {each.reason for each in verdict.results if each.check.id == "ag.status"}
    blocked = [step for step in all_steps(facts) if step["state"] == "blocked" and step["fix"]]
    results = []
    for result in verdict.results:
        finding = result.finding
        if finding is None or finding.fix or not result.is_fault or result.check.id not in reasons:
            results.append(result)
            continue
        for step in blocked:
            fix = step_advice(step).fix
            if STEP_LAYERS.get(step["name"]) == result.check.layer:
                finding = replace(finding, fix=(*finding.fix, *fix))
            elif fix:
                quoted = f"nodeagent status, step {step['name']}: {step['sentence']}; {step['fix']}"
                finding = replace(finding, evidence=(*finding.evidence, quoted))
        results.append(replace(result, finding=finding))
    return replace(verdict, results=tuple(results))


def protect_running_engine(verdict: Verdict, config_verdict: Verdict, facts: Facts) -> Verdict:
    """Return the verdict without fixes that would stop a running Engine that cannot start again.

    If the Engine would not start with its configuration, a fix that stops or restarts it is
    left out, and the evidence says why. If a restart would stop containers that nothing
    starts again, the fix starts them afterwards.

    `config_verdict` is the verdict of ENGINE_CONFIG_CHECKS, whichever checks the user selected.
    """
    if not facts.is_active(paths.ENGINE_UNIT):
        return verdict
    config_faults = set()
    for result in config_verdict.results:
        if result.status == "fail" and result.check.id not in DRIFT_CHECKS:
            config_faults.add(result.check.id)
    is_reported = any(each.is_open and each.check.id in config_faults for each in verdict.results)
    containers_to_start = _containers_lost_in_restart(facts)
    results = []
    for result in verdict.results:
        finding = result.finding
        if finding is None or not any(fix.stops_engine for fix in finding.fix):
            results.append(result)
            continue
        if config_faults:
            look = finding.look if is_reported else (CHECK_CONFIG, *finding.look)
            evidence = (*finding.evidence, WOULD_NOT_START)
            finding = replace(finding, evidence=evidence, fix=(), look=look)
        elif containers_to_start:
            start = safe(shell_command("docker", "start", *containers_to_start))
            finding = replace(finding, fix=(*finding.fix, start))
        results.append(replace(result, finding=finding))
    return replace(verdict, results=tuple(results))


def _containers_lost_in_restart(facts: Facts) -> list[str]:
    """Return the containers that stop with the Engine and are not started with it."""
    options = running_options(facts) or options_in(facts.known(OPTIONS_FILE))
    if options.get("live-restore"):
        return []
    return facts.known(UNRESTARTED) or []
