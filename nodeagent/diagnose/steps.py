"""The agent's steps as facts, and the findings that come from their states and pending changes.

A step knows better than any check how its part of the machine should be, so checks do not judge
again what a step already judges. The steps are queried again for each diagnosis, with the same
results as `nodeagent plan`. The agent's last status is only a fallback, because it may be older
than the fault. judge.py also uses this module, because pending work of the agent is not a fault.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict, cast

from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError, SpecError
from nodeagent.diagnose.collect import STATUS, TOTAL_TIMEOUT_S, Context, FactSource
from nodeagent.diagnose.units.facts import ProcessFacts
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import LAYERS, CheckPatterns, Facts, Finding, Remedy, failure, note
from nodeagent.shared.fixes import Fix, restarts, worst_risk
from nodeagent.shared.reason_codes import ReasonCode

if TYPE_CHECKING:
    from nodeagent.machine.process.threads import StepCallback


STEPS_TIMEOUT_S = TOTAL_TIMEOUT_S - 0.2  # so that the results of the other steps are not lost

# The layer of a fault that each step reports. Within a layer, the finding of a check comes first.
STEP_LAYERS = {
    "role": "run",
    "identity": "host",
    "kernel": "host",
    "secrets": "consul",
    "dns": "unit",
    "consul": "consul",
    "quorum": "consul",
    "access": "consul",
    "port": "engine",
    "engine": "engine",
    "guard": "engine",
    "ports": "engine",
    "restart": "engine",
    "updates": "engine",
    "signing": "swarm",
    "encryption": "swarm",
    "awaited": "swarm",
    "images": "swarm",
    "swarm": "swarm",
    "services": "swarm",
    "jobs": "swarm",
    "members": "swarm",
    "labels": "swarm",
    "volumes": "swarm",
    "locations": "swarm",
    "drain": "swarm",
    "room": "use",
    "containers": "use",
    "names": "use",
}
#: Selects results of a step by their reason code, or by the file or directory that is due to be
#: changed. An empty filter selects all.
StepFilter = tuple[ReasonCode | Path, ...]
_PENDING_STATES = ("changing", "due", "held")  # of a step whose work the agent has yet to do


class StepFacts(TypedDict, total=False):
    """A step's result: see StepResult in agent/converge/cycle.py."""

    name: str
    state: str
    sentence: str
    fix: str
    commands: list[JsonObject]  # `fix` as records; 0.7.0 and the agent's last status lack them
    notice: str
    detail: str
    code: ReasonCode
    subject: str


# -- Findings from steps


def all_steps(facts: Facts) -> list[StepFacts]:
    """Return the steps' current results, or else those in the agent's last status."""
    steps = facts.known(STEPS)
    return _steps_from_status(facts) if steps is None else steps


def _steps_from_status(facts: Facts) -> list[StepFacts]:
    status = facts.known(STATUS) or {}
    steps = []
    for name, step in (status.get("steps") or {}).items():
        result = StepFacts(name=name, state=step["state"], code=step.get("code", ""))
        steps.append(result | {"sentence": step.get("sentence", ""), "fix": step.get("fix", "")})
    return steps


def find_step(facts: Facts, name: str) -> StepFacts:
    """Return the result of the step with this name; {} if there is none."""
    for step in all_steps(facts):
        if step["name"] == name:
            return step
    return {}


def step_findings(
    facts: Facts, name: str, step_filter: StepFilter = (), explains: CheckPatterns = ()
) -> Iterator[Finding]:
    """Yield the `step_finding`, or a note that the step is held up by an earlier one."""
    step = find_step(facts, name)
    if step.get("state") == "held":
        yield note(cause=f"not checked: the step {name} comes {step['sentence']}")
    finding = step_finding(facts, name, step_filter, explains)
    if finding:
        yield finding


