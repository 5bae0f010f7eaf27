"""Checks that the Swarm still has the services of its backups, unless nodeagent removed them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.consul.facts import query_consul
from nodeagent.diagnose.engine.facts import REQUIRES_ENGINE, query_engine
from nodeagent.diagnose.swarm.data import KV_TIMEOUT_S
from nodeagent.diagnose.swarm.membership import read_swarm_view
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.backed_up_services import BackedUpServices
from nodeagent.shared.findings import (
    DATA_CHECK,
    VANISHED_CHECK,
    Check,
    Facts,
    Finding,
    failure,
    join_first,
)
from nodeagent.shared.fixes import safe
from nodeagent.shared.records.kv_keys import KvKeys

MAX_NAMES = 3  # of services in the cause


class VanishedService(TypedDict):
    name: str
    backup: str  # the newest that has it
    stack: str  # only if the whole stack is missing


def _find_vanished(context: Context) -> list[VanishedService]:
    """Return [] unless this is a manager with a leader; other checks report why it is not.

    The Swarm is read first, because `undeploy` changes the record before it removes a service.
    """
    spec = context.spec
    if spec is None or not spec.is_server or context.mode != "native":
        return []
    swarm = read_swarm_view(context)
    if not swarm["is_manager"] or swarm["state"] != "active" or swarm["error"]:
        return []
    services = [SwarmService(each) for each in query_engine(context, "/services?status=true")]
    key = KvKeys(spec.key_prefix).backed_up_services
    text, error = query_consul(context, f"kv/{key}?raw", timeout_s=KV_TIMEOUT_S)
    if error and not error.startswith("404"):
        raise HostError("read", key, error)
    vanished = BackedUpServices.parse(text or "").vanished({each.name for each in services})
    present_stacks = {each.stack for each in services}
    found: list[VanishedService] = []
    for backup, stacks in vanished.items():
        for name, stack in stacks.items():
            whole_stack = "" if stack in present_stacks else stack
            found.append({"name": name, "backup": backup, "stack": whole_stack})
    return sorted(found, key=lambda service: service["name"])


VANISHED = FactSource("swarm.vanished", _find_vanished)


def _check_vanished(facts: Facts) -> Iterator[Finding]:
    """Find that many services have vanished.

    The commands restore only what is missing, and have no --at, so that no volume is replaced.
    """
    services = facts.if_collected(VANISHED, [])
    if not services:
        return
    names = join_first([each["name"] for each in services], MAX_NAMES)
    backups = sorted({each["backup"] for each in services})
    subjects = dict.fromkeys(
        f"stack/{each['stack']}" if each["stack"] else f"service/{each['name']}"
        for each in services
    )
    yield failure(
        cause=f"{len(services)} services have vanished, and nodeagent did not remove them: {names}",
        evidence=(
            f"they are in the backup {' and '.join(backups)}",
            "if that was on purpose, run: nodeagent backup --forget-missing",
        ),
        fix=tuple(safe(shell_command("nodeagent", "restore", subject)) for subject in subjects),
        explains=(DATA_CHECK,),
        is_persistent=True,
        is_fix_complete=True,
    )


CHECKS = (
    Check(
        VANISHED_CHECK,
        "swarm",
        "the Swarm still has the services of its last backup",
        _check_vanished,
        (*REQUIRES_ENGINE, "consul.quorum"),
    ),
)
