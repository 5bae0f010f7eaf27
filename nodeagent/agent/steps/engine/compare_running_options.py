"""Finds an option with which the Engine runs although daemon.json says otherwise."""

from __future__ import annotations

import json

from nodeagent.agent.steps.engine.engine_state import (
    EngineState,
)
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import EngineInfo
from nodeagent.spec import daemon_json, start_failures
from nodeagent.spec.daemon_json import EngineOptionsRecord


@frozen_dataclass
class OptionMismatch:
    """An option that the Engine runs with although daemon.json says otherwise."""

    option: str
    message: str

    @property
    def fix(self) -> str:
        """The likely cause is a command-line flag, which applies on top of daemon.json."""
        find_flag = f"systemctl cat docker.service; look for --{self.option}"
        return f"{find_flag}; then systemctl restart docker.service"


def first_mismatch(
    state: EngineState, record: EngineOptionsRecord, info: EngineInfo
) -> OptionMismatch | None:
    """Return the first option that the Engine shows differently from daemon.json."""
    mismatch = _swarm_mismatch(state, info)
    if mismatch is not None:
        return mismatch
    return _option_mismatch(state, record, info)


def _swarm_mismatch(state: EngineState, info: EngineInfo) -> OptionMismatch | None:
    """Return an option that is not from daemon.json and keeps the Engine out of Swarm mode."""
    if state.mode.is_classic:
        return None
    file_options = state.file_options
    if info.options.get("live-restore") and not file_options.get("live-restore"):
        return OptionMismatch(
            "live-restore",
            f"the Engine runs with live-restore although {paths.DAEMON_JSON} does not ask for it; "
            "an Engine in Swarm mode cannot have that",
        )
    if info.swarm.state != "inactive":
        return None
    firewall = info.options.get("firewall-backend")
    options = {**file_options, "firewall-backend": firewall}
    flags = daemon_json.parse_flags(state.unit.command)
    flag_values = daemon_json.flag_values(flags)
    if not start_failures.has_swarm_incompatible_firewall(options, flag_values, info.version):
        return None
    return OptionMismatch(
        "firewall-backend",
        f"the Engine runs with firewall-backend {firewall} although {paths.DAEMON_JSON} does "
        "not ask for it; with that it cannot join a Swarm",
    )


def _option_mismatch(
    state: EngineState, record: EngineOptionsRecord, info: EngineInfo
) -> OptionMismatch | None:
    """Return the first of our options that the Engine has another value for."""
    flat_file = daemon_json.flatten(state.file_options)
    for name, value in flat_file.items():
        if not record.is_ours(name, value):
            continue
        shown = info.options.get(name, value)  # GET /info does not show them all
        if daemon_json.normalize_for_comparison(shown) != daemon_json.normalize_for_comparison(
            value
        ):
            return OptionMismatch(
                name,
                f"the Engine runs with {name} {json.dumps(shown)} although {paths.DAEMON_JSON} "
                f"asks for {json.dumps(value)}",
            )
    return None
