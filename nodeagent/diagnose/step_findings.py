"""What is to be learnt from the agent's steps: how they stand, and what is still to be changed.

Checks use it, and so does judge.py: what the agent has yet to do, nobody has done wrong.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.reason_codes import ReasonCode
from nodeagent.diagnose.facts.preconditions import STATUS
from nodeagent.diagnose.facts.steps import STEPS, StepRow
from nodeagent.diagnose.facts.units import AGENT
from nodeagent.diagnose.findings import LAYERS, Facts, Finding, Patterns, note

# Where the fault is that a step reports. Of two findings in one layer, that of a check comes first.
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
    "swarm": "swarm",
    "services": "swarm",
    "members": "swarm",
    "labels": "swarm",
    "drain": "swarm",
    "room": "use",
}
#: What a check wants to hear from a step: reason codes, and files or directories that are due to be
#: changed. Without any, it wants to hear everything.
About = tuple[ReasonCode | Path, ...]
MAX_CAUSE = 160  # characters; the evidence has all of a step's sentence
_TO_COME = ("changing", "due", "held")  # states of a step that has something to do, and will


def all_steps(facts: Facts) -> list[StepRow]:
    """Return the steps as they are now; where they could not be asked, as the agent said last."""
    steps = facts.known(STEPS)
    return _steps_of_status(facts) if steps is None else steps


def _steps_of_status(facts: Facts) -> list[StepRow]:
    status = facts.known(STATUS) or {}
    steps = []
    for name, step in (status.get("steps") or {}).items():
        row = StepRow(name=name, state=step["state"], code=step.get("code", ""))
        steps.append(row | {"sentence": step.get("sentence", ""), "fix": step.get("fix", "")})
    return steps


def find_step(facts: Facts, name: str) -> StepRow:
    """Return how a step stands: its `state` and its `sentence`; {} if it has not been asked."""
    for each in all_steps(facts):
        if each["name"] == name:
            return each
    return {}


def step_findings(
    facts: Facts, name: str, about: About = (), explains: Patterns = ()
) -> Iterator[Finding]:
    """Yield the `step_finding`, or a note that the step could not be asked."""
    step = find_step(facts, name)
    if step.get("state") == "held":
        yield note(cause=f"not checked: the step {name} comes {step['sentence']}")
    finding = step_finding(facts, name, about, explains)
    if finding:
        yield finding


def step_finding(
    facts: Facts, name: str, about: About, explains: Patterns = (), *, is_broken: bool = False
) -> Finding | None:
    """Return what a step is blocked by or has to change, if it is `about` one of these.

    A change counts where no agent is going to make it: as a warning, unless something `is_broken`
    without it. What a step waits for, and what fails, often passes: that is left to ag.status.
    """
    step = find_step(facts, name)
    if step.get("state") not in ("blocked", "due") or not _is_about(step, about):
        return None
    evidence = (f"nodeagent plan: {name}: {step['sentence']}",)
    if step["state"] == "blocked":
        return Finding(
            cause=textwrap.shorten(step["sentence"], MAX_CAUSE, placeholder="…"),
            code=step.get("code", ""),
            evidence=evidence,
            fix=(step["fix"],) if step["fix"] else (),
            explains=("ag.status", *explains),
            lasts=_is_at_work(facts),  # before the agent's start, it may only lack the network
        )
    cause = f"the agent has yet to {step['sentence']}"
    return Finding(
        cause=textwrap.shorten(cause, MAX_CAUSE, placeholder="…"),
        code=step.get("code", ""),
        evidence=evidence,
        fix=(wake_agent(facts),),
        severity="fail" if is_broken else "warn",
        explains=("ag.status", *explains),
        may_pass=_is_at_work(facts),
        layer=STEP_LAYERS.get(name, "") if is_paused(facts) else "",
    )


def _is_about(step: StepRow, about: About) -> bool:
    if not about or step.get("code") in about:
        return True
    subject = Path(step.get("subject", ""))
    return any(isinstance(each, Path) and subject.is_relative_to(each) for each in about)


def wake_agent(facts: Facts) -> str:
    """Return what has the agent make another round now, and put right what it has written."""
    return "nodeagent resume" if is_paused(facts) else f"systemctl restart {paths.AGENT_UNIT}"


def is_paused(facts: Facts) -> bool:
    agent = facts.known(AGENT) or {}
    return agent.get("is_paused", False)


def is_blocked(facts: Facts) -> bool:
    """Whether the agent cannot go on before an operator has acted: such a node is not coming up.

    Before the agent's start, a step may only lack what is not up yet, such as the network.
    """
    return _is_at_work(facts) and any(step["state"] == "blocked" for step in all_steps(facts))


def is_yet_to_come(facts: Facts, name: str) -> bool:
    """Whether the agent is at work, and has something to do before this step is done.

    What the step is to write may then be missing or old, and that is nobody's fault. Nor is it
    known to be done where the time for the steps ran out before it was asked.
    """
    step = find_step(facts, name)
    is_unasked = not step and any(each["state"] == "unknown" for each in all_steps(facts))
    return _is_at_work(facts) and (is_unasked or step.get("state") in _TO_COME)


def layers_to_come(facts: Facts) -> tuple[str, ...]:
    """Return the layers in which the agent has yet to do something, and those that need them."""
    steps = all_steps(facts)
    # The agent has not begun; or the machine is too busy for the steps to answer in time.
    if not steps or steps[-1]["state"] == "unknown":
        return LAYERS[LAYERS.index("unit") :]
    return _layers_from({step["name"] for step in steps if step["state"] in _TO_COME})


def layers_to_mend(facts: Facts) -> tuple[str, ...]:
    """Return the layers in which the agent will put something right in its next round.

    By its own last word all was done there, so it has not seen it yet. What is wrong in the layers
    behind them may follow from that.
    """
    if not _is_at_work(facts):
        return ()
    was_done = {step["name"] for step in _steps_of_status(facts) if step["state"] == "done"}
    is_due = {step["name"] for step in all_steps(facts) if step["state"] == "due"}
    return _layers_from(was_done & is_due)


def _layers_from(steps: set[str]) -> tuple[str, ...]:
    """Return the first layer that one of these steps is in, and all behind it."""
    places = [LAYERS.index(STEP_LAYERS[name]) for name in steps if name in STEP_LAYERS]
    return LAYERS[min(places) :] if places else ()


def due_sentence(facts: Facts) -> str:
    """Return what the agent is to do in its next round; "" for nothing, or if it will not."""
    if not _is_at_work(facts):
        return ""
    for step in all_steps(facts):
        # `room` has something to note after each new image, and the node is no worse for that.
        if step["state"] == "due" and step["name"] not in ("install", "room"):
            return f"the agent to {step['sentence']}"
    return ""


def _is_at_work(facts: Facts) -> bool:
    return facts.is_active(paths.AGENT_UNIT) and not is_paused(facts)
