"""Checks that services are as their specs want them."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodeagent.core import json_records
from nodeagent.core.quantities import format_time
from nodeagent.core.redaction import safe_line
from nodeagent.diagnose.common_facts import CLOCK, HOST_NAME
from nodeagent.diagnose.engine.findings import REQUIRES_ENGINE
from nodeagent.diagnose.service_failures import read_services
from nodeagent.diagnose.service_failures.failure_types import ServiceFailure, on_node, on_server
from nodeagent.machine.model import short_hostname
from nodeagent.shared.findings import (
    Facts,
    Finding,
    failure,
    post_startup_check,
)

OLD_REPORT_S = 60.0  # from this age on, a finding says when the servers have reported it


def _check_tasks(facts: Facts) -> Iterator[Finding]:
    """Report each failing service, those that fail on this node first."""
    found = facts.if_collected(read_services.SERVICES, read_services.NO_SERVICES)
    age_evidence: tuple[str, ...] = ()
    if found["reported_at"] and facts[CLOCK]["now"] - found["reported_at"] > OLD_REPORT_S:
        age_evidence = (f"a server reported this at {format_time(found['reported_at'])}",)
    this_command = on_node(facts.known(HOST_NAME) or "", "nodeagent diagnose")
    for entry in sorted(found["failures"], key=lambda each: each["is_elsewhere"]):
        failed = json_records.from_json(ServiceFailure, entry["failure"])
        why = failed.explanation
        log_evidence = [f"its log: {line}" for line in failed.log_lines]
        yield Finding(
            cause=f"service {failed.service} {failed.symptom}: {why.cause}",
            evidence=(*why.evidence, *log_evidence, *age_evidence),
            fix=why.fix,
            look=tuple(command for command in why.look if command != this_command),
            service=failed.service,
            nodes=tuple(map(short_hostname, why.nodes)),
            is_elsewhere=entry["is_elsewhere"],
            severity=failed.severity,
            is_transient=failed.is_transient,
            explains=("use.ports",),
        )
    for missing in facts.if_collected(read_services.MISSING_TASKS, []):
        name, count = missing["service"], missing["count"]
        symptom = f"runs {count} tasks" if count else "does not run on this node"
        yield failure(
            cause=f"service {name} {symptom}: {safe_line(missing['error'])}",
            look=(on_server(f"docker service inspect --pretty {shlex.quote(name)}"),),
            service=name,
            is_transient=missing.get("is_new", False),
            explains=("use.ports",),
        )


CHECKS = (
    post_startup_check(
        "use.tasks", "use", "services have their tasks", _check_tasks, REQUIRES_ENGINE
    ),
)
