"""The finding for a daemon.json with which the Engine does not start."""

from __future__ import annotations

from nodeagent.diagnose.engine.daemon_json.read_file import DAEMON_JSON
from nodeagent.diagnose.engine.findings import Commands, with_start_if_down
from nodeagent.diagnose.engine.read_unit import is_engine_running
from nodeagent.shared.findings import Facts, Finding, failure

EDIT_DAEMON_JSON = (f"sudoedit {DAEMON_JSON}",)  # only the owner knows what was meant


def start_failure_finding(
    facts: Facts, cause: str, *evidence: str, fix: Commands = EDIT_DAEMON_JSON
) -> Finding:
    """Return the failure for a configuration with which the Engine does not start.

    While the Engine still runs, that breaks only the agent, which cannot merge its options.
    """
    explains = ["eng.cfg.*", "ag.status"]
    if is_engine_running(facts):
        evidence = (*evidence, "the Engine still runs with what it read before")
    else:
        explains += ["unit.docker", "eng.*", "swarm.*"]
    return failure(
        cause=cause, evidence=evidence, fix=with_start_if_down(facts, fix), explains=tuple(explains)
    )
