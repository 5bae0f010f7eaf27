"""A real manager's log is listed as its API has listed it, and takes pins."""

from __future__ import annotations

from pathlib import Path

from nodeagent.machine.model import Pin
from nodeagent.machine.swarm import raft_wal
from nodeagent.machine.swarm.raft_objects import list_objects
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.pin_plan import missing_pins
from tests.unit.machine.backup.test_file_format import sample_backup


def placement_of(service: SwarmService) -> object:
    template = service.template
    return (
        (service.id, service.labels, template.labels, service.replicas, service.is_replicated),
        (template.constraints, template.max_replicas_per_node, service.update_order),
        [(each.kind, each.source, each.path, each.is_read_only) for each in template.mounts],
        [(each.volume_labels, each.driver_options) for each in template.mounts],
        [(port.mode, port.published) for port in service.ports],
    )


def test_the_log_has_the_services_that_the_api_has_listed() -> None:
    backup = sample_backup()
    assert backup.store is not None
    swarm = SwarmListing.of(list_objects(backup.store))
    assert swarm.by_name.keys() == backup.services.keys()
    for name, service in backup.services.items():
        assert placement_of(swarm.by_name[name]) == placement_of(service)
        running = swarm.running_tasks(service)
        assert running
        assert all(task.container_id and swarm.node_of(task).state == "ready" for task in running)
    assert {node.role for node in swarm.nodes} == {"manager", "worker"}
    assert all(node.name and node.description.platform.os == "linux" for node in swarm.nodes)


def test_a_pin_is_written_into_the_log_and_changes_no_task(tmp_path: Path) -> None:
    store = sample_backup().store
    assert store is not None
    raft_wal.write(tmp_path, store, "10.0.0.1:2377")
    before = SwarmListing.of(list_objects(raft_wal.read(tmp_path, "")))
    service, node = before.by_name["shop_db"], before.nodes[0]
    pin = Pin(service.name, service.id, "node.labels.here==true", 1, "here", (node.id,))
    raft_wal.rewrite(tmp_path, "10.0.0.1:2377", [pin])
    after = SwarmListing.of(list_objects(raft_wal.read(tmp_path, "")))
    assert (missing_pins(before, [pin]), missing_pins(after, [pin])) == ([pin], [])
    template = after.by_name["shop_db"].template
    assert template.constraints == [*service.template.constraints, pin.constraint]
    assert template.max_replicas_per_node == 1
    assert after.node(node.id).labels == {**node.labels, "here": "true"}
    assert [task.data for task in after.tasks] == [task.data for task in before.tasks]
