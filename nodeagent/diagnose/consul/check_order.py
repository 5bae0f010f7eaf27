"""Lists the checks of Consul, causes before consequences, and their sources of facts."""

from typing import Any

from nodeagent.diagnose.collect import FactSource
from nodeagent.diagnose.consul import (
    acl_tokens,
    certificate_expiry,
    config_changed,
    container_services,
    data_directory,
    dns_port,
    http_port_hangs,
    node_services,
    not_running_or_crash_loop,
    ports_taken,
    read_api,
    read_container_or_unit,
    read_files,
    recent_log_messages,
)
from nodeagent.diagnose.consul.cluster import (
    autopilot,
    failed_members,
    frequent_elections,
    mixed_versions,
    no_leader,
    refused_members,
    split,
)
from nodeagent.shared.findings import Check

SOURCES: tuple[FactSource[Any], ...] = (
    *read_api.SOURCES,
    *read_container_or_unit.SOURCES,
    *read_files.SOURCES,
    *recent_log_messages.SOURCES,
    *ports_taken.SOURCES,
    *dns_port.SOURCES,
    *container_services.SOURCES,
)

CHECKS: tuple[Check, ...] = (
    *config_changed.CHECKS,
    *data_directory.CHECKS,
    *ports_taken.CHECKS,
    *certificate_expiry.CHECKS,
    *not_running_or_crash_loop.CHECKS,
    *http_port_hangs.CHECKS,
    *acl_tokens.CHECKS,
    *refused_members.CHECKS,
    *split.CHECKS,
    *no_leader.CHECKS,
    *frequent_elections.CHECKS,
    *failed_members.CHECKS,
    *autopilot.CHECKS,
    *mixed_versions.CHECKS,
    *dns_port.CHECKS,
    *node_services.CHECKS,
    *container_services.CHECKS,
)
