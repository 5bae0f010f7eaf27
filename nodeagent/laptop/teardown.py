"""Runs `leave` and `reset` on machines, for `remove` and `uninstall`.

`reset` deletes a machine's keys, so they are first saved in the cluster directory.
"""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.core.progress import Progress
from nodeagent.laptop.directory import renewal
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.messages import failure_cause
from nodeagent.laptop.ssh.parallel import (
    SCRIPT_TIMEOUT_S,
)
from nodeagent.machine.protocols import Pki

LEAVE_SCRIPT = f"[ ! -e {paths.IDENTITY} ] || nodeagent leave --timeout 600"
STOP_SCRIPT = (
    f"[ ! -e {paths.UNITS / paths.AGENT_UNIT} ] || systemctl disable --now {paths.AGENT_UNIT}"
)
# The arguments are those of `reset`. The launcher is the last file that it removes.
RESET_SCRIPT = f"""{STOP_SCRIPT} || exit
[ ! -x {paths.LAUNCHER} ] || exec {paths.LAUNCHER} reset --drop-secrets --yes "$@"
"""


def save_keys(cluster: RemoteCluster, machines: Sequence[Target], pki: Pki) -> None:
    """Save these machines' keys in the cluster directory; raises RefusedError if that fails."""
    for notice in renewal.save_before_reset(cluster.directory, cluster.shell, machines, pki):
        cluster.say(notice)


def leave_and_reset(cluster: RemoteCluster, machine: Target, pki: Pki) -> None:
    save_keys(cluster, [machine], pki)
    cluster.say(Progress.of(machine.name, "leave the cluster"))
    run_script(cluster, machine, LEAVE_SCRIPT)
    cluster.say(Progress.of(machine.name, "remove nodeagent"))
    run_script(cluster, machine, RESET_SCRIPT)


def run_script(cluster: RemoteCluster, machine: Target, script: str, *arguments: str) -> None:
    """Run a script; raises RefusedError if the user must act there, and otherwise HostError."""
    result = cluster.shell.call(machine.ssh, script, *arguments, timeout_s=SCRIPT_TIMEOUT_S)
    cause = failure_cause(result)
    if result.exit_code == Exit.BLOCKED:
        raise RefusedError(f"on {machine.name} ({machine.login.command_line()}): {cause}")
    if result.exit_code != 0:
        raise HostError("continue on", machine.name, cause, "run this again")
