"""The keys that the cluster uses in Consul's KV store, and helpers to read and write them."""

from __future__ import annotations

import dataclasses
import re
import typing
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Entries
from nodeagent.machine.protocols import Host
from nodeagent.spec.keys import KEY_PREFIX
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class KvKeys:
    """The cluster's keys in Consul's KV store. The ACL policies control access to them."""

    prefix: str

    @property
    def cluster(self) -> str:
        """The cluster's name, which by default is also the name of its directory."""
        return self.prefix.split("/")[-2]

    def readable(self, node: str, *, is_server: bool) -> tuple[str, ...]:
        """Return the prefixes of all keys that a node may read.

        If workers asked for more, Consul would have to filter all other nodes' keys for each one.
        """
        if is_server:
            return (self.prefix,)
        own_prefixes = (self.node_prefix(node), self.first_token_request(node), self.restart_lock)
        return (f"{self.prefix}worker/", *own_prefixes)

    def node_of(self, key: str) -> str:
        """Return the name in a key below `nodes/` or `enrol/`; "" for any other key."""
        folder, _, rest = key.removeprefix(self.prefix).partition("/")
        return rest.partition("/")[0] if folder in ("nodes", "enrol") else ""

    @property
    def server_secrets(self) -> str:
        """The servers' secrets; the key exists from the first rotation on."""
        return f"{self.prefix}secrets/state"

    @property
    def worker_secrets(self) -> str:
        """The part of the servers' secrets that workers need."""
        return f"{self.prefix}worker/secrets"

    @property
    def ingress_services(self) -> str:
        """The services that the Swarm publishes on every node."""
        return f"{self.prefix}worker/published"

    @property
    def loopback_ports(self) -> str:
        """The published ports that must answer only on 127.0.0.1, separated by spaces."""
        return f"{self.prefix}worker/loopback-ports"

    @property
    def update_slot(self) -> str:
        """Which node is being updated. Servers write it, and all nodes read it."""
        return f"{self.prefix}worker/updates"

    @property
    def drained_nodes(self) -> str:
        """The nodes that were drained or paused manually; workers cannot see that in the Swarm."""
        return f"{self.prefix}worker/set-aside"

    @property
    def local_data(self) -> str:
        """The services that could start away from their data: see agent/steps/disruption.py."""
        return f"{self.prefix}worker/local-data"

    @property
    def unschedulable_tasks(self) -> str:
        """Only in a restored backup of 0.2.0. It quotes errors to workers, so it is deleted."""
        return f"{self.prefix}worker/stranded"

    @property
    def service_failures(self) -> str:
        """The failing services, and the servers' requests for task reports."""
        return f"{self.prefix}worker/service-failures"

    @property
    def served(self) -> str:
        """The services whose tasks have accepted connections: see listener_records.py."""
        return f"{self.prefix}services/served"

    @property
    def silent_services(self) -> str:
        """The services whose tasks no longer accept connections."""
        return f"{self.prefix}worker/silent-services"

    @property
    def releases(self) -> str:
        """The prefix of the releases of nodeagent that servers offer to all nodes."""
        return f"{self.prefix}worker/releases/"

    @property
    def mtu(self) -> str:
        """The smallest MTU of any node, where that is below 1500."""
        return f"{self.prefix}worker/mtu"

    @property
    def backups(self) -> str:
        """The prefix of `backup_index` and `restored`: see backup_records.py."""
        return f"{self.prefix}worker/backups/"

    @property
    def backup_index(self) -> str:
        return f"{self.backups}index"

    @property
    def restored(self) -> str:
        return f"{self.backups}restored"

    @property
    def backup_errors(self) -> str:
        """The errors of the failures in `backup_index`, which workers must not read."""
        return f"{self.prefix}backup-errors"

    @property
    def backed_up_services(self) -> str:
        """The services that the Swarm should have: see shared/backups/backed_up_services.py."""
        return f"{self.prefix}backed-up-services"

    @property
    def backup_claim(self) -> str:
        """Which server is creating, sending or restoring a backup."""
        return f"{self.prefix}backup-claim"

    @property
    def tunnels(self) -> str:
        """The phase of the encryption, and WireGuard's peers: see encryption_records.py."""
        return f"{self.prefix}worker/wireguard"

    @property
    def volume_credentials(self) -> str:
        """The credentials of the storage for volumes, which `push` writes: volume_records.py."""
        return f"{self.prefix}volumes/credentials"

    @property
    def heartbeat(self) -> str:
        """The prefix of `heartbeat_url` and `heartbeat_record`: see heartbeat_records.py."""
        return f"{self.prefix}heartbeat/"

    @property
    def heartbeat_url(self) -> str:
        return f"{self.heartbeat}url"

    @property
    def heartbeat_record(self) -> str:
        return f"{self.heartbeat}record"

    @property
    def volumes_requested(self) -> str:
        """When the owner last requested a backup of all volumes."""
        return f"{self.prefix}volumes/requested"

    @property
    def volumes_news(self) -> str:
        """A digest that changes when a node has new work on its volumes, to wake the workers."""
        return f"{self.prefix}worker/volumes"

    @property
    def unidentified_volumes(self) -> str:
        """A digest that changes when a volume needs a new report, to wake its node."""
        return f"{self.prefix}worker/unidentified-volumes"

    @property
    def directories_news(self) -> str:
        """A value that changes with the keys about any node's directories, to wake the workers."""
        return f"{self.prefix}worker/directories"

    @property
    def awaited_volumes(self) -> str:
        """The volumes that await a restore, so that no container may mount them empty."""
        return f"{self.prefix}worker/awaited-volumes"

    @property
    def volume_locations(self) -> str:
        """Where each volume was last seen: see shared/volumes/locations.py."""
        return f"{self.prefix}volumes/locations"

    @property
    def data_locks(self) -> str:
        """The prefix of the commands' locks on stacks and volumes: see shared/volumes/locks.py."""
        return f"{self.prefix}locks/data/"

    @property
    def data_lock_serial(self) -> str:
        """Changes whenever a command takes one of `data_locks`."""
        return f"{self.data_locks}serial"

    @property
    def storage_maintenance(self) -> str:
        """The daily maintenance of the repository that holds the cluster backups."""
        return f"{self.prefix}volumes/maintenance"

    @property
    def image_maintenance(self) -> str:
        """The same for the repository that holds their images."""
        return f"{self.prefix}volumes/image-maintenance"

    @property
    def balance(self) -> str:
        """The servers' progress in rebalancing tasks: see agent/features/drain/moves.py."""
        return f"{self.prefix}swarm/balance"

    @property
    def moves(self) -> str:
        """The prefix of what the servers record about their updates of services."""
        return f"{self.prefix}swarm/moves/"

    @property
    def restart_lock(self) -> str:
        """Which node is out of service: see shared/maintenance_lock.py. All nodes may write it."""
        return f"{self.prefix}engine-restart"

    @property
    def awaited_services(self) -> str:
        """The services that a command still has to wait for: see laptop/maintenance.py."""
        return f"{self.prefix}maintenance/services"

    @property
    def services_before_update(self) -> str:
        """The services that were up when the current update slot began."""
        return f"{self.prefix}maintenance/update"

    @property
    def unfinished_reboot(self) -> str:
        """The nodes that `reboot` has yet to bring back."""
        return f"{self.prefix}maintenance/reboot"

    @property
    def lost_servers(self) -> str:
        """The servers that `recover` has removed, until others have replaced them."""
        return f"{self.prefix}maintenance/lost-servers"

    def repository(self, name: str) -> str:
        """Which volumes a machine's restic repository contains."""
        return f"{self.prefix}volumes/repositories/{name}"

    def registry_logins(self, restore_id: str) -> str:
        """What the target of a move needs to pull its services' images, until it has done so."""
        return f"{self.prefix}volumes/logins/{restore_id}"

    def volume_restore(self, restore_id: str) -> str:
        """Which volumes a node should restore, or has restored."""
        return f"{self.prefix}volumes/wanted/{restore_id}"

    def tunnel_report(self, node: str) -> str:
        """This node's public key for WireGuard, and its phase."""
        return f"{self.node_prefix(node)}wireguard"

    def node_volumes(self, node: str) -> str:
        """This node's report on the backups of its volumes."""
        return f"{self.node_prefix(node)}volumes"

    def local_volumes(self, node: str) -> str:
        """The volumes that this node has, and the plain containers that write to them."""
        return f"{self.node_prefix(node)}local-volumes"

    def recorded_directories(self, node: str) -> str:
        """The bind mounts whose live copy this node has, which a worker cannot read as labels."""
        return f"{self.node_prefix(node)}recorded-directories"

    def directory_checks(self, node: str) -> str:
        """The prefix of the questions whether a command may replace directories of this node."""
        return f"{self.node_prefix(node)}directory-checks/"

    def volume_grant(self, node: str) -> str:
        """The password of this node's repository, and the other values that servers grant it."""
        return f"{self.node_prefix(node)}volume-grant"

    def move_record(self, service_id: str) -> str:
        """The last update of this service by a server (agent/features/drain/service_updates.py)."""
        return f"{self.moves}{service_id}"

    def refused_update(self, service_id: str) -> str:
        """The version of this service that the Swarm has refused to update, and why."""
        return f"{self.moves}{service_id}/refused"

    def applied_secrets(self, node: str) -> str:
        """The serial of the secrets that this node uses."""
        return f"{self.prefix}nodes/{node}/secrets"

    def server(self, node: str) -> str:
        """Exists once this node has been a server; unlike gossip, it survives a long absence."""
        return f"{self.prefix}servers/{node}"

    def release(self, node: str) -> str:
        """The release of nodeagent that this server offers to all nodes, as `VERSION SHA256`."""
        return f"{self.releases}{node}"

    def server_swarm_id(self, node: str) -> str:
        """The Swarm node id that a server writes in order to be promoted to manager."""
        return f"{self.prefix}swarm/engines/{node}"

    def unsendable_state(self, node: str) -> str:
        """This server's Engine version, while it cannot send the state: see state_transfer.py."""
        return f"{self.prefix}swarm/unsendable/{node}"

    def node_prefix(self, node: str) -> str:
        """The prefix of the keys that only this node and the servers may write."""
        return f"{self.prefix}nodes/{node}/"

    def leaving(self, node: str) -> str:
        """The phase of a node that leaves on purpose (asked | drained | left), and its Swarm id."""
        return f"{self.node_prefix(node)}leaving"

    def drain_request(self, node: str) -> str:
        """The request to drain this node: see drain_records.py."""
        return f"{self.node_prefix(node)}drain"

    def drain_status(self, node: str) -> str:
        """The progress of this node's drain request, as the servers report it."""
        return f"{self.node_prefix(node)}moved"

    def shared_storage(self, node: str) -> str:
        """This node's volumes and mount points whose data other nodes can reach too."""
        return f"{self.node_prefix(node)}shared-storage"

    def traits(self, node: str) -> str:
        """What this node publishes from its spec: see swarm_records.py."""
        return f"{self.node_prefix(node)}traits"

    def refused_labels(self, node: str) -> str:
        """Why this node has not been given a label that it has requested."""
        return f"{self.node_prefix(node)}refused-labels"

    def update_report(self, node: str) -> str:
        """This node's report of its updates: see update_records.py."""
        return f"{self.node_prefix(node)}updates"

    def task_reports(self, node: str) -> str:
        """What this node knows about the failed tasks that the servers ask about."""
        return f"{self.node_prefix(node)}task-reports"

    def listeners(self, node: str) -> str:
        """What listens in each task of this node."""
        return f"{self.node_prefix(node)}listeners"

    def diagnosis_request(self, node: str) -> str:
        """When a server has last asked this node to diagnose itself."""
        return f"{self.prefix}worker/diagnose/{node}/asked"

    def diagnosis(self, node: str) -> str:
        """This node's answer to `diagnosis_request`."""
        return f"{self.node_prefix(node)}diagnosis"

    def timeline(self, node: str) -> str:
        """How long each part of this node's last boot took."""
        return f"{self.node_prefix(node)}timeline"

    def changes(self, node: str) -> str:
        """The last changes of this node, as text for people."""
        return f"{self.node_prefix(node)}changes"

    def peer_digest(self, role: str) -> str:
        """The digest of a healthy node of this role, for its peers. Servers write it."""
        return f"{self.prefix}worker/sketch" if role == "worker" else f"{self.prefix}servers-sketch"

    def offered_digest(self, node: str) -> str:
        """Where a worker writes its own digest, for a server to publish."""
        return f"{self.node_prefix(node)}sketch"

    def absence(self, node: str) -> str:
        """For how long this node has been observed to be gone."""
        return f"{self.prefix}gone/{node}"

    def first_token_request(self, node: str) -> str:
        """Where a new worker requests its token; anyone with workers' user-data can write it."""
        return f"{self.prefix}enrol/{node}"

    def next_token_request(self, node: str) -> str:
        """Where a node requests its next token; nobody else can write there."""
        return f"{self.prefix}nodes/{node}/token"

    def engine_request(self, node: str) -> str:
        """Where a worker requests its Engine's certificate; nobody else can write there."""
        return f"{self.prefix}nodes/{node}/engine"


