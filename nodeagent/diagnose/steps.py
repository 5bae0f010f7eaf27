"""What is to be learnt from the agent's steps: how they stand, and what is still to be changed.

Checks use it, and so does judge.py: what the agent has yet to do, nobody has done wrong.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial

from nodeagent import paths
from nodeagent.diagnose.findings import LAYERS, Check, Facts, Finding, Patterns, note, warning
from nodeagent.machine.model import JsonObject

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
    "restart": "engine",
    "updates": "engine",
    "signing": "swarm",
    "swarm": "swarm",
    "services": "swarm",
    "members": "swarm",
}
MAX_SENTENCE = 135  # characters of a step's sentence in a cause; the evidence has all of it
_TO_COME = ("changing", "due", "held")  # states of a step that has something to do, and will


def all_steps(facts: Facts) -> list[JsonObject]:
    """Return the steps as they are now; where they could not be asked, as the agent said last."""
    steps: list[JsonObject] | None = facts.get("steps")
    if steps is not None:
        return steps
    status = facts.maybe("status")
    last_steps = status.get("steps") or {}
    return [{"name": name, "fix": "", **step} for name, step in last_steps.items()]


def find_step(facts: Facts, name: str) -> JsonObject:
    """Return how a step stands: its `state` and its `sentence`; {} if it has not been asked."""
    for each in all_steps(facts):
        if each["name"] == name:
            return each
    return {}


def by_step(
    check_id: str,
    layer: str,
    about: str,
    step: str,
    *,
    matching: str = "",
    explains: Patterns = (),
    requires: tuple[str, ...] = (),
) -> Check:
    """Declare a check whose subject a step judges already: see `step_findings`."""
    judge = partial(step_findings, name=step, matching=matching, explains=explains)
    return Check(check_id, layer, about, judge, requires)


def step_findings(
    facts: Facts, name: str, matching: str = "", explains: Patterns = ()
) -> Iterator[Finding]:
    """Yield what a step is blocked by or has to change, if its sentence has the regex `matching`.

    What it waits for, and what fails, often passes: ag.status reports that once it has lasted.
    """
    step = find_step(facts, name)
    if step.get("state") == "held":
        yield note(cause=f"not checked: the step {name} comes {step['sentence']}")
    elif step and re.search(matching, step["sentence"]):
        yield from _trouble_of_step(facts, step, ("ag.status", *explains))


def _trouble_of_step(facts: Facts, step: JsonObject, explains: Patterns) -> Iterator[Finding]:
    """A change that is due counts where no agent is going to make it."""
    name = step["name"]
    sentence = step["sentence"][:MAX_SENTENCE]
    evidence = (f"nodeagent plan: {name}: {step['sentence']}",)
    if step["state"] == "blocked":
        fix = (step["fix"],) if step["fix"] else ()
        lasts = _is_at_work(facts)  # before the agent's start, it may only lack the network
        yield Finding(cause=sentence, evidence=evidence, fix=fix, explains=explains, lasts=lasts)
    elif step["state"] == "due":
        is_paused = facts.maybe("agent").get("is_paused")
        yield warning(
            cause=f"the agent has yet to {sentence}",
            evidence=evidence,
            fix=("nodeagent resume" if is_paused else f"systemctl restart {paths.AGENT_UNIT}",),
            explains=explains,
            may_pass=_is_at_work(facts),
            layer=STEP_LAYERS.get(name, "") if is_paused else "",
        )


def is_blocked(facts: Facts) -> bool:
    """Whether the agent cannot go on before an operator has acted: such a node is not coming up.

    Before the agent's start, a step may only lack what is not up yet, such as the network.
    """
    return _is_at_work(facts) and any(step["state"] == "blocked" for step in all_steps(facts))


def is_yet_to_come(facts: Facts, name: str) -> bool:
    """Whether the agent is at work, and has something to do before this step is done.

    What the step is to write may then be missing or old, and that is nobody's fault.
    """
    return _is_at_work(facts) and find_step(facts, name).get("state") in _TO_COME


def layers_to_come(facts: Facts) -> tuple[str, ...]:
    """Return the layers in which the agent has yet to do something, and those that need them."""
    to_come = []
    if not all_steps(facts):
        to_come.append("unit")  # the agent has not begun
    for step in all_steps(facts):
        if step["state"] in _TO_COME and step["name"] in STEP_LAYERS:
            to_come.append(STEP_LAYERS[step["name"]])
    if not to_come:
        return ()
    first = min(map(LAYERS.index, to_come))
    return LAYERS[first:]


def layers_to_mend(facts: Facts) -> tuple[str, ...]:
    """Return the layers in which the agent will put something right in its next round.

    By its own last word all was done there, so it has not seen it yet. What is wrong in the layers
    behind them may follow from that.
    """
    if not _is_at_work(facts):
        return ()
    seen = facts.maybe("status").get("steps") or {}
    layers = []
    for step in all_steps(facts):
        was_done = seen.get(step["name"], {}).get("state") == "done"
        if step["state"] == "due" and was_done and step["name"] in STEP_LAYERS:
            layers.append(STEP_LAYERS[step["name"]])
    if not layers:
        return ()
    first = min(map(LAYERS.index, layers))
    return LAYERS[first:]


def due_sentence(facts: Facts) -> str:
    """Return what the agent is to do in its next round; "" for nothing, or if it will not."""
    if not _is_at_work(facts):
        return ""
    for step in all_steps(facts):
        if step["state"] == "due" and step["name"] != "install":
            return f"the agent to {step['sentence']}"
    return ""


def _is_at_work(facts: Facts) -> bool:
    agent = facts.maybe("units").get(paths.AGENT_UNIT) or {}
    return agent.get("ActiveState") == "active" and not facts.maybe("agent").get("is_paused")
