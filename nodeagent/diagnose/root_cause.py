"""Of all that is wrong with a node, what is the cause.

`judge` runs the checks on the facts. A broken part often breaks others: a check names the checks
whose findings follow from its own (`Finding.explains`), or the checks without which it makes no
sense (`Check.requires`). What is left stands in the order of blame (LAYERS), and the first failure
there is the cause that `diagnose` names in one line.

What the agent has yet to do is missed by nobody: it is `converging` and no failure, on a node that
is coming up as on one where something has just been damaged. So is what settles by itself.

Judging is pure: facts in, verdict out. So a bundle from another machine is judged just as well.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterable, Sequence
from dataclasses import replace

from nodeagent.diagnose.findings import (
    LAYERS,
    Check,
    Facts,
    Finding,
    NotKnownError,
    Patterns,
    Result,
    Verdict,
    matches_any,
)
from nodeagent.diagnose.step_findings import (
    due_sentence,
    is_blocked,
    layers_to_come,
    layers_to_mend,
)

_FAILED = ("fail", "converging", "crash")  # what requires such a check cannot be judged


def judge(
    checks: Sequence[Check],
    facts: Facts,
    *,
    only: Iterable[str] = (),
    muted: Iterable[str] = (),
) -> Verdict:
    """Judge facts by checks, which stand in the order of blame.

    `only` and `muted` are ids, layers or patterns of ids. What the chosen checks require is judged,
    too, and is among the results where it does not hold. While the node is coming up (source
    `progress`), what settles by itself is `converging` and nobody's fault.
    """
    chosen_names = tuple(only)
    muted_names = tuple(muted)
    progress = facts.maybe("progress")

    chosen_checks = checks
    if chosen_names:
        chosen_checks = [check for check in checks if matches_any(check, chosen_names)]
    chosen_ids = {check.id for check in chosen_checks}
    needed_ids = _with_required(checks, chosen_ids)
    needed_checks = [check for check in checks if check.id in needed_ids]

    results = []
    for result in _run_all(needed_checks, facts):
        if result.check.id in chosen_ids or result.status in _FAILED:
            results.append(result)
    results = _explained([_counting_if_felt(result, results) for result in results])
    results = [_muted(result, muted_names) for result in results]
    results.sort(key=_place_in_blame)
    waits_for = progress.get("waits_for") or due_sentence(facts) or _passing(results)
    return Verdict(tuple(results), str(waits_for))


def _passing(results: Iterable[Result]) -> str:
    """Return what is wrong and may pass by itself, to be waited for; "" for nothing."""
    for result in results:
        if result.status == "converging" and result.finding is not None and result.finding.may_pass:
            return f"this to pass: {result.finding.cause}"
    return ""


def _place_in_blame(result: Result) -> int:
    own_layer = result.finding.layer if result.finding else ""
    return LAYERS.index(own_layer or result.check.layer)


def _with_required(checks: Sequence[Check], chosen_ids: set[str]) -> set[str]:
    """Return these checks' ids and those of all that they require, which stand before them."""
    needed_ids = set(chosen_ids)
    for check in reversed(checks):
        if check.id in needed_ids:
            needed_ids.update(check.requires)
    return needed_ids


def _run_all(checks: Iterable[Check], facts: Facts) -> list[Result]:
    """Return the results of checks, which stand after those that they require."""
    is_coming_up = facts.maybe("progress").get("is_coming_up") and not is_blocked(facts)
    settling_layers = layers_to_come(facts) if is_coming_up else layers_to_mend(facts)
    results: list[Result] = []
    failed: dict[str, str] = {}  # by a check that failed or was skipped: the one that failed first
    for check in checks:
        failed_before = [failed[name] for name in check.requires if name in failed]
        if failed_before:
            first_failed = failed_before[0]
            results.append(Result(check, "skipped", reason=first_failed))
            failed[check.id] = first_failed
            continue
        results_of_check = _run(check, facts)
        if check.layer in settling_layers or (check.settles and is_coming_up):
            results_of_check = [_converging(result) for result in results_of_check]
        else:
            results_of_check = [_converging_if_new(result) for result in results_of_check]
        results += results_of_check
        if any(result.status in _FAILED for result in results_of_check):
            failed[check.id] = check.id
    return results


def _run(check: Check, facts: Facts) -> list[Result]:
    """Return a result for each finding of a check, or one that says why there is none."""
    results = []
    try:
        for finding in check.judge(facts):
            result = Result(check, finding.severity, finding)
            results.append(result)
    except NotKnownError as error:
        return [Result(check, "unknown", reason=str(error))]
    except Exception as error:  # noqa: BLE001  a check that crashes must not hide the others
        exception = f"{type(error).__name__}: {error}"
        last_lines = traceback.format_exc().splitlines()[-6:]
        crash = Finding(
            cause=f"this check crashed, which is a bug in nodeagent: {exception}",
            evidence=tuple(last_lines),
        )
        return [Result(check, "crash", crash)]
    return results or [Result(check, "ok")]


def _converging(result: Result) -> Result:
    """What is wrong only because the node is still coming up is no failure."""
    lasts = result.finding is not None and result.finding.lasts
    if result.is_wrong and not lasts:
        return replace(result, status="converging")
    return result


def _converging_if_new(result: Result) -> Result:
    """What has only begun, and often passes, is no failure yet."""
    if result.finding is not None and result.finding.may_pass:
        return _converging(result)
    return result


def _counting_if_felt(result: Result, results: Sequence[Result]) -> Result:
    """What may pass is the cause all the same where something that follows from it has failed."""
    finding = result.finding
    if finding is None or result.status != "converging" or not finding.may_pass:
        return result
    cause = replace(result, status=finding.severity)
    later = results[results.index(result) :]
    is_felt = any(other.status == "fail" and _explains(cause, other) for other in later)
    return cause if is_felt else result


def _explained(results: list[Result]) -> list[Result]:
    """What another finding explains is its consequence, and no cause itself."""
    results_now = list(results)
    for position, cause in enumerate(results):
        if not cause.explains or results_now[position].status == "explained":
            continue
        cause_id = cause.check.id
        for other_position, other in enumerate(results_now):
            if _explains(cause, other):
                consequence = replace(other, status="explained", reason=cause_id)
                results_now[other_position] = consequence
    return results_now


def _explains(cause: Result, other: Result) -> bool:
    """Whether `other` follows from `cause`. A warning explains no failure.

    Of two that explain each other the one that names the other by its id, and not by a pattern
    alone, is the cause; else the one that is blamed first.
    """
    cause_id = cause.check.id
    other_id = other.check.id
    if not other.is_wrong or cause_id == other_id:
        return False
    if cause.status == "warn" and other.status == "fail":
        return False
    is_placed = other.finding is not None and other.finding.layer != ""
    if is_placed and _place_in_blame(cause) > _place_in_blame(other):
        return False  # the agent's step that says so comes before what this check is about
    is_named = cause_id in other.explains
    names_other = other_id in cause.explains
    if is_named and not names_other:
        return False
    return matches_any(other.check, cause.explains)


def _muted(result: Result, names: Patterns) -> Result:
    if result.is_open and matches_any(result.check, names):
        return replace(result, status="muted", reason="muted in the spec")
    return result