def keys_of(cluster: str) -> KvKeys:
    return KvKeys(KEY_PREFIX.format(cluster))


def records_below(
    entries: Entries, prefix: str, record_type: type[json_records.Record]
) -> Iterator[json_records.Record]:
    """Yield the valid records in the keys with this prefix."""
    for key, entry in entries.items():
        record = json_records.parse(record_type, entry.value) if key.startswith(prefix) else None
        if record is not None:
            yield record


def readable_entries(spec: NodeSpec, host: Host) -> Entries:
    """Return all keys that this node may read, with one request.

    Until the next change, the round's cache then serves any one of them.
    """
    keys = KvKeys(spec.key_prefix)
    return host.consul.get(*keys.readable(host.network.hostname(), is_server=spec.is_server))


# -- Records that workers read

#: The name or id of a node, service, task or volume; a port or a subnet; a digest; a reason code.
Name = Annotated[str, "name"]

_NAME = re.compile(r"[\w.-]{0,253}|[0-9a-f.:]{1,45}/\w{1,4}", re.ASCII)


def is_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None


def to_json(record: object) -> Any:
    """Return a record as `json_records.to_json` does, with "" for each invalid `Name`.

    Root on any worker can read the keys below `worker/`, and no filter finds every password in a
    text. So a record there may contain only numbers, booleans, `Literal`s and `Name`s, which cannot
    hold a command, an error or a program's output. Raises TypeError if its type has a field for
    free text, such as a plain `str`.
    """
    return json_records.to_json(_names_only(type(record), record))


def _names_only(annotation: Any, value: Any) -> Any:
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if annotation == Name:
        return value if is_name(value) else ""
    if annotation in (int, float, bool) or (origin is Literal and value in arguments):
        return value
    if origin is Annotated:
        return _names_only(arguments[0], value)
    if origin is tuple:
        return tuple(_names_only(arguments[0], item) for item in value)
    if origin is Mapping:
        key_type, item_type = arguments
        return {_names_only(key_type, key): _names_only(item_type, value[key]) for key in value}
    if dataclasses.is_dataclass(annotation):
        fields = typing.get_type_hints(annotation, include_extras=True).items()
        members = {name: _names_only(hint, getattr(value, name)) for name, hint in fields}
        return dataclasses.replace(value, **members)
    raise TypeError(f"a record for workers cannot have a field of type {annotation}")
