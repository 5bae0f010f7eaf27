"""Whether systemd lets Consul reach the provider's metadata service.

Containers can have Consul ask for a page (features/services/health_checks.py), and at that service is the
user-data with the cluster's keys. So nodeagent-consul.service denies it, and a drop-in takes that
back where Consul cannot do without.

It takes cgroup v2, and a Consul that systemd runs itself: a container of the System Engine has a
control group of its own. systemd 257 goes on denying what it has denied to a running process, also
when it has read otherwise. So `install` writes the drop-in before systemd reads the unit.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from nodeagent import paths
from nodeagent.converge.changes import Change, DaemonReload, RemoveFile, WriteFile
from nodeagent.converge.plan import Plan, change
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec
from nodeagent.spec.value_types import AUTO_JOIN
from nodeagent.steps.node.dns import RESOLV_CONF
from nodeagent.steps.node.resolv_conf import servers_in

# The clouds whose machines Consul cannot list without it, for it has the credentials, the region or
# the project (hashicorp/go-discover, the folders below `provider`).
CLOUDS = ("aws", "azure", "gce", "os")
DROP_IN = """\
# Written by nodeagent: Consul needs the metadata service here, for the list of servers or for DNS.
[Service]
IPAddressDeny=
"""


@dataclass(frozen=True)
class MetadataState:
    """What there is of the drop-in, and what speaks for it on this machine."""

    has_names: bool = False  # a DNS server of this machine is at the service's address
    drop_in: str | None = None
    is_unread: bool = False  # systemd has not read the drop-in, or its removal


def observe(host: Host) -> MetadataState:
    return MetadataState(
        has_names=paths.METADATA_ADDRESS in servers_in(host.files.read(RESOLV_CONF)),
        drop_in=host.files.read(paths.CONSUL_DROP_IN),
        is_unread=host.files.exists(paths.CONSUL_DROP_IN_PENDING),
    )


def settle(spec: Spec, state: MetadataState) -> Plan | None:
    """Return what is to be done before systemd does as it should; None if it does."""
    write = due_write(spec, state)
    if write is not None:
        return change(WriteFile(paths.CONSUL_DROP_IN_PENDING, "", 0o600), write)
    if state.is_unread:
        return change(DaemonReload(), RemoveFile(paths.CONSUL_DROP_IN_PENDING))
    return None


def due_write(spec: Spec, state: MetadataState) -> Change | None:
    """Return what makes the drop-in right, which systemd has to read then; None if it is."""
    is_needed = state.has_names or _asks_for_servers(spec)
    if is_needed and state.drop_in != DROP_IN:
        return WriteFile(paths.CONSUL_DROP_IN, DROP_IN, 0o644)
    if not is_needed and state.drop_in is not None:
        return RemoveFile(paths.CONSUL_DROP_IN)
    return None


def _asks_for_servers(spec: Spec) -> bool:
    """Whether Consul finds the servers in the list of such a cloud."""
    clouds = [re.match(rf'{AUTO_JOIN}"?(\w+)', entry) for entry in spec.join]
    return any(cloud is not None and cloud[1] in CLOUDS for cloud in clouds)
