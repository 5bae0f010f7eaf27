"""Damages the Engine's network database in the way that keeps Engine 26 from starting."""

from __future__ import annotations

from tests.lab.rig.lab import Machine

# Until systemd has given up on an Engine that fails, or it runs.
SETTLED = 'while [ "$(systemctl is-active docker)" = activating ]; do sleep 0.1; done'
ANEW = "systemctl reset-failed docker docker.socket; systemctl restart docker"


BREAKING = """\
#!/bin/sh
case "$*" in *"-I POSTROUTING"*docker0*MASQUERADE* | *"-A POSTROUTING"*docker0*MASQUERADE*)
    if [ -e /run/break ]; then rm /run/break; echo broken >&2; exit 4; fi ;;
esac
exec /usr/sbin/iptables "$@"
"""
NETWORK_DB = "/var/lib/docker/network/files/local-kv.db"


def break_network_db(machine: Machine) -> str:
    """Let iptables fail once while the Engine sets up its bridge; the Engine's state after it.

    Which of its two bridges the Engine finds first in it is chance: with one of the two
    orders it gets over it.
    """
    for _ in range(10):
        machine.write("/usr/local/sbin/iptables", BREAKING, 0o755)
        try:
            machine.sh(f"iptables -t nat -F; touch /run/break; {ANEW} || :; test ! -e /run/break")
            machine.sh(f"{SETTLED}; {ANEW} || :; {SETTLED}")
        finally:
            machine.sh("rm /usr/local/sbin/iptables")
        state = machine.sh("systemctl is-active docker || :")
        if state != "active":
            break
    return state
