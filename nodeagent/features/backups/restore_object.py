"""One service, secret, config or network out of a backup, into a Swarm that runs.

What is there stays as it is. A service brings along what it uses and the Swarm lacks.
"""

from __future__ import annotations

import base64
import copy
from collections.abc import Callable
from dataclasses import dataclass

from nodeagent.errors import RefusedError
from nodeagent.features.backups.contents import Backup, by_name, date
from nodeagent.machine.backup_tools import BackupTools
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm_store import SwarmStore

_OF_NETWORK = (
    "Name",
    "Driver",
    "EnableIPv6",
    "Internal",
    "Attachable",
    "Ingress",
    "Labels",
    "Scope",
)
_GIVEN_BY_SWARM = (
    "com.docker.network.driver.overlay.vxlanid_list"  # another network may have it now
)


def bring_back(
    kind: str, name: str, backup: Backup, tools: BackupTools, say: Callable[[str], None]
) -> None:
    """Raises RefusedError where the backup lacks it or the Swarm has it, and HostError."""
    present = tools.swarm_contents()
    if name in by_name(present, kind):
        raise RefusedError(
            f"the Swarm has a {kind} {name}: remove it first, if it is to be replaced"
        )
    if backup.store is None or name not in backup.named(kind):
        taken = date(backup.manifest.taken_at)
        raise RefusedError(f"the backup from {taken} has no {kind} {name}: try an older one")
    _Return(backup, backup.store, present, tools, say).id_of(kind, name)


@dataclass
class _Return:
    backup: Backup
    store: SwarmStore
    present: JsonObject
    tools: BackupTools
    say: Callable[[str], None]

    def id_of(self, kind: str, name: str) -> str:
        """Return the id that an object has now, after creating it if it is not there."""
        existing = by_name(self.present, kind).get(name)
        if existing is not None:
            return _id(existing)
        saved = self.backup.named(kind)[name]
        account = ""
        if kind == "network":
            definition = self._network(saved)
        elif kind == "service":
            definition = self._service(saved["Spec"])
            account = self.store.registry_account(_id(saved))
        else:
            data = base64.b64encode(self.store.data(kind, _id(saved))).decode()
            definition = {**saved["Spec"], "Data": data}
        id_ = self.tools.swarm_create(kind, definition, account)
        self.present[kind] = [*self.present[kind], {"ID": id_, "Name": name}]
        self.say(f"{kind} {name} is back, as it was on {date(self.backup.manifest.taken_at)}")
        return id_

    def _network(self, saved: JsonObject) -> JsonObject:
        definition = {key: saved[key] for key in _OF_NETWORK if key in saved}
        options = saved.get("Options") or {}
        definition["Options"] = {key: options[key] for key in options if key != _GIVEN_BY_SWARM}
        if self.store.has_own_subnet(_id(saved)):
            definition["IPAM"] = saved["IPAM"]
        if (saved.get("ConfigFrom") or {}).get("Network"):
            definition["ConfigFrom"] = saved["ConfigFrom"]
        return definition

    def _service(self, saved: JsonObject) -> JsonObject:
        """Return a service's spec with the ids that its secrets, configs and networks have now."""
        definition = copy.deepcopy(saved)
        task = definition["TaskTemplate"]
        container = task.get("ContainerSpec") or {}
        for secret in container.get("Secrets") or ():
            secret["SecretID"] = self.id_of("secret", secret["SecretName"])
        for config in container.get("Configs") or ():
            config["ConfigID"] = self.id_of("config", config["ConfigName"])
        names = {_id(network): name for name, network in self.backup.named("network").items()}
        # Old clients name them beside the task's template, where Engine 29 ignores them.
        deprecated = definition.pop("Networks", None)
        task["Networks"] = task.get("Networks") or deprecated or []
        for attachment in task["Networks"]:
            if attachment["Target"] in names:  # `host` and `bridge` are not listed, and never go
                attachment["Target"] = self.id_of("network", names[attachment["Target"]])
        return definition


def _id(listed: JsonObject) -> str:
    return str(listed.get("ID") or listed["Id"])
