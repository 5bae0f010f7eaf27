"""Lists the nodes, services and tasks in a Raft store, for a Swarm whose API has no leader.

Only the fields that decide where a service has data, and where it may run, are read. Their numbers
are those of moby/swarmkit, api/{objects,specs,types}.proto. All functions raise ValueError.
"""

from __future__ import annotations

from nodeagent.machine.model import JsonObject, SwarmObjects
from nodeagent.machine.swarm.protobuf import bytes_field, fields, int_field
from nodeagent.machine.swarm.raft_store import SwarmStore

_NODE_STATES = {1: "down", 2: "ready", 3: "disconnected"}
_TASK_STATES = {
    0: "new",
    64: "pending",
    192: "assigned",
    256: "accepted",
    320: "preparing",
    384: "ready",
    448: "starting",
    512: "running",
    576: "complete",
    640: "shutdown",
    704: "failed",
    768: "rejected",
    800: "remove",
    832: "orphaned",
}
_MODES = {3: "Replicated", 4: "Global", 10: "ReplicatedJob", 11: "GlobalJob"}  # by field number
_MOUNT_TYPES = {0: "bind", 1: "volume", 2: "tmpfs", 3: "npipe", 4: "cluster"}
_PROPAGATIONS = {0: "rprivate", 1: "private", 2: "rshared", 3: "shared", 4: "rslave", 5: "slave"}


def list_objects(store: SwarmStore) -> SwarmObjects:
    return SwarmObjects(
        nodes=tuple(map(_node, store.of_kind("node"))),
        services=tuple(map(_service, store.of_kind("service"))),
        tasks=tuple(map(_task, store.of_kind("task"))),
    )


def _node(node: bytes) -> JsonObject:
    spec, description = bytes_field(node, 3), bytes_field(node, 4)
    return {
        "ID": _text(node, 1),
        "Spec": {
            "Labels": _mapping(bytes_field(spec, 1), 2),
            "Role": "manager" if int_field(spec, 2) else "worker",
        },
        "Description": {
            "Hostname": _text(description, 1),
            "Platform": {"Architecture": _text(description, 2, 1), "OS": _text(description, 2, 2)},
            "Engine": {"Labels": _mapping(bytes_field(description, 4), 2)},
        },
        "Status": {
            "State": _NODE_STATES.get(int_field(node, 5, 1), "unknown"),
            "Addr": _text(node, 5, 3),
        },
    }


def _service(service: bytes) -> JsonObject:
    spec = bytes_field(service, 3)
    modes = [_MODES[number] for number, _ in fields(spec) if number in _MODES]
    container, placement = bytes_field(spec, 2, 1), bytes_field(spec, 2, 5)
    ports = [
        {
            "PublishedPort": int_field(port, 4),
            "PublishMode": "host" if int_field(port, 5) else "ingress",
        }
        for port in _repeated(bytes_field(spec, 8), 2)
    ]
    template = {
        "ContainerSpec": {
            "Labels": _mapping(container, 2),
            "Mounts": list(map(_mount, _repeated(container, 8))),
        },
        "Placement": {
            "Constraints": [each.decode() for each in _repeated(placement, 1)],
            "MaxReplicas": int_field(placement, 4),
        },
    }
    content = {
        "Name": _text(spec, 1, 1),
        "Labels": _mapping(bytes_field(spec, 1), 2),
        "Mode": {mode: {"Replicas": int_field(spec, 3, 1)} for mode in modes},
        "TaskTemplate": template,
        "UpdateConfig": {"Order": "start-first" if int_field(spec, 6, 6) else "stop-first"},
        "EndpointSpec": {"Ports": ports},
    }
    return {"ID": _text(service, 1), "Spec": content}


def _mount(mount: bytes) -> JsonObject:
    driver = bytes_field(mount, 6, 3)
    return {
        "Type": _MOUNT_TYPES.get(int_field(mount, 1), "unknown"),
        "Source": _text(mount, 2),
        "Target": _text(mount, 3),
        "ReadOnly": bool(int_field(mount, 4)),
        "BindOptions": {"Propagation": _PROPAGATIONS.get(int_field(mount, 5, 1), "")},
        "VolumeOptions": {
            "Labels": _mapping(bytes_field(mount, 6), 2),
            "DriverConfig": {"Name": _text(driver, 1), "Options": _mapping(driver, 2)},
        },
    }


def _task(task: bytes) -> JsonObject:
    return {
        "ID": _text(task, 1),
        "ServiceID": _text(task, 4),
        "Slot": int_field(task, 5),
        "NodeID": _text(task, 6),
        "Status": {
            "State": _TASK_STATES.get(int_field(task, 9, 2), "unknown"),
            "ContainerStatus": {"ContainerID": _text(task, 9, 5, 1)},
        },
        "DesiredState": _TASK_STATES.get(int_field(task, 10), "unknown"),
    }


def _text(message: bytes, *path: int) -> str:
    return bytes_field(message, *path).decode()


def _repeated(message: bytes, field: int) -> list[bytes]:
    values = [value for number, value in fields(message) if number == field]
    return [value for value in values if isinstance(value, bytes)]


def _mapping(message: bytes, field: int) -> dict[str, str]:
    return {_text(entry, 1): _text(entry, 2) for entry in _repeated(message, field)}
