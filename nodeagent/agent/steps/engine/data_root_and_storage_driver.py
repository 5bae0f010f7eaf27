"""Lets the spec set `data-root` and `storage-driver` only where that hides no data.

An Engine that starts with another value does not find what it had stored before. So a value is
written only if the running Engine has it already, or holds nothing. From then on it counts as the
owner's (`daemon_json_merge.our_options`): neither a later spec nor `reset` changes or removes it.
"""

from __future__ import annotations

from pathlib import Path

from nodeagent.agent.converge.plan import Plan, block
from nodeagent.agent.steps.engine import config_rollback
from nodeagent.agent.steps.engine.engine_state import EngineState
from nodeagent.agent.steps.node import check_data_mounts
from nodeagent.core import paths
from nodeagent.machine.model import EngineInfo
from nodeagent.spec import daemon_json
from nodeagent.spec.daemon_json import STORAGE_OPTIONS, EngineOptionsRecord, Options


def check_change(state: EngineState, record: EngineOptionsRecord, merged: Options) -> Plan | None:
    """Return what has to come before `merged` is written, or a block; None if it hides nothing."""
    added = _added_options(state.file_options, merged)
    if not added:
        return None
    if state.info is None:
        is_unused = state.unit.active == "inactive" and state.storage.is_data_root_empty
        if not is_unused:  # only the Engine can say what it holds, so it is started as it is
            return config_rollback.activate_file(state, record)
    else:
        added = _differing_options(added, state.info)
        contents = _describe_contents(state, state.info)
        if added and contents:
            return _block_change(added, state.info, contents)
    if "data-root" in added:
        return _check_new_data_root(state, Path(added["data-root"]))
    return None


def revert_if_unsafe(state: EngineState, record: EngineOptionsRecord) -> Plan | None:
    """Restore the old file if the Engine has stored something since the new one was written.

    Returns None if there is no such file, or if the restart that is pending for it hides nothing.
    """
    if state.info is None or not config_rollback.may_be_unread(state, record):
        return None
    try:
        good_file = daemon_json.parse(record.good_text)
    except ValueError:  # a damaged record has no file that could be restored
        return None
    added = _added_options(good_file, state.file_options)
    if _differing_options(added, state.info) and _describe_contents(state, state.info):
        return config_rollback.revert_unread_file(record)
    return None


def _added_options(old_file: Options, new_file: Options) -> Options:
    """Return the storage options that only the new file has; the merge never replaces one."""
    added_keys = [key for key in STORAGE_OPTIONS if key in new_file and key not in old_file]
    return {key: new_file[key] for key in added_keys}


def _running_options(info: EngineInfo) -> Options:
    return {"data-root": info.data_root, "storage-driver": info.storage_driver}


def _differing_options(options: Options, info: EngineInfo) -> Options:
    """Return the options for which the running Engine has another value."""
    running = _running_options(info)
    return {key: value for key, value in options.items() if value.rstrip("/") != running[key]}


def _describe_contents(state: EngineState, info: EngineInfo) -> str:
    """Return what the running Engine holds, as a list in words; "" if it holds nothing."""
    is_present_by_name = {
        "containers": info.container_count > 0,
        "images": info.image_count > 0,
        "volumes": state.storage.has_volumes,
        "Swarm membership": info.swarm.state != "inactive" or state.has_store,
    }
    return ", ".join(name for name, is_present in is_present_by_name.items() if is_present)


def _block_change(options: Options, info: EngineInfo, contents: str) -> Plan:
    key, value = next(iter(options.items()))
    running_value = _running_options(info)[key]
    return block(
        f"{key} is {value} in {paths.SPEC}, but the Engine has {running_value} and is in use "
        f"({contents}); a change would hide its data, so nothing was changed",
        fix=f"remove {key} from engine.options, or set it to {running_value}; to change it, move "
        f"the data yourself and set {key} in {paths.DAEMON_JSON}",
    )


def _check_new_data_root(state: EngineState, data_root: Path) -> Plan | None:
    """Wait or block if its disk is not mounted, or it holds the Swarm membership of some node."""
    disks = check_data_mounts.DisksState(
        mounts={data_root: state.storage.new_root_mounts},
        has_swarm_state=False,
        has_containers=False,
    )
    missing_disk = check_data_mounts.check_missing_disks(disks)
    if missing_disk is not None:
        return missing_disk
    if state.storage.new_root_has_swarm:
        return block(
            f"data-root is {data_root} in {paths.SPEC}, and that directory has the Swarm "
            "membership of a node, which may be another machine",
            fix=f"if it is this machine's, set data-root in {paths.DAEMON_JSON} and restart "
            f"docker.service; if not, move {data_root / 'swarm'} away",
        )
    return None
