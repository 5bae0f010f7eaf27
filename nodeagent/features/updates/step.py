"""The step `updates`: this node is updated in its turn, if the spec asks for updates.

What apt and the like have to do runs in nodeagent-update.service, outside of the agent's sandbox;
`features/updates/job.py` is what it runs. This step starts it, every few hours to look for updates,
and in the node's turn to make them. Then it reboots the machine if an update needs that, and tells
the servers how it went. `turns.py` is the acting server's part: whose turn it is.

An Engine must not be restarted outside of its node's turn. So two files keep other programs from
it, as their manuals have it: unattended-upgrades, and needrestart. The latter is also kept from
nodeagent-update.service, which it would restart in the middle of an update of libc or Python.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from nodeagent import __version__, paths
from nodeagent.converge.changes import Change, Reboot, RemoveFile, StartUnitNoBlock, WriteFile
from nodeagent.converge.cluster_changes import DeleteKeys, UpdateRecord
from nodeagent.converge.plan import Plan, Step, change, done, wait
from nodeagent.features.updates import maintenance_window, rolling_update
from nodeagent.features.updates.rolling_update import TurnsState
from nodeagent.machine.model import ABSENT, Entry, Unit
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.node import service_prerequisites
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.records.update_records import Report, Turn, Work

LOOK_S = 6 * 3600  # between two looks for updates
RETRY_S = 600  # after one that has failed

#: Packages whose update restarts an Engine, in Debian, Ubuntu and from Docker.
ENGINE_PACKAGES = (
    "docker.io",
    "docker-ce",
    "docker-ce-cli",
    "docker-cli",
    "containerd",
    "containerd.io",
    "containerd-stable",  # of newer Ubuntu, as the next but one
    "runc",
    "runc-stable",
)
_REASON = f"Put here by nodeagent, for `updates` in {paths.SPEC}; `nodeagent reset` removes it."
_PATTERNS = "".join(f'    "^{package.replace(".", "[.]")}$";\n' for package in ENGINE_PACKAGES)
#: The files, each with its text, by the file or directory that shows that somebody reads it.
GUARDS: Mapping[Path, tuple[Path, str]] = {
    Path("/usr/bin/unattended-upgrade"): (
        paths.UNATTENDED_UPGRADES,
        f"// {_REASON}\n"
        f"Unattended-Upgrade::Package-Blacklist {{\n{_PATTERNS}}};\n"
        'Unattended-Upgrade::Automatic-Reboot "false";\n',
    ),
    paths.NEEDRESTART.parent: (
        paths.NEEDRESTART,
        f"# {_REASON}\n"
        "$nrconf{override_rc}{qr(^(docker|containerd|nodeagent-engine)\\.service$)} = 0;\n"
        "$nrconf{override_rc}{qr(^nodeagent-update\\.service$)} = 0;\n",
    ),
}


@dataclass(frozen=True)
class UpdatesState:
    """What this node knows of its updates; the rest is read only where the spec asks for them."""

    node: str
    guards: Mapping[Path, str | None]  # the text of each file in GUARDS that somebody reads
    is_known: bool  # there are files of earlier updates
    now: float = 0.0  # in s since 1970
    work: Work = Work()
    told_turn: str = ""  # the number of the turn that the unit was started for
    request: str = ""  # what `nodeagent update --now` has left for the servers
    unit: Unit = Unit("loaded", "inactive")  # nodeagent-update.service
    unit_age_s: float = 0.0  # since its last start
    journal: tuple[str, ...] = ()
    boot_id: str = ""
    is_going_down: bool = False
    engine: Unit = Unit("loaded", "active")
    engine_journal: tuple[str, ...] = ()
    is_restart_pending: bool = False  # the Engine has yet to be restarted for its options
    turn: Turn = Turn()
    release: str = ""  # the nodeagent that this server has for all nodes, as `VERSION SHA256`
    entries: Mapping[str, Entry] = field(default_factory=dict)  # what stands in Consul of this node
    turns: TurnsState | None = None  # on the acting server


def observe(spec: NodeSpec, host: Host) -> UpdatesState:
    files = host.files
    node = host.network.hostname()
    guards = {}
    for reader, (path, _) in GUARDS.items():
        if files.exists(reader) or files.exists(path):
            guards[path] = files.read(path)
    is_known = files.exists(paths.UPDATES)
    if spec.updates.window is None:
        return UpdatesState(node, guards, is_known)
    keys = Keys(spec.key_prefix)
    unit, journal = service_prerequisites.look(paths.UPDATE_UNIT, host)
    engine, engine_journal = service_prerequisites.look(paths.ENGINE_UNIT, host)
    turn_entry = host.consul.get(keys.update_turn).get(keys.update_turn, ABSENT)
    return UpdatesState(
        node=node,
        guards=guards,
        is_known=is_known,
        now=host.clock.now(),
        work=Work.parse(files.read(paths.UPDATES)),
        told_turn=files.read(paths.UPDATE_SLOT) or "",
        request=files.read(paths.UPDATE_REQUESTED) or "",
        unit=unit,
        unit_age_s=host.clock.monotonic() - unit.began_s,
        journal=journal,
        boot_id=(files.read(paths.BOOT_ID) or "").strip(),
        is_going_down=files.exists(paths.REBOOT_REQUESTED),
        engine=engine,
        engine_journal=engine_journal,
        is_restart_pending=files.exists(paths.ENGINE_RESTART_PENDING),
        turn=Turn.parse(turn_entry.value),
        release=_own_release(spec, host),
        entries=host.consul.get(keys.updates(node), keys.release(node)),
        turns=rolling_update.observe(spec, host) if engine.is_active else None,
    )


def _own_release(spec: NodeSpec, host: Host) -> str:
    """Return what this server has for all nodes; "" on a worker, and where nobody wants it."""
    if not spec.is_server or "nodeagent" not in spec.updates.packages:
        return ""
    digest = (host.files.read(paths.RELEASE_DIGEST) or "").strip()
    return f"{__version__} {digest}" if digest else ""


def diff(spec: NodeSpec, state: UpdatesState) -> Plan:
    changes = _guard(spec, state)
    if spec.updates.window is None:
        changes += _forget(spec, state)
        return change(*changes) if changes else done("updates are left to you")
    if state.turns is not None:
        changes += rolling_update.plan(spec, state.turns)
    changes += _tell(spec, state)
    if changes:
        return change(*changes)
    return _take_turn(spec, state) or _look(state) or _summary(spec, state)


def _guard(spec: NodeSpec, state: UpdatesState) -> list[Change]:
    """Have the files of GUARDS there, or gone where the spec asks for no updates."""
    wanted = dict(GUARDS.values()) if spec.updates.window is not None else {}
    changes: list[Change] = []
    for path, text in state.guards.items():
        if path in wanted and text != wanted[path]:
            changes.append(WriteFile(path, wanted[path], 0o644))
        if path not in wanted and text is not None:
            changes.append(RemoveFile(path))
    return changes


def _forget(spec: NodeSpec, state: UpdatesState) -> list[Change]:
    """Take back what this node has told the servers; its own file goes last."""
    if not state.is_known:
        return []
    keys = Keys(spec.key_prefix)
    own_keys = [keys.updates(state.node)]
    if spec.is_server:
        own_keys.append(keys.release(state.node))
    reason = "tell the servers that this node is not to be updated any more"
    return [
        DeleteKeys(tuple(own_keys), reason),
        RemoveFile(paths.UPDATE_SLOT),
        RemoveFile(paths.UPDATE_REQUESTED),
        RemoveFile(paths.UPDATES),
    ]


def _tell(spec: NodeSpec, state: UpdatesState) -> list[Change]:
    """Tell the servers what is due here, how the last turn ended, and what this server has."""
    if state.request and state.turn.requests.get(state.node) == state.request:
        return [RemoveFile(paths.UPDATE_REQUESTED)]
    keys = Keys(spec.key_prefix)
    changes: list[Change] = []
    report = state.entries.get(keys.updates(state.node), ABSENT)
    text = _report(spec, state).dump()
    if report.value != text:
        reason = "tell the servers of this node's updates"
        changes.append(UpdateRecord(keys.updates(state.node), text, report.index, reason))
    release = state.entries.get(keys.release(state.node), ABSENT)
    if spec.is_server and release.value != state.release:
        reason = "tell all nodes which nodeagent this server has"
        changes.append(UpdateRecord(keys.release(state.node), state.release, release.index, reason))
    return changes


def _report(spec: NodeSpec, state: UpdatesState) -> Report:
    work = state.work
    due = work.due
    if _needs_reboot(spec, state):
        due = (*due, "reboot")
    ended = work.turn
    error = _error_of(work, work.turn)
    if _is_own_turn(state):
        error = _error_of(work, state.turn.number) or _failure(state)
        is_over = work.turn >= state.turn.number and not _is_under_way(spec, state)
        ended = state.turn.number if is_over or error else state.turn.number - 1
    return Report(
        due=due,
        stops_containers=work.stops_containers or "reboot" in due,
        is_open=maintenance_window.is_open(spec.updates.window or "never", state.now),
        request=state.request,
        look=_last_look(state),
        ended=ended,
        error=error,
    )


def _last_look(state: UpdatesState) -> int:
    """Return the last `Turn.look` that this node has followed, or could not."""
    return state.turn.look if state.unit.has_failed else state.work.look


def _error_of(work: Work, turn: int) -> str:
    """Return why the updates of a turn failed; "" if they did not, or have yet to be made."""
    has_ended = bool(work.history) and work.history[-1].turn == turn
    return work.history[-1].error if has_ended else ""


def _is_own_turn(state: UpdatesState) -> bool:
    """Whether this node is to update itself now."""
    return state.turn.node == state.node and state.turn.phase == "update"


def _needs_reboot(spec: NodeSpec, state: UpdatesState) -> bool:
    is_of_this_boot = bool(state.boot_id) and state.work.reboot_in == state.boot_id
    return is_of_this_boot and spec.updates.reboot == "needed"


def _is_under_way(spec: NodeSpec, state: UpdatesState) -> bool:
    """Whether something of the turn is left, after the unit has made its updates."""
    is_engine_up = state.engine.is_active and not state.is_restart_pending
    return _needs_reboot(spec, state) or state.is_going_down or not is_engine_up


def _failure(state: UpdatesState) -> str:
    """Return why this node cannot end its turn by itself; "" where nothing speaks against it."""
    last_line = ""
    if state.told_turn == str(state.turn.number) and state.unit.has_failed:
        last_line = f": {state.journal[-1]}" if state.journal else ""
        return f"{paths.UPDATE_UNIT} fails{last_line}"
    has_tried = state.work.turn >= state.turn.number
    if has_tried and state.engine.active == "failed":
        last_line = f": {state.engine_journal[-1]}" if state.engine_journal else ""
        return f"{paths.ENGINE_UNIT} does not start{last_line}"
    return ""


def _take_turn(spec: NodeSpec, state: UpdatesState) -> Plan | None:
    """Do what is next in this node's turn; None where it has none, or has ended it."""
    if state.turn.node != state.node or state.turn.phase not in ("drain", "update"):
        return None
    if state.turn.phase == "drain":
        return wait("this node's tasks to move to others, before it is updated")
    if _report(spec, state).ended >= state.turn.number:
        return None
    if state.is_going_down:
        return wait("the reboot")
    if state.work.turn < state.turn.number:
        number = str(state.turn.number)
        begin = StartUnitNoBlock(paths.UPDATE_UNIT, "it is this node's turn to be updated")
        if state.told_turn != number:
            return change(WriteFile(paths.UPDATE_SLOT, number, 0o600), begin)
        if state.unit.active == "inactive":  # it was looking for updates, or the power was cut
            return change(begin)
        return wait("this node's updates to be made")
    if state.unit.active == "activating":  # it has noted its work, and has yet to end
        return wait("this node's updates to be made")
    if _needs_reboot(spec, state):
        return change(Reboot(paths.REBOOT_REQUESTED, "its updates need that"))
    return wait("the Engine to run after its update")


