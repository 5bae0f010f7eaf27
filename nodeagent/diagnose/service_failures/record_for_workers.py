"""Reduces the explanations of failing services to what workers may know: codes, names and counts.

A manager's agent gets them from the verb `explain-failures`, and writes them to Consul.
"""

from __future__ import annotations

from nodeagent.agent.features.service_failures.records import (
    MAX_FAILURES,
    MAX_NODES,
    ExplanationRequest,
    FailureReason,
    FailureRecord,
    ListedFailure,
)
from nodeagent.core import json_records
from nodeagent.diagnose.service_failures.failure_types import ServiceFailure, rollback_command
from nodeagent.diagnose.service_failures.select_failing_services import explain_services
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.records.kv_keys import is_name


def answer(request_text: str) -> str:
    """Return the `FailureRecord` for an `ExplanationRequest`, both as JSON; raises ValueError."""
    request = json_records.load(ExplanationRequest, request_text)
    services = {service.name: service for service in map(SwarmService, request.state.services)}
    listed = []
    for failure in explain_services(request.state, set(request.services)):
        if failure.severity != "info":  # a note is not worth waking every agent
            listed.append(_listed(failure, services[failure.service]))
    return FailureRecord(failures=tuple(listed[:MAX_FAILURES])).dump()


def _listed(failure: ServiceFailure, service: SwarmService) -> ListedFailure:
    why = failure.explanation
    nodes = tuple(filter(is_name, why.nodes))[:MAX_NODES]
    return ListedFailure(
        service=service.name,
        service_id=service.id,
        running_tasks=service.running_tasks,
        desired_tasks=service.desired_tasks,
        reason=FailureReason(kind=why.kind, nodes=nodes, waits_for=why.waits_for),
        severity=failure.severity,
        is_transient=failure.is_transient,
        is_mended_by_rollback=why.fix == (rollback_command(service.name),),
    )
