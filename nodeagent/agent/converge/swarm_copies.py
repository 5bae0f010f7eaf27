"""Where a Swarm's state is stored, and the rule that keeps its last copy from being removed.

Only managers store the state: services, networks, secrets, and the labels that locate volumes.
Every change that takes it from an Engine calls `refuse_last_copy` first, whichever step or command
has planned that change.
"""

from __future__ import annotations

import calendar
import contextlib
import time
from pathlib import Path

from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.machine.model import CommandWord
from nodeagent.machine.protocols import Host
from nodeagent.spec import daemon_json

MEMBERSHIP_FILE = "docker-state.json"  # exists while the Engine is in a Swarm
COPY_TIME_FORMAT = "%Y-%m-%dT%H%M%SZ"  # of the directories in paths.RECOVERY_COPIES
LAST_COPY = "this node has the Swarm's state, and no other manager of that Swarm answers"


def data_root(host: Host) -> Path:
    """Return where this machine's Engine keeps its data.

    `nodeagent image` also calls it for the image that it prepares, where no service manager runs.
    """
    command: tuple[CommandWord, ...] = ()
    with contextlib.suppress(HostError):
        command = host.systemd.unit(paths.ENGINE_UNIT).command
    return daemon_json.data_root(host.files.read(paths.DAEMON_JSON), command)


def swarm_directory(host: Host) -> Path:
    return data_root(host) / "swarm"


def has_membership(host: Host, directory: Path) -> bool:
    """Whether an Engine that starts with this directory is in a Swarm.

    It discards a membership without a certificate (moby daemon/cluster, `loadPersistentState`).
    """
    names = (MEMBERSHIP_FILE, "certificates/swarm-node.crt")
    return all(host.files.exists(directory / name) for name in names)


def has_left_state_behind(host: Host) -> bool:
    """Whether the data-root was changed without its data, and the default one is a manager's.

    A data-root that was copied has the same Engine id, and its original is outdated.
    """
    default = paths.DEFAULT_DATA_ROOT
    if not has_membership(host, default / "swarm") or not host.files.names(default / "swarm/raft"):
        return False
    return host.files.read(default / "engine-id") != host.files.read(data_root(host) / "engine-id")


def refuse_last_copy(host: Host, other_manager: str = "") -> None:
    """Raise HostError if the Engine's Swarm would be lost without this node's state."""
    if is_last_copy(host, other_manager):
        hint = "start another manager, or run `nodeagent recover` on your computer"
        raise HostError("remove", swarm_directory(host), LAST_COPY, hint)


def is_last_copy(host: Host, other_manager: str = "") -> bool:
    """Whether the Engine may have the only copy of a Swarm that is not known to be empty."""
    if not is_only_copy(host, swarm_directory(host), other_manager):
        return False
    if not host.systemd.unit(paths.ENGINE_UNIT).is_active:  # a request would start it
        return True
    try:
        return not host.engine.swarm_is_empty()
    except HostError:
        return True


def is_only_copy(host: Host, directory: Path, other_manager: str = "") -> bool:
    """Whether a directory has a manager's log, and no other machine serves the same Swarm.

    An open port does not prove that: a rebuilt server may manage another Swarm at the old address.
    `other_manager` is an address to try besides those that this node knows.
    """
    if not host.files.names(directory / "raft"):
        return False
    swarm_id = ""  # without a readable certificate, any Swarm of the cluster's servers counts
    with contextlib.suppress(HostError):
        files = host.engine_program.swarm_files(directory)
        if files.log_end is None:
            return False
        swarm_id = files.swarm_id
    for address in _other_managers(host, directory, other_manager):
        served_id = host.network.managed_swarm(f"{address}:{port_numbers.SWARM_MANAGER_PORT}")
        if served_id and swarm_id in ("", served_id):
            return False
    return True


def known_managers(host: Host, directory: Path) -> tuple[str, ...]:
    """Return the addresses of the managers that an Engine with this state contacts at its start."""
    try:
        listed = json_text.parse(host.files.read(directory / "state.json") or "[]")
        return tuple(manager["addr"].partition(":")[0] for manager in listed or ())
    except (ValueError, TypeError, KeyError, AttributeError):
        return ()


def newest_set_aside(host: Host) -> Path | None:
    """Return the manager's state that `recover` has saved last; None if there is none.

    A copy that is older than one of the cluster's backups does not count: the Swarm has run since,
    and the backup is the better source.
    """
    from nodeagent.shared.backups import backup_names

    backup_times = filter(None, map(backup_names.taken_at, host.files.names(paths.BACKUPS)))
    last_backup_at = max(backup_times, default=0.0)
    for name in sorted(host.files.names(paths.RECOVERY_COPIES), reverse=True):
        try:
            copied_at = calendar.timegm(time.strptime(name, COPY_TIME_FORMAT))
        except ValueError:
            continue
        directory = paths.RECOVERY_COPIES / name / "swarm"
        is_complete = host.files.exists(directory / MEMBERSHIP_FILE)
        if is_complete and host.files.names(directory / "raft"):
            return directory if copied_at >= last_backup_at else None
    return None


def _other_managers(host: Host, directory: Path, other_manager: str) -> list[str]:
    """Return the addresses at which another manager may be. Neither source needs a leader."""
    addresses = {other_manager, *known_managers(host, directory)}
    with contextlib.suppress(HostError):
        addresses.update(member.address for member in host.consul.members() if member.server)
    own_addresses = {each.address.partition("/")[0] for each in host.network.interfaces()}
    return sorted(addresses - own_addresses - {""})
