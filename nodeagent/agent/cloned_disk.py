"""What is put right at boot, before any daemon starts with state that is not this machine's.

nodeagent-identity.service runs it, before the Engines, Consul and the agent. Two things can have
happened to a machine while it was off:

- Its disk is a copy of another machine's. Then all state by which the original is known to its
  cluster is put aside, and kept: with it, both would claim to be the same node.
- It has another address. A worker's Engine keeps the old one in its Swarm's state, and would go on
  with an address that is gone; so the new one is written there. A manager's is left as it is: it
  ends by itself where its address is gone, and the step `swarm` has it join again when the others
  can spare it.
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from nodeagent import paths
from nodeagent.converge import pause
from nodeagent.converge.changes import KEEP_MODE, MoveFile, WriteFile
from nodeagent.converge.cycle import run_cycle
from nodeagent.converge.plan import Plan, Step, change, done, wait
from nodeagent.errors import HostError, SpecError
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec, Spec
from nodeagent.steps.node import data_disks, identity, node_spec
from nodeagent.steps.node.identity import Record
from nodeagent.steps.swarm import mode

log = logging.getLogger(__name__)

# A directory, not a file or a mount of its own: what is put aside stays on its file system, where
# a rename is whole or not at all.
BESIDE = "nodeagent-aside"

# What is put aside, in this order; the record of whose state it is comes last, so that a run that
# was killed is made up for. The Engine's networks, images, volumes and containers are the owner's
# and stay.
_IN_STATE = (  # below paths.STATE
    paths.CONSUL_CONFIG.parent,
    paths.CONSUL_DATA,
    paths.CONSUL_TOKENS,
    paths.VOTER_NAMES,
    paths.SYSTEM_CONTAINERS,
    paths.NODE_TOKEN,
    paths.ENGINE_REQUEST,
    paths.ENGINE_SIGNED,
    paths.PAUSED,  # whoever paused the original meant that one
    paths.TIMELINE,
    paths.SNAPSHOTS,
    paths.RESTORING,
    paths.UPDATES,
    paths.UPDATE_SLOT,
    paths.UPDATE_REQUESTED,
    paths.DRAINED_AT_SHUTDOWN,
    paths.ADOPTED,
)
_IN_DATA_ROOT = ("swarm", "engine-id")  # of the Engine
_IN_ETC = (paths.ENGINE_KEY, paths.ENGINE_CERTIFICATE, paths.ENGINE_ENVIRONMENT, paths.DISKS)
# These stay until the Engine's data can be put aside, too: its disk may be mounted later.
_LAST = (paths.DISKS, paths.IDENTITY)


@dataclass(frozen=True)
class BootState:
    """What a machine is like before its daemons start."""

    machine: identity.IdentityState
    data_root: Path  # the Engine's
    moves: tuple[MoveFile, ...]  # what puts its state aside, if the disk was copied
    swarm: str | None  # the Engine's docker-state.json; None: it is in no native Swarm
    is_manager: bool  # of that Swarm
    disk_trouble: Plan | None = None  # why the Engine's data may not be here


def observe(spec: NodeSpec, host: Host) -> BootState:
    """Look at the machine, and at what would be moved if its disk was copied."""
    data_root = mode.data_root(host)
    possible_moves = _moves(data_root, _next_number(host))
    moves = [move for move in possible_moves if host.files.exists(move.path)]
    return BootState(
        machine=identity.look(spec, host),
        data_root=data_root,
        moves=tuple(moves),
        swarm=host.files.read(data_root / mode.SWARM_STATE),
        is_manager=host.files.exists(data_root / "swarm/raft"),
        disk_trouble=data_disks.find_trouble(data_disks.observe(host)),
    )


def _next_number(host: Host) -> str:
    """Return a number that nothing was put aside under."""
    names = host.files.names(paths.QUARANTINE)
    used_numbers = [int(name) for name in names if name.isdigit()]
    return str(max(used_numbers, default=0) + 1)


def _moves(data_root: Path, number: str) -> Iterator[MoveFile]:
    """Yield a move for each path that there may be; `number` tells this copy from earlier ones."""
    aside = paths.QUARANTINE / number
    for path in _IN_STATE:
        yield MoveFile(path, aside / path.relative_to(paths.STATE))
    for name in _IN_DATA_ROOT:
        yield MoveFile(data_root / name, data_root / BESIDE / number / name)
    for path in _IN_ETC:
        yield MoveFile(path, path.parent / BESIDE / number / path.name)
    yield MoveFile(paths.IDENTITY, aside / paths.IDENTITY.name)


def diff(spec: NodeSpec, state: BootState) -> Plan:
    """Put a copied disk's state aside, or follow a worker that has another address."""
    machine = state.machine
    try:
        is_copied = machine.copied_from(spec) is not None
        recorded = Record.parse(machine.recorded or "")
    except (ValueError, TypeError, KeyError):
        # There is no record yet, or it cannot be read: the agent's step `identity` says which.
        return done("no record says which machine this state belongs to")
    if not machine.has_machine_id:
        return done("this machine has no name yet")
    if not is_copied:
        return _follow_address(state, recorded.address)
    if machine.running:
        return wait(f"{' and '.join(machine.running)} to stop")
    if state.disk_trouble is None:
        return change(*state.moves)
    first_moves = [move for move in state.moves if move.path not in _LAST]
    return change(*first_moves) if first_moves else state.disk_trouble


def _follow_address(state: BootState, old_address: str) -> Plan:
    """Write a worker's new address where its Engine's Swarm has the old one."""
    new_address = state.machine.address
    has_moved = old_address and new_address and old_address != new_address
    is_left_alone = state.is_manager or state.machine.running
    if state.swarm is None or not has_moved or is_left_alone:
        return done("the state on this disk is this machine's")
    # It stands there alone or with a port: "10.10.0.21", "10.10.0.21:2377".
    quoted_address = rf'"{re.escape(old_address)}(?=[:"])'
    new_state = re.sub(quoted_address, f'"{new_address}', state.swarm)
    if new_state == state.swarm:
        return done(f"the Engine's Swarm does not name {old_address}")
    path = state.data_root / mode.SWARM_STATE
    return change(WriteFile(path, new_state, KEEP_MODE))


STEP = Step("before-daemons", requires=(), observe=observe, diff=diff)


def prepare(written: Spec, host: Host) -> None:
    """Do all of it; raises HostError when it could not be done.

    A paused node is left as it is, unless the pause came with another machine's disk. This never
    takes the agent's lock: the agent may be the one who waits for this.
    """
    spec = NodeSpec(written)  # only its address is needed here, and only if it can be had
    paused = pause.read(host.files)
    if paused:
        machine = identity.look(spec, host)
        if not identity.is_copied(spec, machine):
            log.warning("%s: nothing is checked", paused)
            return
    with contextlib.suppress(HostError, SpecError):  # whose disk this is can be told without
        spec = NodeSpec(node_spec.with_address(spec, host))
    cycle = run_cycle(spec, host, (STEP,), progress=lambda _result: None)
    [result] = cycle.results
    if result.state != "done":
        raise HostError("make ready", "this machine's daemons", result.message)
    log.info("%s", result.message)
