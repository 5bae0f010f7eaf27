"""Blocks the step `engine` on an installation of Docker that nodeagent cannot manage."""

from __future__ import annotations

from nodeagent.agent.converge.plan import Plan, block
from nodeagent.agent.steps.engine.engine_state import EngineState
from nodeagent.agent.steps.node import ensure_unit
from nodeagent.core import paths
from nodeagent.machine.docker import dockerd
from nodeagent.machine.docker.dockerd import MIN_ENGINE_VERSION


def block_if_unusable(state: EngineState) -> Plan | None:
    """Block if this machine has no Engine that nodeagent can configure; else return None."""
    if state.unit.load == "masked":
        fix = ensure_unit.unmask_command(paths.ENGINE_UNIT, state.unit.enabled)
        return block("docker.service is masked", fix=fix)
    if state.has_snap:
        return block(
            "the Docker Engine here is the docker snap, which takes no options from "
            f"{paths.DAEMON_JSON}",
            fix="snap stop --disable docker; apt-get install docker.io (the snap's containers "
            "stop, and their data stays in /var/snap/docker)",
        )
    if not state.unit.exists:
        return block(
            "no Docker Engine is installed (there is no docker.service)",
            fix="apt-get install docker.io",
        )
    return None


def block_if_too_old(state: EngineState) -> Plan | None:
    """Block if the installed or the running Engine is too old; the two may differ."""
    running = state.info.version if state.info else ""
    for version in (state.version, running):
        if version and dockerd.major_minor(version) < MIN_ENGINE_VERSION:
            return block(
                f"Docker Engine {version} is too old",
                fix=f"install {MIN_ENGINE_VERSION[0]}.{MIN_ENGINE_VERSION[1]} or newer",
            )
    return None
