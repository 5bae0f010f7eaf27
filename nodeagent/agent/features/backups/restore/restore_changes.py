"""The changes by which a server restores its cluster; whole_cluster.py has their order."""

from __future__ import annotations

import contextlib
from dataclasses import field, replace

from nodeagent.agent.features.volumes import hold_services
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.core import json_records, paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.model import Entries, Member, Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import backup_names
from nodeagent.shared.backups.contents import Backup
from nodeagent.shared.records.backup_records import (
    BackupClaim,
    BackupIndex,
    RestoreRecord,
    StoredBackup,
)
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.spec.spec import NodeSpec

# How long the surviving workers are waited for. A worker's Consul may cache for 30 s that the empty
# cluster did not know its token.
WORKERS_TIMEOUT_S = 60.0


@frozen_dataclass
class RestoreConsul:
    """Replace all of Consul's data by the backup's snapshot."""

    tools: BackupTools
    backup: Backup

    def __str__(self) -> str:
        return "restore Consul's data"

    def apply(self, _host: Host) -> None:
        self.tools.restore_consul(self.backup.consul)


@frozen_dataclass
class RegisterMembers:
    """Register the new machines again: the snapshot removed them from the catalogue and DNS."""

    tools: BackupTools
    members: tuple[Member, ...]

    def __str__(self) -> str:
        return "enter the new machines in Consul's catalogue"

    def apply(self, _host: Host) -> None:
        for member in self.members:
            with contextlib.suppress(HostError):  # then Consul's leader does it, a minute later
                self.tools.register_member(member)


@frozen_dataclass
class RejoinWorkers:
    """Join the live workers at these addresses to Consul: they know none of the new servers."""

    tools: BackupTools
    addresses: tuple[str, ...]

    def __str__(self) -> str:
        return "join the surviving workers to Consul"

    def apply(self, host: Host) -> None:
        present = {member.address for member in host.consul.members() if member.alive}
        absent = set(self.addresses) - present
        for address in self.tools.reachable_addresses(absent, port_numbers.CONSUL_GOSSIP_PORT):
            with contextlib.suppress(HostError):  # a node of another cluster has the address now
                host.consul.join(address)


@frozen_dataclass
class RestoreSwarm:
    """Start the Swarm, once the Engines of the surviving workers try to connect to this server.

    A Swarm gives up the tasks of any node that it has not heard from in its first 30 s (swarmkit
    manager/dispatcher, `markNodesUnknown`).
    """

    tools: BackupTools
    backup: Backup
    address: str
    restores: tuple[VolumeRestore, ...] = ()  # of volumes, for which services have to wait

    def __str__(self) -> str:
        return "restore the Swarm"

    def apply(self, host: Host) -> None:
        assert self.backup.store is not None
        worker_ids = {node.consul_id for node in self.backup.manifest.nodes if not node.is_server}
        live_members = [member for member in host.consul.members() if member.alive]
        survivors = [member.address for member in live_members if member.node_id in worker_ids]
        self.tools.wait_for_connections(self.address, survivors, WORKERS_TIMEOUT_S)
        directory = native_or_classic.data_root(host) / "swarm"
        swarm_spec = self.backup.listed["swarm"]["Spec"]
        services = self.backup.services.values()
        store = hold_services.with_holds(self.backup.store, services, self.restores)
        self.tools.restore_swarm(directory, store, swarm_spec, self.address)


@frozen_dataclass
class FinishRestore:
    """Release the claim and let all nodes continue, unless another server has taken it over."""

    tools: BackupTools
    spec: NodeSpec
    restored: RestoreRecord
    entries: Entries = field(repr=False)  # as they were read

    def __str__(self) -> str:
        return "mark the restore as complete for all nodes"

    def apply(self, host: Host) -> None:
        keys = KvKeys(self.spec.key_prefix)
        restored = replace(self.restored, is_done=True)
        claim_index = self.entries[keys.backup_claim].index
        host.consul.transact(
            Op("cas", keys.backup_claim, json_records.dump(BackupClaim()), index=claim_index),
            Op("set", keys.restored, json_records.dump(restored)),
            Op("set", keys.backup_index, json_records.dump(self._first_index(host))),
        )

    def _first_index(self, host: Host) -> BackupIndex:
        """Store the restored file as the new cluster's first backup, and return the index.

        It counts as sent, because it came from outside the cluster.
        """
        sha256, taken_at = self.restored.sha256, self.restored.taken_at
        name = backup_names.file_name(self.spec.cluster, taken_at, sha256)
        path = paths.BACKUPS / name
        host.files.make_private_directory(paths.BACKUPS)
        host.web.fetch(str(paths.RESTORE_FILES / sha256), path, sha256, lambda: None)
        first = StoredBackup(name, sha256, self.tools.size(path), is_sent=True)
        return BackupIndex((first,), taken_at=taken_at, sent_at=taken_at)


@frozen_dataclass
class SetRecord:
    """Write one of the cluster's keys in Consul unconditionally, without compare-and-set."""

    key: str
    value: str
    reason: str

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        host.consul.transact(Op("set", self.key, self.value))
