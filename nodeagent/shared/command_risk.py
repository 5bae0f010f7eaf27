"""Rates the risk of a command that `diagnose` advises: whether it restarts or stops something."""

from __future__ import annotations

import re
from typing import Literal

Risk = Literal["safe", "restarts", "stops", "loses-data"]
# How commands affect running programs, the worst first. `stops` is for a program or a port that
# somebody else may need. A step's fix may be prose around a command, so a pattern may match
# anywhere.
RISK_PATTERNS: tuple[tuple[Risk, re.Pattern[str]], ...] = (
    (
        "stops",
        re.compile(
            r"systemctl stop (?!docker|nodeagent)|\bkill \d| -I .*DROP\b|swarm leave"
            r"|xargs -r docker stop"
        ),
    ),
    (
        "restarts",
        re.compile(
            r"\b(restart|reboot)\b|systemctl stop|nodeagent apply|apt-get install|dpkg --co"
            r"|service update --force"
        ),
    ),
)
