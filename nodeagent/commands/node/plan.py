"""The verb `plan`: show what `apply` would change.

It asks each step for its plan and makes no change. So it can only report on steps whose
requirements are done: the effects of a change that was not made are unknown.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.root_check import require_root
from nodeagent.commands.verb_parser import add_spec_option, add_verb
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError

if TYPE_CHECKING:
    from nodeagent.machine.model import JsonObject


def add_to(verbs: Any) -> None:
    parser = add_verb(
        verbs,
        "plan",
        run,
        example="sudo nodeagent plan",
    )
    add_spec_option(parser)
    parser.add_argument("--json", action="store_true", help="as JSON")


def run(arguments: argparse.Namespace) -> int:
    require_root("plan")
    return show_plans(arguments.spec, is_json=arguments.json)


def show_plans(spec_path: Path, *, is_json: bool) -> Exit:
    """Print the steps' plans; return 3 if one is blocked, 6 if one was not observed, else 0."""
    from nodeagent.agent.converge import pause
    from nodeagent.agent.reporting import plan_report
    from nodeagent.core import wrap_text
    from nodeagent.machine.linux.files import LocalFiles

    plans = _query_plans(spec_path)
    paused = ""
    with contextlib.suppress(HostError):  # the step `identity` reads the same directory, and fails
        paused = pause.describe(LocalFiles())

    if is_json:
        print(json.dumps(plan_report.plan_json(plans, paused), indent=2))
    else:
        text = plan_report.plan_text(
            plans, wrap_text.columns(), paused, fix_columns=wrap_text.fix_columns()
        )
        sys.stdout.write(text)

    if any(plan["blocked"] for plan in plans):
        return Exit.BLOCKED
    if any(plan["error"] for plan in plans):
        return Exit.WAITING
    return Exit.OK


def _query_plans(spec_path: Path) -> list[JsonObject]:
    """Return each step's plan, if possible from the running agent, which is quicker."""
    from nodeagent.machine.process import steps_socket

    plans: list[JsonObject] = []
    if spec_path == paths.SPEC and steps_socket.query(paths.PLAN_SOCKET, plans.append):
        return plans
    from nodeagent.agent.answer_plan_and_diagnose import report_plans

    plans.clear()
    report_plans(plans.append, spec_path)
    return plans
