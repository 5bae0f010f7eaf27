"""Takes a node out of service or out of its cluster. It runs there: see machine/ssh/calls.py.

Only `maintenance.py`, `reboot.py` and `teardown.py` may ask for a disruption.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_programs import SUCCESS, read_text, run_nodeagent, run_to_end

_files = LocalFiles()


def drain_for_command(command: str, request_key: str, *, is_forced: bool) -> RemoteResult:
    """Drain this node, after recording the command that has to end the drain.

    A drain that the user requested must not be ended by us, and only Consul's "No key exists"
    proves that there is none.
    """
    is_ours = _files.exists(paths.PUSH_DRAINED)
    if not is_ours:
        request = run_nodeagent(["consul", "kv", "get", request_key])
        is_ours = request.exit_code != 0
        if is_ours and "No key exists" not in request.errors + request.output:
            return replace(request, exit_code=Exit.WAITING)
    if is_ours:
        _files.make_private_directory(paths.PUSH)
        _files.write(paths.PUSH_DRAINED, f"{command}\n", 0o600)
    if is_forced:
        return run_nodeagent(["drain", "--force"])
    return run_nodeagent(["drain"]) if is_ours else SUCCESS


def undrain() -> RemoteResult:
    """End a drain that `drain_for_command` has recorded."""
    if not _files.exists(paths.PUSH_DRAINED):
        return SUCCESS
    result = run_nodeagent(["drain", "--back"])
    if result.exit_code == 0:
        _files.remove(paths.PUSH_DRAINED)
    return result


def start_reboot() -> RemoteResult:
    return run_to_end("systemctl", "reboot", "--no-block")


def boot_id() -> str:
    return read_text(paths.BOOT_ID).strip()


def leave_cluster() -> RemoteResult:
    if not _files.exists(paths.IDENTITY):
        return SUCCESS
    return run_nodeagent(["leave", "--timeout", "600"])


def disable_agent() -> RemoteResult:
    if not _files.exists(paths.UNITS / paths.AGENT_UNIT):
        return SUCCESS
    return run_to_end("systemctl", "disable", "--now", paths.AGENT_UNIT)


def remove_nodeagent(*, is_forced: bool) -> RemoteResult:
    """Run `reset`, unless it has finished: the launcher is the last file that it removes."""
    result = disable_agent()
    if result.exit_code != 0 or not _files.exists(paths.LAUNCHER):
        return result
    options = ["--force"] if is_forced else []
    return run_nodeagent(["reset", "--drop-secrets", "--yes", *options])
