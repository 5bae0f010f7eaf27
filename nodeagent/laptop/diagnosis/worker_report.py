"""Reduces a worker's report of `diagnose` to what a worker may advise: commands for itself.

Root on a worker can print any report. All commands that remain are shown under that worker's name
and login, where they can do nothing that its root could not.
"""

from __future__ import annotations

import re

from nodeagent.machine.model import JsonObject, short_hostname

LEFT_OUT = "its commands for other machines are left out, because a worker has written them"

_CHECK_ID = re.compile(r"[\w.-]+", re.ASCII)  # it becomes a word of `diagnose --explain`
# A comment that names a place, a login elsewhere, or a command that only a manager takes.
_ELSEWHERE = re.compile(
    r"(?i)#.*\bon\b|\b(?:ssh|scp) "
    r"|\bdocker (?:(?:node|service|stack|secret|config) [a-z]|swarm join-token)"
)


def limit_to_worker(report: JsonObject, worker: str) -> JsonObject:
    """Return the report without commands for other machines, and without a manager's claims.

    `report` has the shape of docs/diagnose.schema.json. Raises ValueError for an invalid check id.
    """
    limited = report | {"checks": [_limit_result(each, worker) for each in report["checks"]]}
    if "services" in report:
        limited["services"] = report["services"] | {"is_manager": False}
    return limited


def _limit_result(result: JsonObject, worker: str) -> JsonObject:
    if not _CHECK_ID.fullmatch(result["id"]):
        raise ValueError("the id of a check is invalid")

    def is_own(line: str) -> bool:
        return not _ELSEWHERE.search(line.removesuffix(f"  # on {short_hostname(worker)}"))

    limited = dict(result)
    # A part of a fix would do something else than the whole.
    if not all(map(is_own, result["fix"])):
        limited |= {"fix": [], "risk": "", "evidence": [*result["evidence"], LEFT_OUT]}
    if "look" in result:
        limited["look"] = list(filter(is_own, result["look"]))
    return limited
