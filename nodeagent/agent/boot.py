"""Handles a cloned disk or a changed address at boot, before any daemon starts.

nodeagent-identity.service runs it before the Engines, Consul and the agent. Two things can have
happened to a machine while it was off:

- Its disk is a copy of another machine's. Then all state that identifies the original in its
  cluster is moved to a quarantine directory, and kept there. Otherwise both machines would claim to
  be the same node.
- It has another address. A worker's Engine stores the old one in its Swarm state and would keep
  using it, so the new one is written there. A manager's state is left unchanged: the manager stops
  when its address is gone, and the step `swarm` makes it rejoin when the others can spare it.

An ordinary boot skips this module: see `ordinary_boot.py`.
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Iterator
from pathlib import Path

from nodeagent.agent.converge import pause
from nodeagent.agent.converge.changes import KEEP_MODE, MoveFile, WriteFile
from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.agent.steps import identity, mounts, node_spec, swarm_mode
from nodeagent.core import paths
from nodeagent.core.errors import HostError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec, Spec

log = logging.getLogger(__name__)

# The quarantine directory for state outside paths.STATE. It is a plain directory next to that
# state, so the state stays on its file system, where a rename is atomic.
QUARANTINE_DIRECTORY_NAME = "nodeagent-aside"

# What is quarantined, in this order. The identity record comes last, so that the next run can
# finish an interrupted quarantine. The Engine's networks, images, volumes and containers are the
# owner's, and stay.
_IN_STATE = (  # below paths.STATE
    paths.CONSUL_CONFIG.parent,
    paths.CONSUL_DATA,
    paths.CONSUL_TOKENS,
    paths.VOTER_NAMES,
    paths.SYSTEM_CONTAINERS,
    paths.NODE_TOKEN,
    paths.ENGINE_REQUEST,
    paths.ENGINE_SIGNED,
    paths.PAUSED,  # the pause applied to the original
    paths.TIMELINE,
    paths.SNAPSHOTS,
    paths.SELF_TEST,
    paths.RESTORING,
    paths.BACKUP_STATE,
    paths.VOLUMES,
    paths.WIREGUARD_KEYS,
    paths.UPDATES,
    paths.UPDATE_SLOT,
    paths.UPDATE_REQUESTED,
    paths.DRAINED_AT_SHUTDOWN,
    paths.ADOPTED,
)
_IN_DATA_ROOT = ("swarm", "engine-id")  # of the Engine
_IN_ETC = (paths.ENGINE_KEY, paths.ENGINE_CERTIFICATE, paths.ENGINE_ENVIRONMENT, paths.DISKS)
# These stay until the Engine's data can be quarantined, too: its disk may be mounted later.
_LAST = (paths.DISKS, paths.IDENTITY)


@frozen_dataclass
class BootState:
    """The state of a machine before its daemons start."""

    machine: identity.IdentityState
    data_root: Path  # the Engine's data directory
    moves: tuple[MoveFile, ...]  # the moves that quarantine its state if the disk was copied
    swarm: str | None  # the Engine's docker-state.json; None: it is in no native Swarm
    is_manager: bool  # of that Swarm
    disk_problem: Plan | None = None  # why the Engine's data may not be here


def observe(spec: NodeSpec, host: Host) -> BootState:
    """Inspect the machine, and find what would be moved if its disk was copied."""
    data_root = swarm_mode.data_root(host)
    possible_moves = _quarantine_moves(data_root, _next_quarantine_number(host))
    moves = [move for move in possible_moves if host.files.exists(move.path)]
    return BootState(
        machine=identity.observe_without_daemons(spec, host),
        data_root=data_root,
        moves=tuple(moves),
        swarm=host.files.read(data_root / swarm_mode.SWARM_STATE),
        is_manager=host.files.exists(data_root / "swarm/raft"),
        disk_problem=mounts.check_missing_disks(mounts.observe(host)),
    )


def quarantined_swarms(host: Host) -> list[Path]:
    """Return the directories with the Swarm states that came with copied disks."""
    quarantine = swarm_mode.data_root(host) / QUARANTINE_DIRECTORY_NAME
    return [quarantine / number / "swarm" for number in host.files.names(quarantine)]


def _next_quarantine_number(host: Host) -> str:
    """Return a number that no earlier quarantine directory has."""
    names = host.files.names(paths.QUARANTINE)
    used_numbers = [int(name) for name in names if name.isdigit()]
    return str(max(used_numbers, default=0) + 1)


def _quarantine_moves(data_root: Path, number: str) -> Iterator[MoveFile]:
    """Yield a move for each path that may exist; `number` names the quarantine directory."""
    quarantine = paths.QUARANTINE / number
    for path in _IN_STATE:
        yield MoveFile(path, quarantine / path.relative_to(paths.STATE))
    for name in _IN_DATA_ROOT:
        yield MoveFile(data_root / name, data_root / QUARANTINE_DIRECTORY_NAME / number / name)
    for path in _IN_ETC:
        yield MoveFile(path, path.parent / QUARANTINE_DIRECTORY_NAME / number / path.name)
    yield MoveFile(paths.IDENTITY, quarantine / paths.IDENTITY.name)


def diff(spec: NodeSpec, state: BootState) -> Plan:
    """Quarantine the state of a copied disk, or update the address of a worker that has moved."""
    machine = state.machine
    try:
        is_copied = machine.copied_from(spec) is not None
        recorded = identity.IdentityRecord.parse(machine.recorded or "")
    except (ValueError, TypeError, KeyError):
        # There is no record yet, or it cannot be read: the agent's step `identity` reports which.
        return done("no record says which machine this state belongs to")
    if not machine.has_machine_id:
        return done("this machine has no machine-id yet")
    if not is_copied:
        return _plan_address_change(state, recorded.address)
    if machine.running_units:
        return wait(f"{' and '.join(machine.running_units)} to stop")
    if state.disk_problem is None:
        return change(*state.moves)
    first_moves = [move for move in state.moves if move.path not in _LAST]
    return change(*first_moves) if first_moves else state.disk_problem


def _plan_address_change(state: BootState, old_address: str) -> Plan:
    """Replace a worker's old address by the new one in its Engine's Swarm state."""
    new_address = state.machine.address
    has_moved = old_address and new_address and old_address != new_address
    is_left_alone = state.is_manager or state.machine.running_units
    if state.swarm is None or not has_moved or is_left_alone:
        return done("the state on this disk is this machine's")
    # The address occurs alone or with a port: "10.10.0.21", "10.10.0.21:2377".
    quoted_address = rf'"{re.escape(old_address)}(?=[:"])'
    new_state = re.sub(quoted_address, f'"{new_address}', state.swarm)
    if new_state == state.swarm:
        return done(f"the Engine's Swarm does not name {old_address}")
    path = state.data_root / swarm_mode.SWARM_STATE
    return change(WriteFile(path, new_state, KEEP_MODE))


STEP = Step("before-daemons", requires=(), observe=observe, diff=diff)


def prepare(written_spec: Spec, host: Host) -> None:
    """Run the step until it is done; raises HostError if it cannot finish.

    A paused node is left unchanged, unless the pause came with another machine's disk. This never
    takes the agent's lock, because the agent may be waiting for this to finish.
    """
    spec = NodeSpec(written_spec)  # only the address is needed here, and it is optional
    paused = pause.read(host.files)
    if paused:
        machine = identity.observe_without_daemons(spec, host)
        if not identity.is_copied(spec, machine):
            log.warning("%s: nothing is checked", paused)
            return
    with contextlib.suppress(HostError, SpecError):  # a copy is recognised without the address
        spec = NodeSpec(node_spec.with_address(spec, host))
    cycle = run_cycle(spec, host, (STEP,), progress=lambda _result: None)
    [result] = cycle.results
    if result.state != "done":
        raise HostError("make ready", "this machine's daemons", result.message)
    log.info("%s", result.message)