def step_finding(
    facts: Facts,
    name: str,
    step_filter: StepFilter,
    explains: CheckPatterns = (),
    *,
    is_broken: bool = False,
) -> Finding | None:
    """Return a finding if the step is blocked or has a change due, and the filter selects that.

    A due change counts only if no agent is going to make it. It is a warning, or a failure if the
    caller knows that something `is_broken` without it. A step that waits or fails often recovers
    without help, so it is left to the check ag.status.
    """
    step = find_step(facts, name)
    if step.get("state") not in ("blocked", "due") or not _is_selected(step, step_filter):
        return None
    evidence = (f"nodeagent plan, step {name}: {step['sentence']}",)
    if step["state"] == "blocked":
        advice = step_advice(step)
        return failure(
            cause=step["sentence"],
            code=step.get("code", ""),
            evidence=evidence,
            fix=advice.fix,
            look=advice.look,
            explains=("ag.status", *explains),
            # Before the agent has started, the step may only be missing the network.
            is_persistent=_is_agent_working(facts),
        )
    cause = f"the agent has yet to {step['sentence']}"
    return Finding(
        cause=cause,
        code=step.get("code", ""),
        evidence=evidence,
        fix=(wake_agent_command(facts),),
        severity="fail" if is_broken else "warn",
        explains=("ag.status", *explains),
        is_transient=_is_agent_working(facts),
        layer=STEP_LAYERS.get(name, "") if is_agent_paused(facts) else "",
    )


def step_advice(step: StepFacts) -> Remedy:
    """Return a blocked step's advice. If that only shows a daemon's log, it is a `look`."""
    fixes = [json_records.from_json(Fix, each) for each in step.get("commands", ())]
    if step["fix"] and not fixes:
        stops_engine = step.get("fix_effect") == "restarts-engine"  # as an agent of 0.7.0 says it
        fixes = [Fix(step["fix"], stops_engine=stops_engine, form="verbatim")]
    if worst_risk(fixes) == "read-only":
        return Remedy(look=tuple(map(str, fixes)))
    return Remedy(fix=tuple(fixes))


def _is_selected(step: StepFacts, step_filter: StepFilter) -> bool:
    if not step_filter or step.get("code") in step_filter:
        return True
    subject = Path(step.get("subject", ""))
    return any(isinstance(each, Path) and subject.is_relative_to(each) for each in step_filter)


def wake_agent_command(facts: Facts) -> Fix:
    """Return the command that makes the agent run a round now, and so repair its own files."""
    if is_agent_paused(facts):
        return restarts("nodeagent resume")
    return restarts(f"systemctl restart {paths.AGENT_UNIT}")


def is_agent_paused(facts: Facts) -> bool:
    agent = facts.known(AGENT) or {}
    return agent.get("is_paused", False)


def is_agent_blocked(facts: Facts) -> bool:
    """Whether the agent cannot continue until an operator acts. Such a node is not coming up.

    Before the agent has started, a blocked step does not count: it may only be missing something
    that is not up yet, such as the network.
    """
    return _is_agent_working(facts) and any(step["state"] == "blocked" for step in all_steps(facts))


def is_step_pending(facts: Facts, name: str) -> bool:
    """Whether the agent is working, and has yet to finish this step.

    The files that the step writes may then be missing or stale, which is not a fault. A step also
    counts as pending if the query of the steps timed out before it reached this one.
    """
    step = find_step(facts, name)
    has_timed_out = not step and any(each["state"] == "unknown" for each in all_steps(facts))
    return _is_agent_working(facts) and (has_timed_out or step.get("state") in _PENDING_STATES)


def pending_layers(facts: Facts) -> tuple[str, ...]:
    """Return the first layer in which the agent has pending work, and all later layers."""
    steps = all_steps(facts)
    # The agent has not started, or the machine is too busy for the steps to answer in time.
    if not steps or steps[-1]["state"] == "unknown":
        return LAYERS[LAYERS.index("unit") :]
    return _layers_from_first_of(
        {step["name"] for step in steps if step["state"] in _PENDING_STATES}
    )


def layers_to_repair(facts: Facts) -> tuple[str, ...]:
    """Return the first layer that the agent will repair in its next round, and all later layers.

    A step that is due now but done in the agent's last status has a fault that the agent has not
    seen yet. Faults in later layers may follow from it.
    """
    if not _is_agent_working(facts):
        return ()
    was_done = {step["name"] for step in _steps_from_status(facts) if step["state"] == "done"}
    is_due = {step["name"] for step in _due_steps(facts)}
    return _layers_from_first_of(was_done & is_due)


def _layers_from_first_of(steps: set[str]) -> tuple[str, ...]:
    """Return the earliest layer of these steps, and all later layers."""
    ranks = [LAYERS.index(STEP_LAYERS[name]) for name in steps if name in STEP_LAYERS]
    return LAYERS[min(ranks) :] if ranks else ()


def next_agent_change(facts: Facts) -> str:
    """Return the agent's next change, worded to follow "waits for"; "" if it will make none."""
    if not _is_agent_working(facts):
        return ""
    for step in _due_steps(facts):
        # Image garbage collection (`room`) records each new image, which is nothing to wait for.
        if step["name"] not in ("install", "room"):
            return f"the agent to {step['sentence']}"
    return ""


