"""The verb `record-baseline`, which the agent runs (agent/baseline_timer.py), not the operator."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.run_or_query_steps import query_step_states
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError

if TYPE_CHECKING:
    from nodeagent.diagnose.collect import Context
    from nodeagent.shared.findings import Verdict

TIMEOUT_FACTOR = 5.0  # multiplies the probes' timeouts: a snapshot has to be complete, not quick
LOCK_TIMEOUT_S = 120.0  # as long as the agent lets this verb run


def add_to(verbs: Any) -> None:
    add_verb(verbs, "record-baseline", run, example="sudo nodeagent record-baseline")


def run(_arguments: argparse.Namespace) -> int:
    """Return 0, whether the node is healthy or not."""
    require_root("record-baseline")
    _compile_missing_bytecode()
    record_under_lock(ignores_baseline=False)
    return Exit.OK


def _compile_missing_bytecode() -> None:
    """Compile the modules that lack bytecode, which the agent cannot do itself.

    That is needed after a power cut during the first boot, or with a newer Python.
    """
    from nodeagent.agent.install.program_and_launcher import running_program
    from nodeagent.machine.local_host import local_host

    program = running_program()
    if program.is_self_contained:
        local_host().files.compile(program.source)


def make_context(**comparison: Any) -> Context:
    """Return a context for inspecting this machine; the keywords are those of `Comparison`."""
    from nodeagent.diagnose.collect import Comparison, Context
    from nodeagent.machine.probes.local_probes import LocalProbes

    probes = LocalProbes()
    probes.timeout_factor = TIMEOUT_FACTOR
    return Context(probes, ask_steps=query_step_states, comparison=Comparison(**comparison))


def record_under_lock(*, ignores_baseline: bool) -> Verdict | None:
    """Record a snapshot; return the verdict if the node is unhealthy, else None.

    With `ignores_baseline`, the present state is accepted as intended: a probe that passed before
    and fails now does not count. Raises HostError.
    """
    from nodeagent.diagnose.baseline import record_baseline
    from nodeagent.machine import polling
    from nodeagent.machine.host_wrappers import without_sd_notify
    from nodeagent.machine.local_host import local_host

    host = without_sd_notify(local_host())
    if not host.files.exists(paths.IDENTITY):
        raise HostError("record", "a snapshot", "this machine is no node yet")
    lock = paths.SNAPSHOTS_LOCK
    locked = HostError("record", "a snapshot", f"another nodeagent holds {lock}")
    with polling.file_lock(host, lock, timeout_s=LOCK_TIMEOUT_S, on_timeout=locked):
        context = make_context(ignores_baseline=ignores_baseline, runs_all_probes=True)
        verdict = record_baseline.record_snapshot(context, host)
    return None if verdict is None or record_baseline.is_healthy_verdict(verdict) else verdict
