"""Refuses a new server, before anything is changed, if it would not receive the Swarm's state."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.consul import RemoteConsul
from nodeagent.machine.model import short_hostname
from nodeagent.machine.swarm.raft_snapshots import FIXED_VERSION
from nodeagent.shared import state_transfer
from nodeagent.shared.engine_upgrade import upgrade_advice
from nodeagent.shared.records.kv_keys import keys_of


def check(
    cluster: RemoteCluster, running_servers: Sequence[Target], first_step: Sequence[Line] = ()
) -> None:
    """Raise RefusedError if one of these servers cannot send the state.

    `first_step` has the lines of advice that come before the upgrade of Docker.
    """
    keys = keys_of(cluster.directory.cluster_name())
    cluster.shell.add_targets(running_servers)  # `bootstrap` may not have listed them yet
    consul = RemoteConsul(cluster, list(running_servers), 0, "ask for the Swarm's size in")
    try:
        entries = consul.get(keys.unsendable_state(""))
    except HostError:  # Consul may need this server to start, and the server's agent checks again
        return
    names = [short_hostname(server.name) for server in running_servers]
    obstacle = state_transfer.obstacle(keys, entries, names)
    if not obstacle:
        return
    lines = [
        f"no server can be added, because {obstacle}. Docker {FIXED_VERSION} fixes that.",
        *first_step,
        *upgrade_advice(str(cluster.directory.path), FIXED_VERSION),
    ]
    raise RefusedError(lines)


def check_replacement(cluster: RemoteCluster, running_servers: Sequence[Target], lost: str) -> None:
    """Like `check`. No Engine may restart for its upgrade while the lost server has a vote."""
    remove = shell_command("nodeagent", "remove", cluster.directory.path, lost, "--destroyed")
    heading = f"First remove {lost}. After the upgrade, run this again with --role server."
    check(cluster, running_servers, [heading, Fix(remove)])
