"""Has all nodes back up their volumes now, for `backup --now`, and follows the records."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.core.errors import HostError
from nodeagent.machine import polling
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec

POLL_S = 0.5
START_TIMEOUT_S = 120.0  # for a node to begin; it may be paused, or its agent may not run
OUTAGE_TIMEOUT_S = 60.0  # for Consul to answer again


def back_up_now(spec: NodeSpec, host: Host) -> list[str]:
    """Have all nodes back up their volumes; return a line for each thing that has gone wrong."""
    records = ClusterRecords.read(spec, host)
    requested_at = int(max(host.clock.now(), records.requested_at + 1))
    host.consul.transact(Op("set", records.keys.volumes_requested, str(requested_at)))
    members = {member.name for member in host.consul.members() if member.alive}
    for waited_s, records in poll(spec, host):
        reports = {name: node.report for name, node in records.nodes.items()}
        begun = {name for name, each in reports.items() if each.requested_at >= requested_at}
        is_running = any(report.is_running for report in reports.values())
        if not is_running and (members <= begun or waited_s > START_TIMEOUT_S):
            break
    lines = [f"{name}: it has not begun; see its status" for name in sorted(members - begun)]
    for name in sorted(begun):
        report = reports[name]
        lines += [f"{name}: {failure}" for failure in report.failures(name)]
        if not report.error:
            for volume in report.volumes:
                lines += [f"{volume.name} on {name}: {problem}" for problem in volume.problems]
    return lines


def poll(spec: NodeSpec, host: Host) -> Iterator[tuple[float, ClusterRecords]]:
    """Yield the records for ever, with the time that has passed. An election is waited out."""
    answered_s = 0.0
    for waited_s in polling.attempts(host.clock, interval_s=POLL_S):
        try:
            records = ClusterRecords.read(spec, host)
        except HostError:
            if waited_s - answered_s > OUTAGE_TIMEOUT_S:
                raise
            continue
        answered_s = waited_s
        yield waited_s, records
