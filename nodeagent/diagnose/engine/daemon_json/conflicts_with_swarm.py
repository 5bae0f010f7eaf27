"""Checks for options that exclude a native Swarm, such as `live-restore`."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodeagent.diagnose.common_facts import MODE
from nodeagent.diagnose.engine.daemon_json.read_file import DAEMON_JSON, daemon_json_options
from nodeagent.diagnose.engine.daemon_json.start_failure import (
    remove_option_commands,
    start_failure_finding,
)
from nodeagent.diagnose.engine.find_data_root import DATA_ROOT
from nodeagent.diagnose.engine.findings import Commands
from nodeagent.diagnose.engine.installed_dockerd import installed_version, installed_version_number
from nodeagent.diagnose.engine.unit_and_flags import dockerd_flags_by_name, flag_value
from nodeagent.shared.findings import Check, Facts, Finding
from nodeagent.spec import daemon_json_rules
from nodeagent.spec.daemon_json_schema import REMOVED_IN


def _check_swarm_conflicts(facts: Facts) -> Iterator[Finding]:
    """Find options with which the Engine refuses to be in a native Swarm, in the file or as flags.

    A reload accepts `live-restore` without an error, and only the next start fails.
    """
    root = facts[DATA_ROOT]
    if not root["has_swarm"] and facts.known(MODE) != "native":
        return
    evidence = "native Swarm: the spec"
    if root["has_swarm"]:
        evidence = f"native Swarm: {root['path']}/swarm"
    for key in daemon_json_rules.INCOMPATIBLE_WITH_SWARM:
        if key in REMOVED_IN and installed_version_number(facts) >= REMOVED_IN[key]:
            continue  # the Engine does not know it, which another check says
        is_flag = flag_value(facts, key, "false") != "false"
        if daemon_json_options(facts).get(key) or is_flag:
            source_file = dockerd_flags_by_name(facts)[key]["place"] if is_flag else DAEMON_JSON
            cause = (
                f"{key} in {source_file}, and the Engine is in a native Swarm, which excludes that"
            )
            yield start_failure_finding(
                facts, cause, evidence, fix=_remove_setting_commands(key, source_file)
            )
    flag_values = {key: option["values"] for key, option in dockerd_flags_by_name(facts).items()}
    if daemon_json_rules.has_swarm_incompatible_firewall(
        daemon_json_options(facts), flag_values, installed_version(facts)
    ):
        key = "firewall-backend"
        source_file = (
            dockerd_flags_by_name(facts)[key]["place"] if key in flag_values else DAEMON_JSON
        )
        cause = f"{key} is nftables in {source_file}, and a native Swarm excludes that"
        yield start_failure_finding(facts, cause, fix=_remove_setting_commands(key, source_file))


def _remove_setting_commands(key: str, source_file: str) -> Commands:
    """Return commands that remove an option from daemon.json, or a flag from a file of systemd."""
    if source_file == DAEMON_JSON:
        return remove_option_commands(key)
    return (f"sudoedit {shlex.quote(source_file)}", "systemctl daemon-reload")


CHECKS = (
    Check(
        "eng.cfg.swarm",
        "engine",
        "no option excludes the native Swarm this node is in",
        _check_swarm_conflicts,
    ),
)
