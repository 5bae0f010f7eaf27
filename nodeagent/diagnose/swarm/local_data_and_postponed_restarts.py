"""Checks for what keeps a node from being drained, restarted or updated."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.agent.steps.disruption import parse_local_data
from nodeagent.core import json_records
from nodeagent.diagnose.agent.step_findings import all_steps
from nodeagent.diagnose.baseline.choose_baseline import read_consul_key
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.shared import disruption
from nodeagent.shared.disruption import DISPOSABLE_LABEL, LocalData
from nodeagent.shared.findings import Check, Facts, Finding, warning
from nodeagent.shared.records.kv_keys import KvKeys

_AWAITED = {"quorum-at-risk": "another server answers", "local-data": "a service is pinned"}


def _local_data(context: Context) -> list[JsonObject]:
    """Return each `LocalData` as JSON: on a server those of all nodes, on a worker its own."""
    spec = context.spec
    if spec is None:
        return []
    own_name = short_hostname(context.probes.hostname())
    published = parse_local_data(read_consul_key(context, KvKeys(spec.key_prefix).local_data))
    return [
        json_records.to_json(each) for each in published if spec.is_server or each.node == own_name
    ]


LOCAL_DATA = FactSource("swarm.data", _local_data)


def _check_local_data(facts: Facts) -> Iterator[Finding]:
    """Warn of each service that a drain, a restart or a crash could start on an empty volume."""
    by_service: dict[str, list[LocalData]] = {}
    for entry in facts.if_collected(LOCAL_DATA, []):
        data = json_records.from_json(LocalData, entry)
        by_service.setdefault(data.service, []).append(data)
    for service, entries in by_service.items():
        nodes = tuple(data.node for data in entries)
        pinning = entries[0].pinning
        advice = disruption.UNEVEN_ADVICE
        if pinning is not None:
            advice = f"add to its `deploy` in the stack file, too: {pinning.stack_line}"
        yield warning(
            cause=f"service {service} has data on {', '.join(nodes)}, and could start elsewhere "
            "without it",
            code="local-data",
            evidence=(
                advice,
                f"if its data may be lost, give it the label {DISPOSABLE_LABEL}=true",
            ),
            fix=tuple(f"{each}  # on a server" for each in (pinning.commands if pinning else ())),
            service=service,
            is_elsewhere=True,
            is_persistent=True,
            is_fix_complete=True,
        )


def _check_postponed(facts: Facts) -> Iterator[Finding]:
    for step in all_steps(facts):
        if awaited := _AWAITED.get(step.get("code", "")):
            yield warning(
                cause=f"the step {step['name']} has postponed its work until {awaited}",
                code=step["code"],
                evidence=(step.get("notice") or step["sentence"],),
                is_persistent=True,
            )


CHECKS = (
    Check("swarm.data", "swarm", "no service could start away from its data", _check_local_data),
    Check("swarm.postponed", "swarm", "no restart or update is postponed", _check_postponed),
)
