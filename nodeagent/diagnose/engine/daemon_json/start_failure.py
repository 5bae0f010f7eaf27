"""The finding for a daemon.json with which the Engine does not start, and commands that edit it."""

from __future__ import annotations

from nodeagent.diagnose.engine.daemon_json.read_file import DAEMON_JSON
from nodeagent.diagnose.engine.findings import Commands, with_start_if_down
from nodeagent.diagnose.engine.unit_and_flags import is_engine_running
from nodeagent.shared.findings import Facts, Finding, failure

EDIT_DAEMON_JSON = (f"sudoedit {DAEMON_JSON}",)  # where no command can repair the file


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


def remove_option_commands(key: str) -> Commands:
    """Return commands that save a copy of daemon.json and remove an option from it."""
    edit = f"import json; p='{DAEMON_JSON}'; d=json.load(open(p)); d.pop('{key}', 0); "
    write = "json.dump(d, open(p, 'w'), indent=4)"
    return (
        f"cp -a --backup=numbered {DAEMON_JSON} {DAEMON_JSON}.saved",
        f'python3 -c "{edit}{write}"',
    )
