"""The step `engine`: runs the user's Engine with the spec's options, in addition to the owner's.

`engine_state.py` observes the Engine and its files. `diff` merges the spec's options into
daemon.json, by the rules of `spec/daemon_json.py`, and refuses what this Engine does not
support. `config_rollback.py` then has the Engine run with the new file, or restores the old one.
"""

from __future__ import annotations

from nodeagent.agent.converge.changes import KEEP_MODE, RemoveFile, RestartUnit, WriteFile
from nodeagent.agent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.agent.steps.engine import config_rollback, data_root_and_storage_driver
from nodeagent.agent.steps.engine.block_unsupported_engine import (
    block_if_too_old,
    block_if_unusable,
)
from nodeagent.agent.steps.engine.engine_state import EngineState, observe
from nodeagent.agent.steps.swarm import overlay_mtu
from nodeagent.core import paths
from nodeagent.machine.docker import dockerd
from nodeagent.shared.reason_codes import ReasonCode
from nodeagent.spec import daemon_json, start_failures
from nodeagent.spec.daemon_json import EngineOptionsRecord, Options
from nodeagent.spec.spec import NodeSpec


def diff(spec: NodeSpec, state: EngineState) -> Plan:
    """Merge the spec's options into daemon.json, and have the Engine run with that file.

    Options that the Engine did not run with are rolled back first, whatever else is wrong. If the
    file has the merged options already, there is nothing to write, and
    `config_rollback.activate_file` verifies that the Engine runs with them.
    """
    unusable = block_if_unusable(state)
    if unusable is not None:
        return unusable
    try:
        record = EngineOptionsRecord.parse(state.record)
    except ValueError:
        return block(
            f"{paths.ENGINE_RECORD} does not say which options are nodeagent's",
            fix=f"rm {paths.ENGINE_RECORD}; the options in {paths.DAEMON_JSON} are then yours",
            code="options-record-damaged",
        )
    if record.rollback_reason:
        return config_rollback.roll_back(state, record)
    try:
        file_options = state.file_options
    except ValueError as error:
        return block(
            f"{paths.DAEMON_JSON} cannot be read: {error}", fix=f"correct {paths.DAEMON_JSON}"
        )
    obstacle = data_root_and_storage_driver.revert_if_unsafe(state, record) or block_if_too_old(
        state
    )
    if obstacle is not None:
        return obstacle
    new_mtu = overlay_mtu.track_interface_mtu(state.mtus)
    if new_mtu is not None:
        return change(new_mtu)
    merged = _merge_options(spec, state, record)
    if isinstance(merged, Plan):
        return merged
    if merged != file_options:
        storage_plan = data_root_and_storage_driver.check_change(state, record, merged)
        return storage_plan or config_rollback.begin_change(state, record, merged)
    if state.candidate is not None:
        return change(RemoveFile(paths.OPTIONS_CANDIDATE))
    return config_rollback.activate_file(state, record)


def _merge_options(
    spec: NodeSpec, state: EngineState, record: EngineOptionsRecord
) -> Options | Plan:
    """Return what daemon.json is to hold, or a plan that blocks if this Engine cannot have that.

    In a classic Swarm, the Engine gets `cluster-store` once Consul knows its token. The marker for
    that is gone after a reboot, so a `cluster-store` that is in the file already stays there.
    """
    file_options = state.file_options
    flags = daemon_json.parse_flags(state.unit.command)
    classic: Options = {}
    if state.mode.is_classic:
        is_in_file = file_options.get("cluster-store") == daemon_json.CLUSTER_STORE_URL
        has_store = state.store_ready or is_in_file
        classic = daemon_json.classic_swarm_options(state.address, has_store=has_store)
    has_mtu_option = dockerd.major_minor(state.version) >= overlay_mtu.MTU_OPTION_MIN_VERSION
    is_below_default = state.mtus.for_overlays < overlay_mtu.DEFAULT_MTU
    mtu = state.mtus.for_overlays if has_mtu_option and is_below_default else None
    merged = daemon_json.merge(spec.engine, state.dns, file_options, record, flags, classic, mtu)
    if merged.conflict:
        is_classic_option = merged.conflicting_key in classic
        code: ReasonCode = "classic-option-conflict" if is_classic_option else ""
        return block(merged.conflict, fix=merged.fix, code=code)
    refusal, fix = start_failures.problem_and_fix(
        merged.options,
        state.version,
        has_consul=state.has_consul,
        is_classic=state.mode.is_classic,
        flags=daemon_json.flag_values(flags),
    )
    if refusal:
        return block(refusal, fix=fix)
    return merged.options


