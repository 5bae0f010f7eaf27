"""The verb `record-baseline`, which the agent runs (agent/baseline_timer.py). Nobody has to type it."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from nodeagent import paths
from nodeagent.commands.arguments import add_verb
from nodeagent.commands.common import ask_steps, need_root
from nodeagent.errors import Exit, HostError

if TYPE_CHECKING:
    from nodeagent.diagnose.facts import Context
    from nodeagent.diagnose.findings import Verdict

PATIENCE = 5.0  # by which time-outs are multiplied: a picture is to be whole, not quick
LOCK_S = 120.0  # as long as the agent lets this verb take
AGAIN_S = 0.2


def add_to(verbs: Any) -> None:
    add_verb(verbs, "record-baseline", run, example="sudo nodeagent record-baseline")


def run(_arguments: argparse.Namespace) -> int:
    """Return 0, whether the node is well or not."""
    need_root("record-baseline")
    _compile_what_is_left()
    keep(is_meant=False)
    return Exit.OK


def _compile_what_is_left() -> None:
    """After a power cut at the first boot, or with a newer Python: the agent cannot do it."""
    from nodeagent.machine.adapters.local_host import local_host
    from nodeagent.operations.provision.install import running_program

    program = running_program()
    if program.is_self_contained:
        local_host().files.compile(program.source)


def make_context(**comparison: Any) -> Context:
    """Return what looks at this machine; the keywords are those of `Comparison`."""
    from nodeagent.diagnose.facts import Comparison, Context
    from nodeagent.machine.adapters.probes import LocalProbes

    probes = LocalProbes()
    probes.patience = PATIENCE
    return Context(probes, ask_steps=ask_steps, comparison=Comparison(**comparison))


def keep(*, is_meant: bool) -> Verdict | None:
    """Keep a picture, and return the verdict if the node is not well in it.

    If the node `is_meant` to be as it is, nothing is missed that worked before. Raises HostError.
    """
    from nodeagent.diagnose.baseline import record_baseline
    from nodeagent.machine.adapters.local_host import local_host
    from nodeagent.machine.protocols import without_sd_notify

    host = without_sd_notify(local_host())
    if not host.files.exists(paths.IDENTITY):
        raise HostError("keep", "a picture", "this machine is no node yet")
    deadline = host.clock.monotonic() + LOCK_S
    while host.clock.monotonic() < deadline:
        with host.files.try_lock(paths.SNAPSHOTS_LOCK) as is_ours:
            if is_ours:
                context = make_context(is_forgetful=is_meant, tries_all=True)
                verdict = record_baseline.remember(context, host)
                return None if verdict is None or record_baseline.is_well(verdict) else verdict
        host.clock.wait(AGAIN_S)
    raise HostError("keep", "a picture", f"another nodeagent holds {paths.SNAPSHOTS_LOCK}")
