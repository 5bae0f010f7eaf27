"""Runs checks on facts, and separates the root cause from its consequences.

One broken part often breaks others. So a finding names the checks whose findings follow from it
(`Finding.explains`), and a check names the checks without which it makes no sense
(`Check.requires`). The remaining findings are sorted by LAYERS, and the first failure among them is
the cause that `diagnose` prints in its first line.

Pending work of the agent is `converging`, not a failure, both on a node that is coming up and on
one where something has just been damaged. So is a fault that is expected to be transient.

This module is pure: facts in, verdict out. It works equally on a bundle from another machine.

The one exception is the source `progress`, which reads whether the node is still coming up.
"""

from __future__ import annotations

import traceback
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.collect import (
    AgentStatus,
    ClockFacts,
    Context,
    FactSource,
    UnitProperties,
    read_agent_status,
    read_clock,
    since_boot_s,
)
from nodeagent.diagnose.steps import (
    is_agent_blocked,
    layers_to_repair,
    next_agent_change,
    pending_layers,
)
from nodeagent.shared.findings import (
    LAYERS,
    Check,
    CheckPatterns,
    Facts,
    Finding,
    NotKnownError,
    Result,
    Verdict,
    failure,
    matches_any,
)

MAX_CAUSE_LENGTH = 200  # characters
_FAILED_STATUSES = (
    "fail",
    "converging",
    "crash",
)  # a check that requires a check with one of these is skipped

# Logs explain faults that other facts show, so a check can pass without them. A check that has no
# other subject indexes them, which raises NotKnownError.
EXPLANATORY_SOURCES = ("consul.log", "engine.log", "units.logs")

# The checks that fail on a machine that cannot communicate with the rest of its cluster.
BROKEN_WITHOUT_CLUSTER = ("consul.*", "swarm.*", "eng.port", "eng.clusterstore", "ag.status")


def judge(
    checks: Sequence[Check],
    facts: Facts,
    *,
    only: Iterable[str] = (),
    muted: Iterable[str] = (),
) -> Verdict:
    """Run checks, which must be in the order of LAYERS, and return the verdict.

    `only` and `muted` are ids, layers or patterns of ids. The checks that the chosen ones require
    run too, and are among the results if they fail. While the node is coming up (source
    `progress`), the findings of post-startup checks are `converging`.
    """
    chosen_names = tuple(only)
    muted_names = tuple(muted)
    progress = facts.known_object(PROGRESS)

    chosen_checks = checks
    if chosen_names:
        chosen_checks = [check for check in checks if matches_any(check, chosen_names)]
    chosen_ids = {check.id for check in chosen_checks}
    required_ids = _with_required_ids(checks, chosen_ids)
    checks_to_run = [check for check in checks if check.id in required_ids]

    results = []
    for result in _run_checks(checks_to_run, facts):
        if result.check.id in chosen_ids or result.status in _FAILED_STATUSES:
            results.append(result)
    results = _mark_consequences([_escalate_transient_cause(result, results) for result in results])
    results = [_mark_if_muted(result, muted_names) for result in results]
    results.sort(key=_layer_rank)
    waits_for = progress.get("waits_for") or next_agent_change(facts) or _transient_fault(results)
    waits_for = waits_for or _starting_service(results)
    return Verdict(tuple(results), str(waits_for), _is_coming_up(facts))


def _is_coming_up(facts: Facts) -> bool:
    return bool(facts.known_object(PROGRESS).get("is_coming_up")) and not is_agent_blocked(facts)


def _transient_fault(results: Iterable[Result]) -> str:
    """Return the first transient fault, worded to follow "waits for"; "" if there is none."""
    for result in results:
        if (
            result.status == "converging"
            and result.finding is not None
            and result.finding.is_transient
        ):
            return f"a transient fault to end: {result.finding.cause}"
    return ""


def _starting_service(results: Sequence[Result]) -> str:
    """Return a service whose task is starting normally, worded to follow "waits for"; else "".

    Such a service keeps the verdict from being `ok`, but never hides a warning.
    """
    if any(result.is_open for result in results):
        return ""
    for result in results:
        finding = result.finding
        if result.status == "info" and finding is not None and finding.is_transient:
            return f"service {finding.service} to start its tasks"
    return ""


