"""Builds the Swarm's listings and the nodes' reports for a cluster with the volume `data`."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timezone
from typing import Any

from nodeagent.core.json_records import dump
from nodeagent.machine.model import Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.machine.volumes.listings import Volume
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.records.volume_records import (
    Location,
    LocationHistory,
    PlainContainer,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.node_report import build_report

KEYS = keys_of("demo")
NODES = ("alder", "birch", "cedar")
PIN = "node.labels.nodeagent.data.data==true"
NO_STACK = {"com.docker.stack.namespace": ""}
ORIGINAL = "100.0"  # the identity in the record, where shop_db has used the volume


def service(name, *, on=("alder",), replicas=None, labels=None, day=1, image="postgres", **mount):
    """Return a service, last deployed on `day`, and its running tasks."""
    mounts = [{"Type": "volume", "Source": "data", "Target": "/data"} | mount]
    template: Any = {"ContainerSpec": {"Image": image, "Mounts": mounts}}
    spec = {
        "Name": name,
        "Labels": {"com.docker.stack.namespace": name.partition("_")[0]} | (labels or {}),
        "Mode": {"Replicated": {"Replicas": len(on) if replicas is None else replicas}},
        "TaskTemplate": template,
    }
    time = datetime(2027, 1, day, tzinfo=timezone.utc).isoformat()
    task = {"ServiceID": name, "DesiredState": "running", "Status": {"State": "running"}}
    tasks = [
        SwarmTask(task | {"ID": f"{name}.{slot}", "Slot": slot, "NodeID": node, "Spec": template})
        for slot, node in enumerate(on, 1)
    ]
    return SwarmService({"ID": name, "Spec": spec, "CreatedAt": time, "UpdatedAt": time}), tasks


def cluster(*services, home="alder", copies=("alder",), identity=ORIGINAL, plain=(), per_node=()):
    """`home` has the label, and `plain` are the sources that a container on alder writes to."""
    labels = {name: {"nodeagent.data.data": "true"} if name == home else {} for name in NODES}
    nodes = [SwarmNode(name, name, "worker", "ready", labels=labels[name]) for name in NODES]
    record = Location(home, home, was_reported=True, identity=ORIGINAL, service_ids=("shop_db",))
    history = LocationHistory({"data": record} if home else {}, (), per_node)
    entries = {KEYS.volume_locations: Entry(dump(history), 1)}
    for name in NODES:
        created = {"data": identity} if name in copies else {}
        volumes = [Volume({"Name": each, "Driver": "local"}) for each in created]
        containers = (PlainContainer("by-hand", plain),) if plain and name == "alder" else ()
        report = replace(build_report(volumes, (), (), created, {}), containers=containers)
        entries[KEYS.local_volumes(name)] = Entry(dump(report), 1)
    tasks = [task for _, own in services for task in own]
    return Locations(SwarmListing([each for each, _ in services], tasks, nodes), KEYS, entries)
