"""How long `diagnose` waits for one connection or command, and how much longer under load."""

from __future__ import annotations

import re

NETWORK_TIMEOUT_S = 0.4  # for a name server, a connection or a request, unless a source says more
# Programs start slowly on a busy machine, and that is where `diagnose` is often run.
COMMAND_TIMEOUT_S = 1.0

# A daemon that is slow on a busy machine must not be reported as hung. Busy means that some process
# waited for a CPU during half of the last 10 s.
BUSY_PERCENT = 50.0
BUSY_TIMEOUT_FACTOR = 3.0


def timeout_factor_for_pressure(pressure: str) -> float:
    """Return the factor for all timeouts, which depends on how much processes wait for a CPU.

    `pressure` is /proc/pressure/cpu, https://docs.kernel.org/accounting/psi.html; "" where the
    kernel does not measure it.
    """
    waiting = re.match(r"some avg10=([0-9.]+)", pressure)
    if waiting and float(waiting[1]) > BUSY_PERCENT:
        return BUSY_TIMEOUT_FACTOR
    return 1.0


def timeout_factor_for_own_wait(schedstat: str) -> float:
    """Return the factor for a load that has only just begun, which the pressure does not show yet.

    The machine is busy if this process has waited longer for a CPU than it has run. `schedstat` is
    /proc/self/schedstat, https://docs.kernel.org/scheduler/sched-stats.html; "" if there is none.
    """
    times_ns = re.match(r"(?P<running>\d+) (?P<waiting>\d+)", schedstat)
    if times_ns and int(times_ns["waiting"]) > int(times_ns["running"]):
        return BUSY_TIMEOUT_FACTOR
    return 1.0
