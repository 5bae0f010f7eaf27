"""The step `awaited`: no container on this node can mount a volume that awaits a restore.

The servers publish the list of these volumes, and a new node blocks them before it joins the Swarm.
The agent's sandbox cannot write to the Engine's data, so blocking.py runs in a transient unit.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field
from pathlib import Path

from nodeagent.agent.converge.changes import StartTransientUnit
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.agent.features.volumes.schedule import Blocked, blocked_names, read_blocked
from nodeagent.core import json_records, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups.backup_names import repository_name
from nodeagent.shared.records.kv_keys import KvKeys, readable_entries
from nodeagent.shared.records.volume_records import AwaitedVolume, AwaitedVolumes
from nodeagent.spec.spec import NodeSpec

JOB = StartTransientUnit(
    paths.BLOCK_VOLUMES_UNIT,
    "block the volumes that await a restore, and no others",
    (str(paths.LAUNCHER), "block-volumes"),
    ("Restart=on-failure", "RestartSec=10"),
)


@frozen_dataclass
class AwaitedState:
    """The volumes that await a restore on this node, and which of them are blocked."""

    awaited: Sequence[AwaitedVolume] = ()
    handled: Mapping[str, Blocked] = field(default_factory=dict)  # by the volume's name
    blocked: Sequence[str] = ()
    is_intact: bool = True  # `docker volume prune` removes a blocked volume, too
    is_in_swarm: bool = False
    is_job_running: bool = False


def observe(spec: NodeSpec, host: Host) -> AwaitedState:
    handled = read_blocked(host.files)
    published = None
    if spec.backups.volumes.repository:
        key = KvKeys(spec.key_prefix).awaited_volumes
        published = json_records.parse(
            AwaitedVolumes, readable_entries(spec, host).get(key, ABSENT).value
        )
    if not handled and not (published and published.volumes):
        return AwaitedState()
    info = host.engine.info()
    node_id = info.swarm.node_id if info else ""
    places = [Path(each.place) for each in handled.values() if each.has_link]
    return AwaitedState(
        _awaited_here(published or AwaitedVolumes(), host, node_id),
        handled,
        blocked_names(host.files),
        is_intact=all(place.name in host.files.names(place.parent) for place in places)
        and not any(each.is_pending for each in handled.values()),
        is_in_swarm=bool(node_id),
        is_job_running=host.systemd.unit(JOB.unit).active != "inactive",
    )


def _awaited_here(published: AwaitedVolumes, host: Host, node_id: str) -> list[AwaitedVolume]:
    node = host.network.hostname()
    repository = repository_name(node, host.files.read(paths.VOLUMES_SECRET) or "")
    return [
        volume
        for volume in published.volumes
        if volume.lost_node in ("", node) and volume.lost_repository != repository
        if node_id not in volume.exempt_nodes
    ]


def diff(_spec: NodeSpec, state: AwaitedState) -> Plan:
    if state.is_intact and state.handled.keys() == {each.source for each in state.awaited}:
        blocked = ", ".join(state.blocked)
        return done(f"no container can mount {blocked}" if blocked else "no volume is awaited")
    if not state.is_job_running:
        return change(JOB)
    awaited = f"{JOB.unit} to block the volumes that await a restore"
    return done(f"waits for {awaited}", is_pending=True) if state.is_in_swarm else wait(awaited)


def undo(_spec: NodeSpec, state: AwaitedState) -> Plan:
    return change(BlockVolumes(())) if state.handled else done("no volume is blocked")


@frozen_dataclass
class BlockVolumes:
    """Block exactly these volumes. This must run outside the agent's sandbox."""

    awaited: tuple[AwaitedVolume, ...]

    def __str__(self) -> str:
        return JOB.purpose

    def apply(self, host: Host) -> None:
        from nodeagent.agent.features.volumes.transfer import blocking
        from nodeagent.machine.volumes.containers import VolumeEngine

        blocking.update_blocks(host, VolumeEngine(), self.awaited)


STEP = Step("awaited", requires=("engine", "access"), observe=observe, diff=diff, undo=undo)