def diff_as_found(spec: NodeSpec, state: EngineState) -> Plan:
    """Leave an adopted Engine as it is, and report which of the spec's options it lacks."""
    if state.info is None:
        return wait("docker.service to answer on its socket")
    new_mtu = overlay_mtu.track_interface_mtu(state.mtus)
    if new_mtu is not None:  # it is only recorded, so that one restart applies all options
        return change(new_mtu)
    summary = f"Docker Engine {state.info.version}, as found"
    try:
        merged = _merge_options(spec, state, EngineOptionsRecord.parse(None))
        present = state.file_options
    except ValueError:
        return done(summary)
    if isinstance(merged, Plan):
        return done(f"{summary}; it cannot have the spec's options: {merged.blocked}")
    names = ", ".join(name for name, value in sorted(merged.items()) if present.get(name) != value)
    return done(f"{summary}; later: {names}" if names else summary)


def undo(_spec: NodeSpec, state: EngineState) -> Plan:
    """Take our options out of daemon.json, restart the Engine, and remove our state files.

    If the owner's options are unchanged, the original file is restored byte for byte. A
    `data-root` or `storage-driver` from the spec stays, so that the Engine keeps its data.
    """
    if state.record is None:
        return done("the Engine has no options from nodeagent")
    try:
        record = EngineOptionsRecord.parse(state.record)
        file_options = state.file_options
    except ValueError as error:
        return block(
            f"{paths.DAEMON_JSON} or {paths.ENGINE_RECORD} cannot be read: {error}",
            fix=f"correct {paths.DAEMON_JSON}, or rm {paths.ENGINE_RECORD}; then try again",
        )
    revert = data_root_and_storage_driver.revert_if_unsafe(state, record)
    if revert is not None:
        return revert
    owner_options = daemon_json.without_our_options(file_options, record)
    if owner_options != file_options:
        return _restore_owner_options(state, owner_options)
    if state.pending_action is not None and state.unit.is_active:
        if state.pending_action.kind != "restart":
            return change(config_rollback.mark_pending("restart", state))
        if not state.is_restarted:
            return change(RestartUnit(paths.ENGINE_UNIT, f"{paths.DAEMON_JSON} changed"))
    state_files = (
        paths.ENGINE_RESTART_PENDING,
        paths.OPTIONS_CANDIDATE,
        paths.ORIGINAL_DAEMON_JSON,
        paths.ENGINE_RECORD,
    )
    return change(*(RemoveFile(path) for path in state_files))


def _restore_owner_options(state: EngineState, owner_options: Options) -> Plan:
    """Write daemon.json with only the owner's options; remove it if they had no such file."""
    restart = config_rollback.mark_pending("restart", state)
    if state.original is None and daemon_json.is_same(owner_options, {}):
        return change(restart, RemoveFile(paths.DAEMON_JSON))
    text = daemon_json.dump(owner_options)
    if state.original is not None:
        original_options = daemon_json.parse(state.original)
        if daemon_json.is_same(original_options, owner_options):
            text = state.original
    return change(restart, WriteFile(paths.DAEMON_JSON, text, KEEP_MODE))


STEP = Step(
    "engine",
    requires=("kernel", "dns", "port"),
    observe=observe,
    diff=diff,
    undo=undo,
)
