"""Has `consul validate` check a new configuration before it replaces the one that works."""

from __future__ import annotations

import dataclasses

from nodeagent.agent.converge.changes import (
    WriteFile,
)
from nodeagent.agent.converge.plan import Plan, block, change
from nodeagent.agent.steps.consul import (
    consul_config,
)
from nodeagent.agent.steps.consul.consul_config import (
    CONTAINER,
)
from nodeagent.agent.steps.consul.consul_state import (
    ConsulState,
)
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec


def with_validation_result(spec: NodeSpec, state: ConsulState, host: Host) -> ConsulState:
    """Add the result of `consul validate` for a new configuration, with which Consul might fail.

    The command is run once `validate_new_config` has written the candidate file.
    """
    config = consul_config.render_for_node(spec, state)
    if state.agent is None or state.config in (None, config):
        return state
    if host.files.read(paths.CONSUL_CANDIDATE) != config:
        return state
    directory = consul_config.config_directory(spec)
    files = [f"{directory}/candidate/consul.json"]
    if spec.is_secured:
        files.append(f"{directory}/{paths.CONSUL_KEYS.name}")
    try:
        if spec.consul.runtime == "container":
            host.system_engine.execute(CONTAINER, "consul", "validate", *files)
        else:
            host.systemd.execute(str(paths.CONSUL_BINARY), "validate", *files)
    except HostError as error:
        if error.__cause__:  # the command could not be run
            raise
        return dataclasses.replace(state, validation_error=error.cause)
    return dataclasses.replace(state, validation_error="")


def validate_new_config(state: ConsulState, config: str) -> Plan | None:
    """Have the running Consul's binary validate a new configuration before it replaces the old one.

    Returns None if it is valid or needs no validation: the very first configuration is tested by
    starting Consul, and there is nothing to lose.
    """
    if state.agent is None or state.config is None:
        return None
    if state.validation_error == "":
        return None
    if state.validation_error is None:
        return change(WriteFile(paths.CONSUL_CANDIDATE, config, 0o600))
    return block(
        f"Consul refuses its new configuration and keeps the old one: {state.validation_error}",
        fix=f"edit {paths.SPEC}",
    )
