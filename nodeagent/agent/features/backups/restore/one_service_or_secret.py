"""Restores one service, secret, config or network from a backup into a running Swarm.

Objects that exist are left as they are. With a service, the objects that it uses are restored, too,
if the Swarm lacks them.
"""

from __future__ import annotations

import base64
import copy
from collections.abc import Callable
from dataclasses import dataclass

from nodeagent.core.errors import RefusedError
from nodeagent.machine.backup.protocol import BackupTools
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.raft_store import SwarmStore
from nodeagent.shared.backups.contents import Backup, index_by_name
from nodeagent.shared.reports.backup_description import format_time

_NETWORK_KEYS = (
    "Name",
    "Driver",
    "EnableIPv6",
    "Internal",
    "Attachable",
    "Ingress",
    "Labels",
    "Scope",
)
# The Swarm assigns the VXLAN id, and another network may have it by now.
_VXLAN_ID_OPTION = "com.docker.network.driver.overlay.vxlanid_list"


def create_from_backup(
    kind: str, name: str, backup: Backup, tools: BackupTools, report: Callable[[str], None]
) -> None:
    """Create an object as the backup has it; `report` gets a line for each that is created.

    Raises RefusedError if the backup lacks the object or the Swarm has it, and HostError.
    """
    present = tools.swarm_contents()
    if name in index_by_name(present, kind):
        raise RefusedError(
            f"the Swarm has a {kind} {name}: remove it first, if it is to be replaced"
        )
    if backup.store is None or name not in backup.objects_by_name(kind):
        taken = format_time(backup.manifest.taken_at)
        raise RefusedError(f"the backup from {taken} has no {kind} {name}: try an older one")
    _ObjectRestorer(backup, backup.store, present, tools, report).ensure_object(kind, name)


@dataclass
class _ObjectRestorer:
    """Creates objects of a backup, and first those that they depend on."""

    backup: Backup
    store: SwarmStore
    present: JsonObject  # what the Swarm has, as `BackupTools.swarm_contents` lists it
    tools: BackupTools
    report: Callable[[str], None]

    def ensure_object(self, kind: str, name: str) -> str:
        """Return the id that an object has in the Swarm, after creating it if it is missing."""
        existing = index_by_name(self.present, kind).get(name)
        if existing is not None:
            return _object_id(existing)
        saved = self.backup.objects_by_name(kind)[name]
        registry_auth = ""
        if kind == "network":
            definition = self._network_definition(saved)
        elif kind == "service":
            definition = self._service_definition(saved["Spec"])
            registry_auth = self.store.registry_auth(_object_id(saved))
        else:
            data = base64.b64encode(self.store.data(kind, _object_id(saved))).decode()
            definition = {**saved["Spec"], "Data": data}
        id_ = self.tools.swarm_create(kind, definition, registry_auth)
        self.present[kind] = [*self.present[kind], {"ID": id_, "Name": name}]
        self.report(
            f"{kind} {name} is back, as it was on {format_time(self.backup.manifest.taken_at)}"
        )
        return id_

    def _network_definition(self, saved: JsonObject) -> JsonObject:
        """Return the request that creates a network, without what the Swarm had assigned to it."""
        definition = {key: saved[key] for key in _NETWORK_KEYS if key in saved}
        options = saved.get("Options") or {}
        definition["Options"] = {key: options[key] for key in options if key != _VXLAN_ID_OPTION}
        if self.store.has_own_subnet(_object_id(saved)):
            definition["IPAM"] = saved["IPAM"]
        if (saved.get("ConfigFrom") or {}).get("Network"):
            definition["ConfigFrom"] = saved["ConfigFrom"]
        return definition

    def _service_definition(self, saved: JsonObject) -> JsonObject:
        """Return a service's spec with the present ids of its secrets, configs and networks.

        Those that are missing are created.
        """
        definition = copy.deepcopy(saved)
        task = definition["TaskTemplate"]
        container = task.get("ContainerSpec") or {}
        for secret in container.get("Secrets") or ():
            secret["SecretID"] = self.ensure_object("secret", secret["SecretName"])
        for config in container.get("Configs") or ():
            config["ConfigID"] = self.ensure_object("config", config["ConfigName"])
        names = {
            _object_id(network): name
            for name, network in self.backup.objects_by_name("network").items()
        }
        # Old clients put networks outside the task template, where Engine 29 ignores them.
        deprecated = definition.pop("Networks", None)
        task["Networks"] = task.get("Networks") or deprecated or []
        for attachment in task["Networks"]:
            if attachment["Target"] in names:  # `host` and `bridge` are unlisted and permanent
                attachment["Target"] = self.ensure_object("network", names[attachment["Target"]])
        return definition


def _object_id(listed: JsonObject) -> str:
    return str(listed.get("ID") or listed["Id"])