def _layer_rank(result: Result) -> int:
    """Return the index in LAYERS of the finding's layer, which by default is that of its check."""
    own_layer = result.finding.layer if result.finding else ""
    return LAYERS.index(own_layer or result.check.layer)


def _with_required_ids(checks: Sequence[Check], chosen_ids: set[str]) -> set[str]:
    """Return these ids, and those of all checks that they require, directly or not."""
    needed_ids = set(chosen_ids)
    for check in reversed(checks):
        if check.id in needed_ids:
            needed_ids.update(check.requires)
    return needed_ids


def _run_checks(checks: Iterable[Check], facts: Facts) -> list[Result]:
    """Run checks in order, and skip any check that requires a failed check."""
    is_coming_up = _is_coming_up(facts)
    converging_layers = pending_layers(facts) if is_coming_up else layers_to_repair(facts)
    results: list[Result] = []
    # For each check that failed or was skipped: the id of the check that failed first.
    failure_by_check: dict[str, str] = {}
    for check in checks:
        earlier_failures = [
            failure_by_check[name] for name in check.requires if name in failure_by_check
        ]
        if earlier_failures:
            first_failed = earlier_failures[0]
            results.append(Result(check, "skipped", reason=first_failed))
            failure_by_check[check.id] = first_failed
            continue
        results_of_check = _run_check(check, facts)
        if check.layer in converging_layers or (check.is_post_startup and is_coming_up):
            results_of_check = [_as_converging(result) for result in results_of_check]
        else:
            results_of_check = [_as_converging_if_transient(result) for result in results_of_check]
        results += results_of_check
        if any(result.status in _FAILED_STATUSES for result in results_of_check):
            failure_by_check[check.id] = check.id
    return results


def _run_check(check: Check, facts: Facts) -> list[Result]:
    """Return a result for each finding of a check, or a single `ok`, `unknown` or `crash`.

    A check may report a fault from the facts that it has, but it passes only with all of them.
    """
    results = []
    facts = Facts(facts.sources, facts.unknown)  # to record what this check alone has missed
    try:
        for finding in check.judge(facts):
            results.append(Result(check, finding.severity, _with_short_cause(check, finding)))
    except NotKnownError as error:
        return [Result(check, "unknown", reason=str(error))]
    except Exception as error:  # noqa: BLE001  a check that crashes must not hide the others
        exception = f"{type(error).__name__}: {error}"
        last_lines = traceback.format_exc().splitlines()[-6:]
        crash = failure(
            cause=f"this check crashed, which is a bug in nodeagent: {exception}",
            evidence=tuple(last_lines),
        )
        return [Result(check, "crash", crash)]
    missed = [name for name in facts.missed if name not in EXPLANATORY_SOURCES]
    if missed and not any(result.is_fault for result in results):
        reason = NotKnownError(missed[0], facts.unknown[missed[0]])
        results.append(Result(check, "unknown", reason=str(reason)))
    return results or [Result(check, "ok")]


