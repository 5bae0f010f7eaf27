"""Runs `nodeagent move` on a server.

A move is a restore of a backup that the source node takes along the way
(`volume_backups/restore_coordinator.py`). This module checks the request, pins the services to
their volumes, records the move and waits for it. The agents do the rest, even if this command is
interrupted.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from dataclasses import field, replace

from nodeagent.agent.features.volume_backups import repositories, restore_coordinator
from nodeagent.agent.features.volume_backups.cluster_records import ClusterRecords
from nodeagent.agent.features.volume_backups.group_backup import MIN_FREE_BYTES
from nodeagent.agent.operations.restore import placement, volume_plan, waiting
from nodeagent.core import json_records
from nodeagent.core.errors import RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import GIB, format_size
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups import backup_volumes
from nodeagent.shared.backups.backup_names import CLUSTER_REPOSITORY
from nodeagent.shared.records.volume_records import VolumeRestore, WantedVolume
from nodeagent.shared.reports.backup_list import table
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import local_mounts
from nodeagent.shared.volumes.problems import find_problems
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class Move:
    """One move request. `run` raises UsageError, RefusedError and HostError."""

    spec: NodeSpec
    host: Host
    service: str
    node: str
    directory: str  # the cluster directory's name, for the commands in messages
    say: Callable[[str], None]
    confirm: Callable[[str], None] = lambda _question: None  # raises RefusedError on "no"
    is_plan: bool = False
    _advice: list[str] = field(default_factory=list)  # is repeated at the end

    def run(self) -> None:
        if not self.spec.is_server:
            raise RefusedError("only a server can move a service: run it on one")
        if not self.spec.backups.volumes.repository or self.spec.rehearsal:
            raise RefusedError(
                "a move copies volumes through the backup storage, and this cluster cannot write "
                "to any: set backups.volumes.repository (docs/backups.md)"
            )
        records, swarm = ClusterRecords.read(self.spec, self.host), SwarmListing.read(self.host)
        if self.service not in swarm.by_name:
            raise UsageError(f"the Swarm has no service {self.service}: see docker service ls")
        volume_plan.refuse_outdated(records.outdated(*records.nodes), self.directory)
        own = [each for each in records.restores if self.service in each.services]
        if own and (own[-1].is_unfinished or own[-1].state == "done") and self._continue(own[-1]):
            return
        move = self._plan(records, swarm)
        if move.source == self.node:
            self.say(f"{self.service} has its volumes on {self.node} already.")
            if not self.is_plan:
                waiting.until_up(self.host, (), move.services, self.directory, self.say)
            return
        self._check_nodes(move, records, swarm)
        self._say_plan(move, records, swarm)
        if not self.is_plan:
            self.confirm(f"Move {self.service} to {self.node}?")
            self._finish(self._begin(move))

    def _command(self, node: str) -> tuple[str, ...]:
        return ("nodeagent", "move", self.directory, self.service, node)

    def _continue(self, earlier: VolumeRestore) -> bool:
        """Resume an earlier move, or cancel it if the target is its source; else return False."""
        is_cancelled = earlier.is_move and earlier.is_running and self.node == earlier.source
        if not (is_cancelled or (earlier.is_move and earlier.node == self.node)):
            if earlier.is_unfinished:
                raise volume_plan.busy_error(earlier, self.directory)
            return False
        self.say(f"{self.service} is being moved from {earlier.source} to {earlier.node}.")
        if self.is_plan:
            return True
        if not is_cancelled:
            self._finish(earlier)
            return True
        self.confirm(f"Cancel that, and leave {self.service} on {self.node}?")
        records = ClusterRecords.read(self.spec, self.host)
        for each in records.restores:
            if each.id == earlier.id and each.is_running and each.state != "returning":
                for change in records.write_restore(
                    restore_coordinator.failed(each, "it was cancelled"), ""
                ):
                    change.apply(self.host)
        [ended] = waiting.until_finished(self.spec, self.host, [earlier], self.say)
        if ended.has_succeeded:
            again = shlex.join(self._command(self.node))
            raise RefusedError(f"that move was complete already. To move it back:\n  {again}")
        waiting.until_up(self.host, (), ended.services, self.directory, self.say)
        return True

    # -- Checks

    def _plan(self, records: ClusterRecords, swarm: SwarmListing) -> VolumeRestore:
        """Return the move of the service's volumes, including every service that shares one."""
        locations = records.locations(swarm)
        names = set(locations.volumes_of(swarm.by_name[self.service]))
        services = [swarm.by_name[self.service]]
        while (users := backup_volumes.users(swarm.by_name, names)) not in (services, []):
            services = users
            names |= {name for each in users for name in locations.volumes_of(each)}
        for problem in find_problems(locations, self.directory):
            if problem.kind != "stray" and names.intersection(problem.volumes):
                diagnose = shlex.join(["nodeagent", "diagnose", self.directory, problem.service])
                raise RefusedError(
                    f"{problem.message}. To see how to fix that first:\n  {diagnose}"
                )
        found = [locations.location_of(name) for name in sorted(names)]
        source = found[0].node if found and found[0] else ""
        for service in services:
            _check_movable(service, records, source)
        if not names:
            raise RefusedError(
                f"{self.service} has no local volume, so a constraint is enough to move it"
            )
        if not all(each and each.node == source for each in found):
            raise RefusedError(
                f"it is not recorded that one node has {' and '.join(sorted(names))}. A record "
                "follows within a minute after a task has started on a volume"
            )
        mounts = {
            m.source.rstrip("/"): m
            for each in services
            for m in backup_volumes.backed_up_mounts(each)
        }
        now = self.host.clock.now()
        return VolumeRestore(
            backup_volumes.new_id(now, self.node, sorted(names)),
            now,
            tuple(WantedVolume(name, mounts[name].data) for name in sorted(names)),
            tuple(service.name for service in services),
            records.repository_of(source),
            self.node,
            state="copying",
            other_nodes={
                each.name: tuple(at.swarm_id for at in found[:1] if at) for each in services
            },
            source=source,
            is_move=True,
            command=self._command(self.node),
        )

    def _check_nodes(
        self, move: VolumeRestore, records: ClusterRecords, swarm: SwarmListing
    ) -> None:
        for name in (move.node, move.source):
            if name not in records.nodes or swarm.ready_node(name) is None:
                ready = ", ".join(filter(swarm.ready_node, sorted(records.nodes)))
                raise RefusedError(f"{name} is not a ready node. These are: {ready}")
        placement.check_admitted(move, swarm)
        for service in map(swarm.by_name.__getitem__, move.services):
            if service.is_updating or (service.is_job and swarm.running_tasks(service)):
                activity = "is running" if service.is_job else "is being updated"
                raise RefusedError(f"{service.name} {activity}: run this again when that has ended")
        size = sum(_sizes(move, records).values())
        free_gib = records.nodes[move.node].free_gib
        if free_gib is not None and size + MIN_FREE_BYTES > (free_gib + 1) * GIB:
            raise RefusedError(
                f"{move.node} has less than {free_gib + 1} GiB free on Docker's disk, and needs "
                f"{format_size(size + MIN_FREE_BYTES)}: make room, or choose another node"
            )
        storage = repositories.open_storage(self.spec, self.host)
        restic = storage.repository(CLUSTER_REPOSITORY)
        repositories.prepare(self.host, restic)
        restic.try_writing()

    def _say_plan(self, move: VolumeRestore, records: ClusterRecords, swarm: SwarmListing) -> None:
        sizes = _sizes(move, records)
        rows = [(name, format_size(size) if size else "unknown") for name, size in sizes.items()]
        self.say(f"This moves from {move.source} to {move.node}:")
        for line in table([("VOLUME", "SIZE AT ITS LAST BACKUP"), *rows]):
            self.say(line)
        names = ", ".join(each.name for each in swarm.services_of(move))
        self.say(
            f"The volumes are first copied while they are in use. Then these services stop until "
            f"the last changes are copied: {names or 'none'}. They get a constraint that keeps "
            "them with their volumes."
        )
        for line in placement.stack_file_lines(move, swarm):
            self.say(line)

    # -- Running the move

    def _begin(self, move: VolumeRestore) -> VolumeRestore:
        """Record the move. It is checked again, because the confirmation may have taken hours."""
        records = ClusterRecords.read(self.spec, self.host)
        ended = []
        for each in records.restores:
            if each.state != "ended" and set(each.names) & set(move.names):
                if each.is_unfinished:
                    raise volume_plan.busy_error(each, self.directory)
                ended.append(replace(each, state="ended"))
        present = self._plan(records, SwarmListing.read(self.host))
        if (present.source, present.names) != (move.source, move.names):
            raise RefusedError("the volumes have changed since the plan: run this again")
        if missing := [name for name in (move.node, move.source) if name not in records.nodes]:
            raise RefusedError(f"{missing[0]} has gone down, so nothing was moved")
        move = replace(
            present,
            consul_id=records.nodes[move.node].consul_id,
            source_id=records.nodes[move.source].consul_id,
        )
        advice = list(placement.stack_file_lines(move, SwarmListing.read(self.host)))
        placement.pin_services(self.host, move)
        keys = records.keys
        self.host.consul.transact(
            *(Op("set", keys.volume_restore(r.id), json_records.dump(r)) for r in (*ended, move))
        )
        self._advice.extend(advice)
        return move

    def _finish(self, move: VolumeRestore, *, may_return: bool = True) -> None:
        [ended] = waiting.until_finished(self.spec, self.host, [move], self.say)
        if ended.error:
            self.say(f"The move has failed: {ended.error}")
            waiting.until_up(self.host, (), move.services, self.directory, self.say)
            again = shlex.join(move.command)
            raise waiting.RestoreFailed(
                f"{self.service} is still on {move.source}. To try again:\n  {again}"
            )
        try:
            waiting.until_up(self.host, [ended], (), self.directory, self.say)
        except waiting.ServicesNotUp as error:
            if may_return:
                self._move_back(ended, error.reasons)
            raise
        for line in self._advice:
            self.say(line)
        self.say(f"{self.service} is on {move.node}.")

    def _move_back(self, move: VolumeRestore, reasons: Sequence[str]) -> None:
        """Copy the volumes back, because a task may have written to them before it failed."""
        self.say(f"These services are not up on {move.node}, and move back:")
        for reason in reasons:
            self.say(f"  {reason}")
        back = replace(self, node=move.source, _advice=[])
        records, swarm = ClusterRecords.read(self.spec, self.host), SwarmListing.read(self.host)
        back._finish(back._begin(back._plan(records, swarm)), may_return=False)
        raise RefusedError(
            f"{self.service} did not come up on {move.node}, and runs on {move.source} again: "
            f"{'; '.join(reasons)}"
        )


def _check_movable(service: SwarmService, records: ClusterRecords, source: str) -> None:
    """Raise RefusedError if some of a service's data would stay behind."""
    shared = records.shared_storage(source)
    mounts = local_mounts(service, shared)
    if mounts and not backup_volumes.is_single(service):
        raise RefusedError(
            f"{service.name} is global or has several replicas, so it has a copy of its volumes on "
            "each of its nodes. Only the volumes of services with one task can be moved"
        )
    movable = backup_volumes.single_volumes(service, shared)
    for mount in mounts:
        if mount.source.rstrip("/") not in movable:
            fix = f"give the service the label {backup_volumes.BINDS_LABEL}=true"
            fix = "it has a template in its name" if "{{" in mount.source else fix
            raise RefusedError(f"{mount.source} of {service.name} would stay behind: {fix}")


def _sizes(move: VolumeRestore, records: ClusterRecords) -> dict[str, int]:
    """Return each volume's size at its last backup; 0 if it has none."""
    known = {each.name: each.size for each in records.nodes[move.source].report.volumes}
    return {name: known.get(name, 0) for name in move.names}
