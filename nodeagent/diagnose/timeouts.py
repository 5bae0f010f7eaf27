"""How long `diagnose` waits for all its facts; machine/probes/ has the limits of single probes."""

from __future__ import annotations

TOTAL_TIMEOUT_S = 1.6  # with Python's start-up, this stays below the 2 s that diagnose may take
SYSTEMD_TIMEOUT_S = 2.0  # before that; systemd is slow while containers start
SLOW_TIMEOUT_S = 12.0  # for probes that wait for other machines, if nothing else is broken
DEEP_TIMEOUT_S = 28.0  # likewise below 30 s, for `diagnose --deep`
