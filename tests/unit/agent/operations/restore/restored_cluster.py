"""A simulated cluster whose volume has just been restored, and whose tasks follow its clock."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from nodeagent.core import json_records
from nodeagent.core.quantities import exact_time
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import meets_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.records.backup_records import RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import VolumeRestore, WantedVolume, location_label
from nodeagent.spec.spec import NodeSpec
from tests.unit.clusters.native import ready_cluster
from tests.unit.fakes import Machine

NODE = "worker21"  # which has got the volume
MOUNT = {"Type": "volume", "Source": "tables"}
RESTART_DELAY_S = 5


def service(name: str, *constraints: str, mode: Any = None, mounts: Any = ()) -> SwarmService:
    template = {
        "ContainerSpec": {"Mounts": [*mounts]},
        "Placement": {"Constraints": [*constraints]},
    }
    spec = {"Name": name, "TaskTemplate": template, "Mode": mode or {"Replicated": {"Replicas": 1}}}
    return SwarmService({"ID": name, "Spec": spec})


def database(*constraints: str, mode: Any = None) -> SwarmService:
    return service("db", *constraints, mode=mode, mounts=[MOUNT])


@dataclass
class RestoredCluster:
    """The records are as the servers and the volume's node leave them."""

    services: list[SwarmService] = field(default_factory=lambda: [database()])
    lifetimes_s: dict[str, int] = field(default_factory=dict)  # of the services whose tasks crash
    record_values: dict[str, Any] = field(default_factory=dict)  # for the RestoreRecord

    @cached_property
    def server(self) -> Machine:
        return ready_cluster().machines["server11"]

    @property
    def waited_s(self) -> float:
        return self.server.clock.now() - self.restore.at

    def start(self, *, is_rehearsal: bool = False) -> tuple[NodeSpec, Host]:
        """Write the records, and let the tasks start now; return a server."""
        server, now = self.server, self.server.clock.now()
        volumes, message = (WantedVolume("tables", MOUNT),), "tables is back"
        self.restore = VolumeRestore("1", now, volumes, ("db",), "", NODE, message=message)
        self.restore = replace(self.restore, state="done")
        restored = RestoreRecord("", 0, now, server.name, "", is_done=True, **self.record_values)
        keys = KvKeys(server.spec.key_prefix)
        server.host.consul.transact(
            Op("set", keys.restored, json_records.dump(restored)),
            Op("set", keys.volume_restore("1"), json_records.dump(self.restore)),
        )
        [node] = [each for each in server.engine.swarm_nodes() if each.name == NODE]
        server.engine.swarm_update_node(node.id, labels={location_label("tables"): "true"})
        vars(server.engine).update(
            swarm_services=lambda: self.services,
            swarm_service_tasks=lambda: [t for each in self.services for t in self._tasks(each)],
        )
        return replace(server.spec, rehearsal=is_rehearsal), server.host

    def _tasks(self, service: SwarmService) -> list[SwarmTask]:
        [node] = [each for each in self.server.engine.swarm_nodes() if each.name == NODE]
        if service.is_job or not service.replicas or not meets_constraints(service.template, node):
            return []
        tasks = []
        started_at, now = self.restore.at, self.server.clock.now()
        while started_at <= now:
            ended_at = started_at + self.lifetimes_s.get(service.name, math.inf)
            status = {"State": "running", "Message": "started"}
            if ended_at <= now:
                status |= {"State": "failed", "Err": "task: non-zero exit (1)"}
            entry = {
                "ServiceID": service.id,
                "NodeID": node.id,
                "Spec": service.template.data,
                "CreatedAt": f"{exact_time(started_at)}Z",
                "UpdatedAt": f"{exact_time(ended_at if ended_at <= now else started_at)}Z",
                "DesiredState": "shutdown" if ended_at <= now else "running",
                "Status": status,
            }
            tasks.append(SwarmTask(entry))
            started_at = ended_at + RESTART_DELAY_S
        return tasks
