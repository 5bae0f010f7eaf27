"""Passes a node's own diagnosis to a server on which somebody asks about a service.

The server writes a key for the node. The node's agent runs `diagnose`, and writes its findings with
the index of that key. Both keys stay, so that several questions at once cannot disturb each other.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.agent.features.service_failures.size_limits import MAX_FINDINGS, MAX_REPORTS_BYTES
from nodeagent.core import json_records, json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Op
from nodeagent.machine.process import subprocesses
from nodeagent.machine.protocols import Host
from nodeagent.shared.findings import JsonResult
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.reports.diagnose_report import TASKS_CHECK

DIAGNOSE_S = 40
_CHECKS_OF_RUNNING_TASKS = ("use.limits", "use.listeners", "use.connections")


@frozen_dataclass(kw_only=True)
class NodeFinding(JsonResult):
    """A part of an entry of `checks` in docs/diagnose.schema.json."""

    service: str

    @property
    def is_unchecked(self) -> bool:
        """Whether it says that a check of running tasks could not be made."""
        return self.status in ("unknown", "skipped") and self.id in _CHECKS_OF_RUNNING_TASKS


@frozen_dataclass
class NodeDiagnosis:
    """A node's answer. Root on a worker can write it, so none of it may be trusted."""

    request_index: int = 0
    is_done: bool = False  # if not, it only acknowledges the request
    findings: tuple[NodeFinding, ...] = ()

    @classmethod
    def parse(cls, text: str) -> NodeDiagnosis:
        parsed = json_records.parse(cls, text) if len(text) <= MAX_REPORTS_BYTES else None
        return parsed or cls()


def answer_request(host: Host, keys: KvKeys, node: str) -> None:
    """Diagnose this node if a server has asked since the last time; raises HostError."""
    request_key, key = keys.diagnosis_request(node), keys.diagnosis(node)
    entries = host.consul.get(request_key, key)
    answer = NodeDiagnosis(entries.get(request_key, ABSENT).index)
    if answer.request_index in (
        0,
        NodeDiagnosis.parse(entries.get(key, ABSENT).value).request_index,
    ):
        return
    host.consul.transact(Op("set", key, json_records.dump(answer)))
    answer = replace(answer, is_done=True, findings=_diagnose())
    while len(json_records.dump(answer)) > MAX_REPORTS_BYTES:
        answer = replace(answer, findings=answer.findings[:-1])
    host.consul.transact(Op("set", key, json_records.dump(answer)))


def _diagnose() -> tuple[NodeFinding, ...]:
    """Run `diagnose` outside the agent's sandbox. For a bundle it waits for all facts."""
    script = f"{paths.LAUNCHER} diagnose --bundle - --with-logs 2>/dev/null || true"
    command = subprocesses.systemd_run_command(
        *("/bin/sh", "-c", script),
        options=("--wait", "--pipe"),
        properties=(f"RuntimeMaxSec={DIAGNOSE_S}",),
    )
    output = subprocesses.run(*command, timeout_s=DIAGNOSE_S)
    try:
        checks = json_text.parse(output)["verdict"]["checks"]
        findings = [json_records.from_json(NodeFinding, each) for each in checks]
    except (ValueError, KeyError, TypeError) as error:
        raise HostError("diagnose", "this node", "its report is cut off") from error
    # The servers explain failed tasks themselves, so the lines of their logs stay here.
    kept = [each for each in findings if each.service and each.id != TASKS_CHECK]
    cause_ids = {each.reason for each in kept} - {TASKS_CHECK}
    causes = [each for each in findings if each.id in cause_ids and not each.service]
    unchecked = [each for each in findings if each.is_unchecked]
    return (*unchecked, *causes, *kept)[:MAX_FINDINGS]
