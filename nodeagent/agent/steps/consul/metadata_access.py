"""Lets Consul reach the provider's metadata service only where it needs to.

Containers can make Consul request a URL (agent/features/services/container_health_checks.py), and
the metadata service holds the user-data with the cluster's keys. So nodeagent-consul.service denies
access to it, and a drop-in lifts that where Consul cannot work without it.

This requires cgroup v2, and a Consul that systemd runs directly: a container of the System Engine
has a control group of its own. systemd 257 keeps denying an address to a running process even after
a daemon-reload, so `install` writes the drop-in before systemd loads the unit.
"""

from __future__ import annotations

import re

from nodeagent.agent.converge.changes import Change, DaemonReload, RemoveFile, WriteFile
from nodeagent.agent.converge.pending_reload import PendingReload
from nodeagent.agent.converge.plan import Plan, change
from nodeagent.agent.steps.node.dns import RESOLV_CONF
from nodeagent.agent.steps.node.parse_resolv_conf import parse_nameservers
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.port_numbers import METADATA_ADDRESS
from nodeagent.machine.protocols import Host
from nodeagent.spec.keys import AUTO_JOIN
from nodeagent.spec.spec import Spec

# For these clouds, auto-join gets the credentials, the region or the project from the metadata
# service (hashicorp/go-discover, the folders below `provider`).
CLOUDS_NEEDING_METADATA = ("aws", "azure", "gce", "os")
DROP_IN = """\
# Written by nodeagent: Consul needs the metadata service here, for the list of servers or for DNS.
[Service]
IPAddressDeny=
"""


@frozen_dataclass
class MetadataAccessState:
    """The drop-in, and whether this machine needs it for DNS."""

    is_dns_server: bool = False  # resolv.conf names the metadata service's address
    drop_in: str | None = None
    daemon_reload: PendingReload = PendingReload(paths.CONSUL_DROP_IN_PENDING)


def observe(host: Host) -> MetadataAccessState:
    return MetadataAccessState(
        is_dns_server=METADATA_ADDRESS in parse_nameservers(host.files.read(RESOLV_CONF)),
        drop_in=host.files.read(paths.CONSUL_DROP_IN),
        daemon_reload=PendingReload.observe(host, paths.CONSUL_DROP_IN_PENDING),
    )


def update_drop_in(spec: Spec, state: MetadataAccessState) -> Plan | None:
    """Return the plan that updates the drop-in and reloads systemd; None if neither is due."""
    write = drop_in_change(spec, state)
    if write is not None:
        return change(*state.daemon_reload.after(write))
    if state.daemon_reload.is_pending:
        return change(*state.daemon_reload.finish(DaemonReload()))
    return None


def drop_in_change(spec: Spec, state: MetadataAccessState) -> Change | None:
    """Return the change that updates the drop-in, without a daemon-reload; None if it is right."""
    is_needed = state.is_dns_server or _auto_join_needs_metadata(spec)
    if is_needed and state.drop_in != DROP_IN:
        return WriteFile(paths.CONSUL_DROP_IN, DROP_IN, 0o644)
    if not is_needed and state.drop_in is not None:
        return RemoveFile(paths.CONSUL_DROP_IN)
    return None


def _auto_join_needs_metadata(spec: Spec) -> bool:
    """Whether `join` has a cloud auto-join entry that needs the metadata service."""
    clouds = [re.match(rf'{AUTO_JOIN}"?(\w+)', entry) for entry in spec.join]
    return any(cloud is not None and cloud[1] in CLOUDS_NEEDING_METADATA for cloud in clouds)
