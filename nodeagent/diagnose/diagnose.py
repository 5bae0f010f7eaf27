"""Diagnoses this node without changing it: collects its facts, and runs the checks on them.

`nodeagent diagnose` calls this module, and so does the job that records the baseline.
shared/reports/diagnose_report.py formats the verdict.
"""

from __future__ import annotations

import contextlib
import difflib
from collections.abc import Callable, Iterable
from pathlib import Path

from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import Redactor
from nodeagent.diagnose.advice import (
    ENGINE_CONFIG_CHECKS,
    protect_running_engine,
    with_fixes_of_blocked_steps,
)
from nodeagent.diagnose.baseline.baseline import CHANGES, needs_changes, with_changes
from nodeagent.diagnose.checks import CHECKS, SOURCES
from nodeagent.diagnose.collect import SPEC, Context, collect
from nodeagent.diagnose.judge import judge
from nodeagent.diagnose.services.connections import TROUBLE
from nodeagent.diagnose.services.serving import SILENCES
from nodeagent.diagnose.services.tasks import SERVICES
from nodeagent.machine.model import JsonObject
from nodeagent.machine.protocols import Files
from nodeagent.shared.findings import SCHEMA_VERSION, Check, Facts, Verdict, matches

MAX_ATTEMPTS = 4  # so that a fault is reported even if the agent never stops changing things


def collect_facts(
    context: Context, *, only: Iterable[str] = (), wait_for_all: bool = False
) -> Facts:
    """Collect the facts of this machine, with anything that looks like a secret redacted.

    This takes up to 2 s if one of the checks in `only` fails. Otherwise, an active probe that waits
    for another machine gets up to 12 s. With `wait_for_all` it always gets that long. That is for a
    bundle, whose reader cannot collect the facts again.
    """

    def is_enough(facts: Facts) -> bool:
        verdict = diagnose(facts, only=only)
        cause = verdict.root_cause
        lacks_changes = cause is not None and needs_changes(cause) and facts.known(CHANGES) is None
        if lacks_changes and verdict.outcome != "converging":
            return False
        return verdict.outcome in ("fail", "converging") or not verdict.count("unknown")

    # A third of the checks need the units. Under the load of all sources, systemd is often late.
    with contextlib.suppress(HostError):  # it is cached, and each source reports it
        _ = context.units
    facts = collect(SOURCES, context, lambda facts: not wait_for_all and is_enough(facts))
    redactor = Redactor()
    sources = redactor.value(facts.sources)
    unknown = redactor.value(facts.unknown)
    return Facts(sources, unknown)


def without_failures_elsewhere(facts: Facts) -> Facts:
    """Return the facts without failures on other nodes, to judge this node's own health."""
    sources = dict(facts.sources)
    services = facts.known(SERVICES)
    if services is not None:
        own_failures = [
            each
            for each in services["failures"]
            if not each["is_elsewhere"] and each["failure"].get("severity") != "info"
        ]
        sources[SERVICES.name] = {**services, "failures": own_failures}
    for name in (TROUBLE.name, SILENCES.name):
        if found := facts.get(name):
            sources[name] = [each for each in found if not each["is_elsewhere"]]
    return Facts(sources, facts.unknown)


def diagnose(facts: Facts, *, only: Iterable[str] = ()) -> Verdict:
    """Run all checks, or `only` these ids, layers and patterns of ids, and return the verdict.

    Checks that the node's spec mutes do not count.
    """
    spec = facts.known_object(SPEC)
    muted = spec.get("muted", ())
    verdict = judge(CHECKS, facts, only=only, muted=muted)
    verdict = with_changes(verdict, facts)
    verdict = with_fixes_of_blocked_steps(verdict, facts)
    config_verdict = judge(CHECKS, facts, only=(ENGINE_CONFIG_CHECKS,))
    return protect_running_engine(verdict, config_verdict, facts)


def find_checks(name: str) -> list[Check]:
    """Return the checks that an id, a layer or a pattern selects; [] if there are none."""
    return [check for check in CHECKS if matches(check, name)]


def suggest_name(name: str) -> str:
    """Return a hint for an unknown name: the most similar check or layer, or how to list them."""
    names: set[str] = set()
    for check in CHECKS:
        names.add(check.id)
        names.add(check.layer)
    close_names = difflib.get_close_matches(name, sorted(names), n=1)
    if not close_names:
        return "nodeagent diagnose --list names all"
    return f"did you mean {close_names[0]}?"


def diagnose_until_stable(
    diagnose_once: Callable[[], tuple[Facts, Verdict]], files: Files, *, is_root: bool = False
) -> tuple[Facts, Verdict]:
    """Call `diagnose_once` until it finds no fault, or the agent made no progress during the call.

    Facts are collected while the agent runs, without its lock. A file may be missing when it is
    read, and its step may be done a moment later. Together, these facts look like a fault.

    An incomplete result gets one more attempt, because a source may have been late only because
    systemd or the CPUs were busy for a moment. Without root it would be incomplete again. Returns
    the result of the last call.
    """
    for attempt in range(MAX_ATTEMPTS):
        before = _step_states(files)
        facts, verdict = diagnose_once()
        if is_root and attempt == 0 and verdict.outcome == "incomplete":
            continue
        if verdict.outcome in ("ok", "converging") or _step_states(files) == before:
            break
    return facts, verdict


def _step_states(files: Files) -> list[str]:
    """Return the state of each step, or the change it is making; [] if the status is unreadable."""
    try:
        steps = json_text.parse(files.read(paths.STATUS) or "")["steps"].values()
        return [step["sentence" if step["state"] == "changing" else "state"] for step in steps]
    except (HostError, ValueError, TypeError, KeyError, AttributeError):
        return []


# -- `--list` and `--explain`

CHECKS_PAGE = Path(__file__).parents[1] / "data" / "checks.md"  # a section for each check id


def check_page(check: Check) -> str:
    """Return a check's text: why it matters, its limits, and what a finding's advice omits."""
    section = CHECKS_PAGE.read_text("utf-8").partition(f"\n### {check.id}\n")[2]
    text = section.partition("\n#")[0]
    return f"# {check.id}\n{text.rstrip()}\n"


def check_list() -> str:
    """Return one line for each check, with its id and its description, in the order of CHECKS."""
    return "".join(f"{check.id:28} {check.description}\n" for check in CHECKS)


def check_list_as_json() -> JsonObject:
    """Return the id, layer and description of each check, as data."""
    checks = []
    for check in CHECKS:
        entry = {
            "id": check.id,
            "layer": check.layer,
            "about": check.description,
        }
        checks.append(entry)
    return {"schema_version": SCHEMA_VERSION, "checks": checks}
