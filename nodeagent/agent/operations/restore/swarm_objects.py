"""Restores one service, secret, config or network from a cluster backup into a running Swarm.

Existing objects are left unchanged. A service is restored together with the objects that it uses,
if the Swarm lacks them. A job, or a service that had finished, comes back retired.
"""

from __future__ import annotations

import base64
import copy
from collections.abc import Callable
from dataclasses import dataclass

from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.raft_store import SwarmStore
from nodeagent.machine.swarm.services import SwarmService, with_constraints
from nodeagent.shared import jobs
from nodeagent.shared.backups import holds
from nodeagent.shared.backups.contents import Backup, index_by_name
from nodeagent.shared.records.job_records import JobResult
from nodeagent.shared.records.release_records import RELEASE_LABEL, listed_services
from nodeagent.shared.reports.backup_list import format_minute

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
    kind: str,
    name: str,
    backup: Backup,
    tools: BackupTools,
    report: Callable[[str], None],
    *,
    new_name: str = "",
    is_held: bool = False,
) -> None:
    """Create an object from a backup, and call `report` for each object that is created.

    With `is_held`, a service starts no task until its volumes are restored. Raises HostError.
    """
    assert backup.store is not None  # a backup without a store has no objects
    restorer = _ObjectRestorer(backup, backup.store, tools.swarm_contents(), tools, report, is_held)
    restorer.ensure_object(kind, name, new_name)


@dataclass
class _ObjectRestorer:
    """Creates objects from a backup, starting with the objects that they depend on."""

    backup: Backup
    store: SwarmStore
    present: JsonObject  # the Swarm's objects, as `BackupTools.swarm_contents` lists them
    tools: BackupTools
    report: Callable[[str], None]
    is_held: bool

    def ensure_object(self, kind: str, name: str, new_name: str = "") -> str:
        """Return the id that an object has in the Swarm, after creating it if it is missing."""
        existing = index_by_name(self.present, kind).get(new_name or name)
        if existing is not None:
            return _object_id(existing)
        saved = self.backup.objects_by_name(kind)[name]
        registry_auth = ""
        if kind == "network":
            definition = self._network_definition(saved)
        elif kind == "service":
            definition = self._service_definition(self._without_another_run(SwarmService(saved)))
            registry_auth = self.store.registry_auth(_object_id(saved))
        else:
            data = base64.b64encode(self.store.data(kind, _object_id(saved))).decode()
            definition = {**saved["Spec"], "Data": data}
        name = new_name or name
        id_ = self.tools.swarm_create(kind, {**definition, "Name": name}, registry_auth)
        self.present[kind] = [*self.present[kind], {"ID": id_, "Name": name}]
        self.report(
            f"{kind} {name} is back, as it was on {format_minute(self.backup.manifest.taken_at)}"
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

    def _without_another_run(self, service: SwarmService) -> JsonObject:
        """Return a service's spec; if it is meant to run once and has, a spec without tasks."""
        if service.is_retired or not (service.is_job or jobs.runs_once(service)):
            return service.spec
        if service.is_swarm_job and not (service.is_global or self._is_deployed(service)):
            # It keeps its mode, or Docker's client could not deploy it again.
            mode = {"ReplicatedJob": {"MaxConcurrent": 0, "TotalCompletions": 0}}
            return {**service.spec, "Mode": mode}
        completed, replicas = self.store.completed_replicas(service.id)
        if service.is_swarm_job:  # the store also has the tasks of its earlier runs
            completed = service.completed_tasks
        wanted = max(replicas, 1) if service.is_global else service.replicas
        has_succeeded = 0 < wanted <= completed and not service.running_tasks
        if not (has_succeeded or service.is_job):
            return service.spec
        error = "" if has_succeeded else "it had not succeeded when the backup was taken"
        return jobs.spec_with_result(service, JobResult(error, min(completed, wanted), wanted))

    def _is_deployed(self, service: SwarmService) -> bool:
        """Whether a release in the backup lists a service."""
        specs = [each["Spec"] for each in self.backup.objects_by_name("config").values()]
        releases = [each for each in specs if RELEASE_LABEL in (each.get("Labels") or {})]
        return any(service.name in listed_services(each.get("Data", "")) for each in releases)

    def _service_definition(self, saved: JsonObject) -> JsonObject:
        """Return a service's spec with the current ids of its secrets, configs and networks.

        Missing objects are created.
        """
        service = SwarmService.with_spec(saved)
        constraints = holds.other_constraints(service)
        if self.is_held and not service.is_job:
            constraints.append(holds.constraint(service.name))
        definition = copy.deepcopy(with_constraints(service, constraints))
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
