"""How long an Engine may take to start."""

from __future__ import annotations

from nodeagent.machine.model import Unit

# How long an Engine may take to start with new options before they are rolled back. One with a
# thousand containers needs most of a minute, and so does one whose log server is unreachable. One
# that keeps its networks in a Consul without a leader takes 100 s (moby libnetwork, 14 calls of
# 7 s), after agent/boot/wait_for_cluster_store.py has delayed it for up to a minute.
START_DEADLINE_S = 90.0
START_WITH_STORE_DEADLINE_S = 240.0

# An Engine that hangs uses no CPU time. One that keeps using it is on a slow machine, so its
# deadline is extended. (Under emulation, it takes two minutes to start.)
EXTRA_S_PER_CPU_S = 5
MAX_EXTRA_S = 900.0


def start_deadline_s(unit: Unit, *, has_cluster_store: bool) -> float:
    """Return how long after its start the Engine of this unit has to answer."""
    usual_s = START_WITH_STORE_DEADLINE_S if has_cluster_store else START_DEADLINE_S
    extra_s = min(unit.cpu_s * EXTRA_S_PER_CPU_S, MAX_EXTRA_S)
    return usual_s + extra_s
