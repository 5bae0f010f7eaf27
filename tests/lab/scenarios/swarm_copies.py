"""Makes the managers write snapshots of the Swarm's state, and damages one."""

from __future__ import annotations

from nodeagent.agent.steps.manager_copy import REWRITE_COMMAND
from nodeagent.machine.swarm.raft_snapshots import SNAPSHOTS
from tests.lab.observers.diagnosis import diagnose
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

_NEWEST = f"$(ls /var/lib/docker/swarm/{SNAPSHOTS}/*.snap | tail -1)"


def write_snapshots(manager: Machine) -> None:
    """A Swarm does that every 10,000 changes."""
    manager.sh(REWRITE_COMMAND, timeout_s=60)


def damage_snapshot(manager: Machine) -> None:
    """Overwrite a few bytes, and return once `diagnose` reports that.

    It is repeated, because a follower may write its last snapshot late.
    """

    def is_reported() -> bool | Waiting:
        overwrite = 'dd of="$file" bs=1 seek=500 conv=notrunc status=none'
        manager.sh(f'file={_NEWEST}; [ ! -s "$file" ] || printf damaged-on-purpose | {overwrite}')
        rows = diagnose(manager)[1]["checks"]
        causes = [row["cause"] for row in rows if row.get("cause")]
        return any(damage_of(manager) in cause for cause in causes) or Waiting(causes)

    write_snapshots(manager)
    wait_until(is_reported, 90, f"diagnose to name {manager.name}")


def damage_of(manager: Machine) -> str:
    return f"the copy of the Swarm's state on {manager.name} is damaged"


def wait_demoted(manager: Machine) -> None:
    """Return once the agent's log shows that it has demoted this manager for its damaged copy."""

    def is_logged() -> bool | Waiting:
        log = manager.sh("journalctl -o cat -u nodeagent")
        return f"demote {manager.name}: {damage_of(manager)}" in log or Waiting(log[-1000:])

    wait_until(is_logged, 120, f"the demotion of {manager.name}")
