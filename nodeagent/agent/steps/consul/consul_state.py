"""The state that the step `consul` observes of this node's Consul.

It is a module of its own so that consul_config.py can read it, and run_consul.py can use both.
"""

from __future__ import annotations

from dataclasses import field
from pathlib import Path

from nodeagent.agent.converge.grace_period import GracePeriod
from nodeagent.agent.converge.pending_reload import PendingReload
from nodeagent.agent.steps.consul.block_on_full_disk import MIN_FREE_BYTES
from nodeagent.agent.steps.consul.metadata_access import MetadataAccessState
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ConsulSelf, ContainerState, Member, Unit
from nodeagent.machine.protocols import Files


@frozen_dataclass
class ConsulState:
    """Consul's files, the unit or container that runs it, and what it reports about itself."""

    address: str  # this node's cluster address
    hostname: str
    agent: ConsulSelf | None  # None while Consul does not answer
    config: str | None = field(repr=False)  # the present text of consul.json
    unit: Unit  # the System Engine's, or Consul's own where systemd runs it
    has_spec_archive: bool  # the archive that consul.sha256 names is on this disk
    journal: tuple[str, ...] = ()  # the unit's last lines, if it has failed
    image_archive: Path | None = None  # named by the spec, or pulled by this node
    is_archive_recorded: bool = True  # if not, it would be left behind when the image changes
    members: tuple[Member, ...] = ()  # read only on a server that is to be upgraded
    free_bytes: int = MIN_FREE_BYTES

    # Where the System Engine runs Consul
    system_engine_answers: bool = False
    has_image: bool = False
    container: ContainerState | None = None
    stays_in_system_engine: bool = True  # Consul belongs there, also after the next boot
    is_leaving_system_engine: bool = False  # the move at the next boot is prepared, or has failed
    has_conflicting_unit: bool = False  # Consul's own unit is active, too

    # Where systemd runs Consul
    binary_source: str | None = None  # the image or archive from which the binary was installed
    binary_version: str = ""  # for key_names.py
    keys: str = field(default="", repr=False)  # the text of keys.json
    invocation_to_restart: str | None = None  # of the unit; it has an older binary or configuration
    system_engine_drop_in: str | None = None
    metadata: MetadataAccessState = MetadataAccessState()

    # DNS
    serves_dns: bool = False  # Consul itself listens on dns.ADDRESS
    forwarders: tuple[str, ...] = ()  # if so, the machine's DNS servers for other names
    recursors: str | None = None  # the present text of recursors.json, which lists them

    # The configuration
    reload: PendingReload = PendingReload(paths.CONSUL_RELOAD_PENDING)
    needs_no_join: bool = False  # only `retry_join` is outdated, and Consul has a leader without it
    has_joined_swarm: bool = False  # so the cluster's Consul has been bootstrapped
    is_classic: bool = False  # that Swarm is a classic one
    validation_error: str | None = None  # of the new configuration; "": valid; None: not validated

    # Faults
    hang: str = ""  # what hangs, as restart_when_hung.py names it; "" for none
    hang_grace: GracePeriod = GracePeriod(paths.CONSUL_HUNG)
    was_down_too_long: bool = False  # according to Consul's own server_metadata.json


def read_if_private(files: Files, path: Path) -> str | None:
    """Return the text of one of Consul's files; None if it is missing or not private to root.

    Consul cannot read another user's file although it runs as root, because its container has only
    the capabilities that it needs. Such a file is therefore written again, like a missing one.
    """
    return files.read(path) if files.is_private(path) else None


def is_running(container: ContainerState | None) -> bool:
    return container is not None and container.status == "running"