def _with_short_cause(check: Check, finding: Finding) -> Finding:
    """Shorten a cause that quotes a log or a step, and keep a longer version as evidence.

    Causes in the layer `use` are not shortened: they quote both ends of an error, because its
    reason comes last.
    """
    if check.layer == "use" or len(finding.cause) <= MAX_CAUSE_LENGTH:
        return finding
    evidence = finding.evidence
    if not any(finding.cause[-MAX_CAUSE_LENGTH // 2 :] in line for line in evidence):
        evidence = (shorten(finding.cause, 4 * MAX_CAUSE_LENGTH), *evidence)
    return replace(finding, cause=shorten(finding.cause, MAX_CAUSE_LENGTH), evidence=evidence)


def _as_converging(result: Result) -> Result:
    """Turn a failure or a warning into `converging`, unless its finding is persistent."""
    is_persistent = result.finding is not None and result.finding.is_persistent
    if result.is_fault and not is_persistent:
        return replace(result, status="converging")
    return result


def _as_converging_if_transient(result: Result) -> Result:
    """Turn a failure or a warning into `converging` if its finding is transient."""
    if result.finding is not None and result.finding.is_transient:
        return _as_converging(result)
    return result


def _escalate_transient_cause(result: Result, results: Sequence[Result]) -> Result:
    """Give a transient finding its severity back if a later check has failed because of it."""
    finding = result.finding
    if finding is None or result.status != "converging" or not finding.is_transient:
        return result
    cause = replace(result, status=finding.severity)
    later = results[results.index(result) :]
    has_caused_failure = any(
        other.status == "fail" and _is_cause_of(cause, other) for other in later
    )
    return cause if has_caused_failure else result


def _mark_consequences(results: list[Result]) -> list[Result]:
    """Return the results, with the status `explained` for each that follows from another.

    An explained finding loses its fix, which was chosen without knowing the cause and may do harm.
    """
    marked = list(results)
    services = [result.finding.service if result.finding else "" for result in results]
    positions: defaultdict[str, list[int]] = defaultdict(list)
    for position, service in enumerate(services):
        positions[service].append(position)
    for position, (cause, service) in enumerate(zip(results, services, strict=True)):
        if not cause.explains or marked[position].status == "explained":
            continue
        cause_id = cause.check.id
        # A finding about one service never explains a finding about another.
        related = [*positions[""], *positions[service]] if service else range(len(results))
        for other_position in related:
            other = marked[other_position]
            if _is_cause_of(cause, other):
                finding = other.finding and replace(other.finding, fix=())
                marked[other_position] = Result(other.check, "explained", finding, cause_id)
    return marked


def _is_cause_of(cause: Result, other: Result) -> bool:
    """Whether `other` follows from `cause`. A warning never explains a failure.

    If two results explain each other, the cause is the one that names the other by its exact id,
    and not only by a pattern. Otherwise it is the earlier one.
    """
    cause_id = cause.check.id
    other_id = other.check.id
    if not other.is_fault or cause_id == other_id:
        return False
    if _are_on_different_nodes(cause, other):
        return False
    services = {each.finding.service for each in (cause, other) if each.finding} - {""}
    if len(services) > 1:
        return False  # they are about different services
    if cause.status == "warn" and other.status == "fail":
        return False
    is_from_step = other.finding is not None and other.finding.layer != ""
    if is_from_step and _layer_rank(cause) > _layer_rank(other):
        return False  # the step's fault is in an earlier layer than the supposed cause
    is_named_by_other = cause_id in other.explains
    names_other = other_id in cause.explains
    if is_named_by_other and not names_other:
        return False
    return matches_any(other.check, cause.explains)


def _are_on_different_nodes(first: Result, second: Result) -> bool:
    """Whether one is a service's failure on another node, and the other is not about it."""
    findings = [result.finding for result in (first, second) if result.finding is not None]
    services = {finding.service for finding in findings}
    return len(services) > 1 and any(finding.is_elsewhere for finding in findings)


def _mark_if_muted(result: Result, names: CheckPatterns) -> Result:
    if result.is_open and matches_any(result.check, names):
        return replace(result, status="muted", reason="muted in the spec")
    return result


# -- Start-up progress

# Units that a node needs, and that take a while to start.
SLOW_UNITS = (
    paths.ENGINE_UNIT,
    paths.SYSTEM_ENGINE_UNIT,
    paths.CONSUL_UNIT,
    paths.AGENT_UNIT,
)
BOOT_GRACE_S = 120.0  # how long a node may take to come up after boot before it is a fault
STUCK_S = 120.0  # how long a step may report the same thing
UNIT_TRANSITION_S = 60.0  # how long a unit may take to start or stop
READY_GRACE_S = 20.0  # once the node is ready: Consul checks its services every 10 s
CLOUD_INIT_GRACE_S = 600.0  # to install what user-data asks for, from slow mirrors
AWAITED_PACKAGES = "apt to install this machine's packages"


class StartupProgress(TypedDict, total=False):
    """Whether the node is still coming up.

    While it is, a check that needs time to converge is reported as converging, not as failed. If
    this phase lasts too long, a broken node looks healthy. If it ends too early, a node that boots
    slowly looks broken.
    """

    is_coming_up: bool
    waits_for: str  # "" for nothing
    is_installing: bool  # apt has yet to install the Engine and other packages of a first boot


def _startup_progress(context: Context) -> StartupProgress:
    """Return whether the node is coming up, and what it waits for.

    A node can also wait without coming up: it was ready before, and its agent started long ago.
    The verdict then shows what the node waits for, but still reports the faults.
    """
    status = read_agent_status(context)
    clock = read_clock(context)
    is_blocked_or_paused = status.get("state") in ("blocked", "paused")
    if is_blocked_or_paused or context.exists(paths.PAUSED):
        return {"is_coming_up": False, "waits_for": ""}
    try:
        agent = context.unit(paths.AGENT_UNIT)
    except HostError:
        if clock["up_s"] >= BOOT_GRACE_S:
            raise
        if status:  # systemd has started the agent in this boot, so it is only slow to answer
            return _agent_progress(status, clock)
        return {"is_coming_up": True, "waits_for": "systemd, which does not answer yet"}
    if agent.get("ActiveState") == "active" and context.exists(paths.PACKAGES_PENDING):
        # The agent waits for as long as apt runs or waits for its lock, and blocks if it fails.
        return {"is_coming_up": True, "waits_for": AWAITED_PACKAGES, "is_installing": True}
    changing_unit = _unit_in_transition(context, clock["uptime_s"])
    if changing_unit:
        return {"is_coming_up": True, "waits_for": changing_unit}
    if agent.get("ActiveState") != "active":
        waits_for = _what_starts_agent(context, agent, clock["up_s"])
        return {"is_coming_up": bool(waits_for), "waits_for": waits_for}
    return _agent_progress(status, clock)


def _agent_progress(status: AgentStatus, clock: ClockFacts) -> StartupProgress:
    """Return the progress of a running agent, from the last status that it wrote."""
    began_at = float(status.get("began") or 0)
    agent_age_s = clock["now"] - began_at
    updated_at = float(status.get("updated") or 0)
    status_age_s = clock["now"] - updated_at
    ready_s = status.get("ready_s")
    if status.get("state") == "ready":
        is_just_ready = agent_age_s - float(ready_s or 0) < READY_GRACE_S
        return {"is_coming_up": is_just_ready, "waits_for": ""}

    is_young = clock["up_s"] < BOOT_GRACE_S or agent_age_s < BOOT_GRACE_S
    is_fresh = status_age_s < STUCK_S
    if ready_s is None:
        # Its status may keep changing although the node never becomes ready.
        is_fresh = is_fresh and agent_age_s < STUCK_S
    waits_for = ""
    if is_young or is_fresh:
        waits_for = _what_agent_waits_for(status)
    return {"is_coming_up": is_young, "waits_for": waits_for}


def _what_agent_waits_for(status: AgentStatus) -> str:
    """Return what the agent waits for, as text to follow "waits for"."""
    if status.get("state", "starting") == "starting":
        return "the agent's first round"
    name = status.get("step", "")
    step = status.get("steps", {}).get(name, {})
    if step.get("state") == "waiting":
        return f"{step['sentence']} (step {name})"
    return f"the agent, which is {status.get('sentence', '')}"


def _unit_in_transition(context: Context, uptime_s: float) -> str:
    """Return a unit that began to start or stop a moment ago, with its state; "" if there is none.

    A unit that keeps failing and restarting does not count.
    """
    for name in SLOW_UNITS:
        unit = context.unit(name)
        state = unit.get("ActiveState")
        if state not in ("activating", "deactivating", "reloading"):
            continue
        has_failed = unit.get("Result") != "success"
        was_restarted = unit.get("NRestarts") not in ("", "0", None)
        if has_failed or was_restarted:
            continue
        changing_s = uptime_s - since_boot_s(unit, "StateChange")
        if changing_s < UNIT_TRANSITION_S:
            return f"{name}, which is {state}"
    return ""


def _what_starts_agent(context: Context, agent: UnitProperties, up_s: float) -> str:
    """Return what will start the agent in this boot; "" if it should be running already.

    On a new machine that is cloud-init, which installs the agent first.
    """
    state = agent.get("ActiveState")
    is_due = agent.get("UnitFileState") == "enabled" and state == "inactive"
    was_never_started = agent.get("ExecMainStartTimestampMonotonic") == "0"
    if is_due and was_never_started and up_s < BOOT_GRACE_S:
        return "systemd, which has not started the agent yet"

    if state == "failed" or agent.get("LoadState") == "masked":
        return ""
    if up_s >= CLOUD_INIT_GRACE_S or context.exists(paths.CLOUD_INIT_RESULT):
        return ""
    if context.exists(paths.CLOUD_INIT_ENABLED):
        return "cloud-init, which is at work"
    return ""


PROGRESS = FactSource("progress", _startup_progress)
