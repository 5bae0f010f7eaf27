"""Checks that `apt-get update` still works, and that the last update of packages did."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.baseline.choose_baseline import find_baseline
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.use import apt_update_probe
from nodeagent.diagnose.use.probes_since_baseline import (
    MAX_ERROR_LENGTH,
    NO_RESULTS,
    ProbeResults,
    failed_probes,
    run_due_probes,
)
from nodeagent.shared.findings import Facts, Finding, post_startup_check, warning
from nodeagent.shared.records.update_records import UpdateJobState

APT_PROBE = "apt-get update"


def _probe_package_sources(context: Context) -> ProbeResults:
    """Have apt fetch from its sources and verify their signatures."""

    def run_all(_due: list[str]) -> dict[str, str]:
        since = context.cached(find_baseline).at or context.probes.clock()["now"]
        return {APT_PROBE: apt_update_probe.update_error(context.probes, since + 1)}

    return run_due_probes(
        context, [APT_PROBE] if context.exists("/usr/bin/apt-get") else [], run_all
    )


PACKAGE_SOURCES = FactSource("try.packages", _probe_package_sources, is_slow=True)


def _update_error(context: Context) -> str:
    """Return why this node could not check for the updates that its spec asks for; or ""."""
    if context.spec is None or not context.spec.updates.packages:
        return ""
    return UpdateJobState.parse(context.read_text(paths.UPDATES)).check_error


UPDATE_ERROR = FactSource("meant.updates", _update_error)


def _check_packages(facts: Facts) -> Iterator[Finding]:
    """Report that `apt-get update` fails, in the active probe or in the agent's last update."""
    error = failed_probes(facts, PACKAGE_SOURCES).get(APT_PROBE)
    works_again = APT_PROBE in facts.if_collected(PACKAGE_SOURCES, NO_RESULTS)["worked"]
    if not error and not works_again:
        error = facts.if_collected(UPDATE_ERROR, "")
    if error:
        yield warning(
            cause=shorten(f"this machine gets no updates: {error}", MAX_ERROR_LENGTH),
            evidence=(error,) if len(error) > 170 else (),
            look=(APT_PROBE,),
            keywords="443" if "https" in error else "80",
        )


CHECKS = (
    post_startup_check("use.packages", "use", "the sources of packages answer", _check_packages),
)