def _due_steps(facts: Facts) -> list[StepFacts]:
    """Return the steps with a change due, except a report: that follows any new container."""
    due = [step for step in all_steps(facts) if step["state"] == "due"]
    return [step for step in due if step.get("code") != "report-due"]


def _is_agent_working(facts: Facts) -> bool:
    """Whether the agent runs and is not paused."""
    return facts.is_active(paths.AGENT_UNIT) and not is_agent_paused(facts)


# -- Querying the steps


def _step_results(context: Context) -> list[StepFacts]:
    """Return the steps' results, in their order.

    The states are those of a paused node (agent/converge/cycle.py): nothing is changed, and a step
    with something to change is `due`. If the time runs out, the last result is `unknown`, and
    stands for the step that did not answer. Returns [] without a usable spec, which the source
    `spec` reports.
    """
    ask_steps = context.ask_steps
    if ask_steps is None:
        raise HostError("ask", "the steps", "they are on another machine")
    if not context.probes.is_root():
        raise PermissionError(1, "", "the steps")
    if not context.exists(paths.SPEC):
        return []

    reported: list[JsonObject] = []
    errors: list[Exception] = []

    def query() -> None:
        try:
            ask_steps(reported.append)
        except SpecError:
            pass  # the source `spec` reports it
        except Exception as error:  # noqa: BLE001  it is raised again below
            errors.append(error)

    # A daemon thread, because a step may wait for longer than this command may take.
    thread = threading.Thread(target=query, name="ask-steps", daemon=True)
    thread.start()
    limit_s = STEPS_TIMEOUT_S * context.probes.timeout_factor
    thread.join(limit_s)
    if errors:
        raise errors[0]
    results = cast("list[StepFacts]", list(reported))
    if thread.is_alive():
        last_name = results[-1]["name"] if results else "nothing"
        message = f"no answer within {limit_s:.1f} s from the step after {last_name}"
        results.append({"name": "", "state": "unknown", "sentence": message, "fix": ""})
    return results


STEPS = FactSource("steps", _step_results)


def query_step_states(report: StepCallback) -> None:
    """Report each step's present state, and change nothing; raises SpecError for an invalid spec.

    The running agent is queried first, which is quicker. If its answer is incomplete, this process
    observes the steps itself.
    """
    from nodeagent.machine.process import threads

    reported: set[str] = set()

    def report_once(step: JsonObject) -> None:
        if step["name"] not in reported:
            reported.add(step["name"])
            report(step)

    if not threads.query_socket(paths.STEPS_SOCKET, report_once):
        from nodeagent.agent.step_states import observe_step_states

        observe_step_states(report_once)


# -- The agent's program and lock

RESOLVED_DROP_IN = "/etc/systemd/resolved.conf.d/nodeagent.conf"  # exists if we need resolved


class AgentFiles(TypedDict, total=False):
    is_paused: bool
    has_program: bool
    is_executable: bool
    installed: float  # when the program was written, in s since 1970
    uses_resolved: bool
    lock_holder: ProcessFacts


def _agent_files(context: Context) -> AgentFiles:
    program = context.probes.stat(str(paths.LAUNCHER))
    return {
        "is_paused": context.exists(paths.PAUSED),
        "has_program": program is not None,
        "is_executable": program is not None and program.mode & 0o100 != 0,
        "installed": program.mtime_s if program else 0.0,
        "uses_resolved": context.exists(RESOLVED_DROP_IN),
        "lock_holder": _lock_holder(context, str(paths.LOCK)),
    }


def _lock_holder(context: Context, path: str) -> ProcessFacts:
    """Return pid and command of the process that holds the lock on a file; {} for none.

    /proc/locks identifies files by inode, and marks processes that wait for a lock with `->`: see
    proc_locks(5).
    """
    if not context.exists(path):
        return {}
    inode = context.probes.run("stat", "-c", "%i", path).strip()
    for line in context.read_text("/proc/locks").splitlines():
        fields = line.split()
        if len(fields) <= 5 or fields[1] == "->":
            continue
        pid = fields[4]
        locked_inode = fields[5].rpartition(":")[2]
        if locked_inode == inode:
            command = context.read_text(f"/proc/{pid}/cmdline")  # a zero byte ends each word
            return {"pid": int(pid), "command": command.replace("\0", " ").strip()}
    return {}


AGENT = FactSource("agent", _agent_files)
