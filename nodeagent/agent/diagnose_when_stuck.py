"""Runs the verb `diagnose` in a process of its own, when the node makes no progress."""

from __future__ import annotations

from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.machine.process import subprocesses

STUCK_S = 120.0  # `diagnose` runs after so long with the same message, and then as often
TIMEOUT_S = 30  # below the watchdog's 60 s


def find_cause() -> str:
    """Run `diagnose`, and return its verdict in one line if something is broken.

    Returns "" if nothing is broken, if the fault is the agent's own (its status shows that
    already) or a service's (which keeps no node from becoming ready), or if there is no answer
    within TIMEOUT_S.

    The agent cannot collect the facts in its own process: its unit is a sandbox that sees a
    read-only disk and no firewall. So systemd-run starts the verb outside, as a person would.
    """
    script = f"{paths.LAUNCHER} diagnose --json || true"  # its exit code is the verdict's
    command = subprocesses.systemd_run_command(
        "/bin/sh",
        "-c",
        script,
        options=("--wait", "--pipe"),
        properties=(f"RuntimeMaxSec={TIMEOUT_S}",),
    )
    try:
        output = subprocesses.run(*command, timeout_s=TIMEOUT_S)
        verdict = json_text.parse(output)["verdict"]
        is_about_node = not verdict["check"].startswith(("ag.", "use.tasks"))
        if verdict["outcome"] == "fail" and is_about_node:
            return str(verdict["sentence"])
        return ""
    except (HostError, ValueError, KeyError, TypeError, AttributeError):  # cut off, or garbled
        return ""
