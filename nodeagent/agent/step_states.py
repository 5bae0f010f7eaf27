"""Observes the steps without changing anything, for `diagnose` and `plan`.

The running agent does this when these commands query its sockets. If it does not answer, they do it
in their own process.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

from nodeagent.agent.converge import cycle
from nodeagent.agent.converge.changes import EnableUnit
from nodeagent.agent.converge.plan import AnyStep, Plan
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import node_spec
from nodeagent.agent.steps.identity import recorded_role
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine import local_host
from nodeagent.machine.host_wrappers import without_sd_notify
from nodeagent.machine.model import JsonObject
from nodeagent.machine.process.threads import StepCallback
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import restarts
from nodeagent.spec.spec import NodeSpec


def current_steps(spec: NodeSpec, host: Host) -> Sequence[AnyStep]:
    """Return a node's steps, or only the step `role` while a change of role is pending."""
    with contextlib.suppress(HostError):  # the step `identity` reports the error
        present_role = recorded_role(host.files.read(paths.IDENTITY))
        if present_role not in ("", spec.role):
            from nodeagent.agent.role import ROLE_STEP

            return (ROLE_STEP,)
    return STEPS


def observe_step_states(report: StepCallback) -> None:
    """Observe each step in this process, which may be the agent's, and report its state.

    The first result may be for `install`, which is not one of the agent's steps: it reports that
    installed files have been changed.
    """
    from nodeagent.agent import install

    def progress(result: cycle.StepResult) -> None:
        report(result.as_json())

    host = without_sd_notify(local_host.local_host())
    # The check unit.agent gives more detail on an agent that is not enabled.
    changes = [
        change for change in install.repair_changes(host) if change != EnableUnit(paths.AGENT_UNIT)
    ]
    if changes:
        fix = restarts("nodeagent install")
        progress(cycle.StepResult("install", "due", str(changes[0]), (fix,)))
    spec = node_spec.load(host, may_ask_provider=False)
    cycle.run_cycle(spec, host, current_steps(spec, host), progress, paused="diagnose is looking")


def report_plans(report: StepCallback, spec_path: Path = paths.SPEC) -> None:
    """Report what each step would do, computed in this process, which may be the agent's."""
    host = without_sd_notify(local_host.local_host())
    spec = node_spec.load(host, spec_path)
    for preview in cycle.preview(spec, host, current_steps(spec, host)):
        report(plan_row(preview))


def plan_row(preview: cycle.Preview) -> JsonObject:
    """Return what a cycle would do in one step, for `nodeagent plan`."""
    plan = preview.plan or Plan()
    return {
        "name": preview.name,
        "summary": plan.summary,
        "changes": [str(change) for change in plan.changes],
        "waits_for": plan.waits_for,
        "blocked": plan.blocked,
        "fix": plan.fix,
        "is_known": preview.plan is not None,
        "error": preview.error,
    }
