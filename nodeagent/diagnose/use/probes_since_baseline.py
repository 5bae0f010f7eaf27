"""Runs the probes that passed in the baseline, and says which of them fail now.

A probe exercises what a node is for, in the way that its users would. Nothing specifies which
should pass: a machine may have no route to the internet, and a port may be closed on purpose. So a
probe counts only if it passed in the baseline that this node is compared with, and only those
probes are run. All are run when a snapshot is recorded.

The probes' names, such as `mount /srv` or `port 80 of container web`, are stored in baselines and
exchanged between releases. So they must not change, and checks may parse them. A stored name that
no probe has any more is ignored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TypedDict

from nodeagent.diagnose.baseline.choose_baseline import find_baseline
from nodeagent.diagnose.collect import Context, FactSource, map_concurrently
from nodeagent.shared.findings import Facts

MAX_PROBES = 100  # of one kind
PROBE_TIMEOUT_S = 4.0
CONNECT_TIMEOUTS_S = (0.4, 1.6)  # the second attempt allows for a lost packet
MAX_ERROR_LENGTH = 200
IF_INTENDED = "if this is intended: nodeagent changes --record-baseline"


class ProbeResults(TypedDict):
    """The results of the probes of one kind, by name."""

    worked: list[str]
    failed: dict[str, str]  # the error text of each probe that was expected to pass


NO_RESULTS: ProbeResults = {"worked": [], "failed": {}}


def run_due_probes(
    context: Context, names: Iterable[str], run_all: Callable[[list[str]], Mapping[str, str]]
) -> ProbeResults:
    """Run those of the named probes that are due; `run_all` returns an error or "" for each."""
    expected = context.cached(find_baseline).passed_probes
    due = [name for name in names if context.comparison.runs_all_probes or name in expected]
    errors = run_all(due[:MAX_PROBES]) if due else {}
    return {
        "worked": [name for name, error_text in errors.items() if not error_text],
        "failed": {
            name: error_text
            for name, error_text in errors.items()
            if error_text and name in expected
        },
    }


def probe_connections(context: Context, endpoints: Mapping[str, tuple[str, int]]) -> ProbeResults:
    """Connect to each address and port in `endpoints`, whose keys are the probes' names."""

    def connect(name: str) -> str:
        for timeout_s in CONNECT_TIMEOUTS_S:
            answer = context.probes.connect(*endpoints[name], timeout_s)
            if answer == "connected":
                return ""
        return f"connect to {endpoints[name][0]}:{endpoints[name][1]}: {answer}"

    return run_due_probes(
        context, endpoints, lambda due: map_concurrently(connect, due, PROBE_TIMEOUT_S * 2)
    )


def failed_probes(facts: Facts, source: FactSource[ProbeResults]) -> dict[str, str]:
    """Return the error of each probe that succeeded in the baseline and fails now, by its name."""
    return facts.if_collected(source, NO_RESULTS)["failed"]
