"""Checks for options that exclude a native Swarm, such as `live-restore`."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodeagent.diagnose.common_facts import MODE
from nodeagent.diagnose.engine.daemon_json.read_file import DAEMON_JSON, daemon_json_options
from nodeagent.diagnose.engine.daemon_json.start_failure import start_failure_finding
from nodeagent.diagnose.engine.find_data_root import DATA_ROOT
from nodeagent.diagnose.engine.findings import Commands
from nodeagent.diagnose.engine.installed_dockerd import installed_version, installed_version_number
from nodeagent.diagnose.engine.read_unit import dockerd_flags_by_name, flag_value
from nodeagent.shared.findings import Check, Facts, Finding
from nodeagent.spec import start_failures
from nodeagent.spec.engine_options import REMOVED_IN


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
    flags = dockerd_flags_by_name(facts)
    for key, setting in _conflicting_settings(facts):
        source_file = flags[key]["place"] if key in flags else DAEMON_JSON
        cause = (
            f"{setting} in {source_file}, and the Engine is in a native Swarm, which excludes that"
        )
        fix: Commands = (f"sudoedit {shlex.quote(source_file)}  # remove {key}",)
        if key in flags:
            fix += ("systemctl daemon-reload",)
        yield start_failure_finding(facts, cause, evidence, fix=fix)


def _conflicting_settings(facts: Facts) -> Iterator[tuple[str, str]]:
    """Yield the key of each option that excludes a native Swarm, and how a cause names it."""
    options = daemon_json_options(facts)
    for key in start_failures.INCOMPATIBLE_WITH_SWARM:
        if key in REMOVED_IN and installed_version_number(facts) >= REMOVED_IN[key]:
            continue  # the Engine does not know it, which another check says
        if options.get(key) or flag_value(facts, key, "false") != "false":
            yield key, key
    flags = {key: flag["values"] for key, flag in dockerd_flags_by_name(facts).items()}
    if start_failures.has_swarm_incompatible_firewall(options, flags, installed_version(facts)):
        yield "firewall-backend", "firewall-backend is nftables"


CHECKS = (
    Check(
        "eng.cfg.swarm",
        "engine",
        "no option excludes the native Swarm this node is in",
        _check_swarm_conflicts,
    ),
)
