"""Builds the Swarm's listing that the machines of answering_machines.py answer with."""

from __future__ import annotations

import hashlib
from typing import Any

from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.swarm.services import STACK_LABEL
from tests.unit.laptop.answering_machines import ADDRESSES, Machines
from tests.unit.shared.test_service_state import NOW, ago

CANARY = "canary-3f1b9c"


class Swarm:
    def __init__(self, machines: Machines) -> None:
        self.nodes: dict[str, Any] = {
            name: {
                "ID": name,
                "Description": {"Hostname": name},
                "Spec": {"Role": "worker", "Availability": "active", "Labels": {}},
                "Status": {"State": "ready", "Addr": address},
            }
            for name, address in ADDRESSES.items()
        }
        self.services: list[Any] = []
        self.tasks: list[Any] = []
        nodes = list(self.nodes.values())
        machines.swarm = {"nodes": nodes, "services": self.services, "tasks": self.tasks}
        machines.swarm["now"] = NOW
        machines.answers[""] = RemoteResult(0, "", "")

    def service(
        self, name: str, *nodes: str, image: str = "shop:1.0", mode: Any = None, mounts: Any = ()
    ) -> Any:
        """Add a service with a running task on each of these nodes."""
        container = {"Image": image, "Env": [f"GREETING={CANARY}"], "Mounts": list(mounts)}
        spec = {
            "Name": name,
            "Labels": {STACK_LABEL: name.partition("_")[0]} if "_" in name else {},
            "Mode": mode or {"Replicated": {"Replicas": len(nodes)}},
            "TaskTemplate": {"ContainerSpec": container},
        }
        times = {"CreatedAt": ago(7200), "UpdatedAt": ago(600)}
        service = {"ID": name, "Version": {"Index": 1}, "Spec": spec, **times}
        self.services.append(service)
        for slot, node in enumerate(nodes, 1):
            self.task(service, node, slot=0 if mode == {"Global": {}} else slot)
        return service

    def task(self, service: Any, node: str, state="running", *, slot=1, age_s=600, error="") -> Any:
        digest = hashlib.sha256(bytes([len(self.tasks)])).hexdigest()
        status = {"State": state, "Message": "started", "Err": error}
        task = {
            **{"ID": digest[:25], "ServiceID": service["ID"], "NodeID": node, "Slot": slot},
            **{"CreatedAt": ago(age_s + 1), "UpdatedAt": ago(age_s)},
            "DesiredState": "running" if state in ("running", "pending") else "shutdown",
            "Spec": service["Spec"]["TaskTemplate"],
            "Status": status | {"ContainerStatus": {"ContainerID": digest}},
        }
        self.tasks.append(task)
        return task