def _look(state: UpdatesState) -> Plan | None:
    """Look for updates every few hours, and when the servers ask for it; None otherwise."""
    if state.unit.active == "activating":
        return None
    if _last_look(state) < state.turn.look:
        return change(
            StartUnitNoBlock(paths.UPDATE_UNIT, "look for updates, as somebody wants them now")
        )
    pause_s = RETRY_S if state.work.trouble else LOOK_S
    if state.now - state.work.looked < pause_s:
        return None
    if state.unit.began_s and state.unit_age_s < RETRY_S:
        return None
    return change(StartUnitNoBlock(paths.UPDATE_UNIT, "look for updates"))


def _summary(spec: NodeSpec, state: UpdatesState) -> Plan:
    """Say what is due here, and whose turn it is."""
    turn = state.turn
    due = _report(spec, state).due
    sentences = [f"due here: {', '.join(due)}" if due else "none is due here"]
    if state.work.trouble:
        sentences = [f"none is known: {state.work.trouble}"]
    notice = f"updates have stopped: {turn.trouble}" if turn.trouble else ""
    if notice:
        sentences.append(notice)
    elif turn.node:
        sentences.append(f"{turn.node} is updated now")
    is_acting_soon = state.turns is not None and bool(turn.node)
    return done("; ".join(sentences), is_pending=is_acting_soon, notice=notice)


def undo(_spec: NodeSpec, state: UpdatesState) -> Plan:
    """Take back the two files."""
    changes = [RemoveFile(path) for path, text in state.guards.items() if text is not None]
    return change(*changes) if changes else done("no package is kept from restarting an Engine")


STEP = Step("updates", requires=("access",), observe=observe, diff=diff, undo=undo, is_vital=False)
