"""Explains on a worker the failures that the servers have listed in Consul.

Their record contains only a reason code. For a task that failed on this worker, the details are
taken from its container and from the Engine's journal.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace

from nodeagent.agent.features.service_failures.records import ListedFailure, TaskReport
from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.services.failures import (
    Explanation,
    FailedTask,
    ServiceFailure,
    join_names,
    on_server,
    rollback_command,
)
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask

_MISSING_IMAGE = re.compile(r"No such image: (\S+)")


@frozen_dataclass(kw_only=True)
class OwnTask:
    """What a node knows about the last task of a service that has failed there."""

    node: str
    error: str  # from the Engine's journal; "" if that has none
    container: JsonObject  # as `docker inspect` gives it; {} if the task had none
    report: TaskReport | None
    log_lines: Sequence[str]


def describe_code(kind: str, nodes: Sequence[str]) -> str:
    """Return a cause that has nothing but a reason code and the names of nodes."""
    return f"the reason is {kind}" + (f" on {join_names(nodes)}" if nodes else "")


def explain_listed(listed: ListedFailure, own: OwnTask | None) -> ServiceFailure:
    """Return a failure with the details of this node's own task, if it has one."""
    reason = listed.reason
    cause = describe_code(reason.kind, reason.nodes)
    evidence: tuple[str, ...] = ()
    if own is not None:
        cause, evidence = _explain_own(listed, own)
    advice = "a server knows the service's spec, the other nodes' tasks, and any fix"
    explanation = Explanation(
        kind=reason.kind,
        cause=cause,
        nodes=reason.nodes,
        evidence=(*evidence, advice),
        fix=(rollback_command(listed.service),) if listed.is_mended_by_rollback else (),
        look=(on_server(shell_command("nodeagent", "diagnose", listed.service)),),
        waits_for=reason.waits_for,
    )
    return ServiceFailure(
        service=listed.service,
        symptom=_symptom(listed),
        explanation=explanation,
        severity=listed.severity,
        is_transient=listed.is_transient,
        log_lines=tuple(own.log_lines) if own else (),
    )


def _symptom(listed: ListedFailure) -> str:
    if listed.running_tasks < listed.desired_tasks:
        return f"runs {listed.running_tasks} of {listed.desired_tasks} tasks"
    return "is not as its spec wants it"


def _explain_own(listed: ListedFailure, own: OwnTask) -> tuple[str, tuple[str, ...]]:
    """Return the cause and the evidence.

    A worker sees only a part of a task. So its explanation counts only if it has the servers'
    reason code, which they have found without the log. Otherwise it quotes the task's error.
    """
    from nodeagent.diagnose.engine.facts import innermost_error
    from nodeagent.diagnose.services.failed_task import explain_failed_task

    for task in _possible_tasks(listed.service, own):
        if explain_failed_task(task).kind == listed.reason.kind:
            found = explain_failed_task(replace(task, log_lines=own.log_lines))
            return found.cause, found.evidence
    cause = describe_code(listed.reason.kind, listed.reason.nodes)
    if own.error:
        cause += f", and its last task here has failed with: {innermost_error(own.error)}"
    return cause, ()


def _possible_tasks(service: str, own: OwnTask) -> Iterator[FailedTask]:
    """Yield the task as a manager may have it, in each state that it may have ended in."""
    config = nested_object(own.container, "Config")
    host_config = nested_object(own.container, "HostConfig")
    image = config.get("Image") or "".join(_MISSING_IMAGE.findall(own.error)[:1])
    if not image:
        return
    container_spec = {
        "Image": image,
        "Env": [each for each in config.get("Env") or () if each.endswith("=")],
        "Mounts": host_config.get("Mounts"),
        "ReadOnly": host_config.get("ReadonlyRootfs"),
    }
    spec = {
        "ContainerSpec": container_spec,
        "Resources": {"Limits": {"MemoryBytes": host_config.get("Memory")}},
    }
    names = set(nested_object(own.container, "NetworkSettings", "Networks")) - {"bridge"}
    attachments = [{"Network": {"Spec": {"Name": name}}} for name in sorted(names)]
    for status in (
        {"State": "failed", "Message": "started", "Err": own.error},
        {"State": "failed", "Message": "starting", "Err": own.error},
        {"State": "complete"},
    ):
        yield FailedTask(
            service=SwarmService.with_spec({"Name": service, "TaskTemplate": spec}),
            task=SwarmTask({"Spec": spec, "Status": status, "NetworksAttachments": attachments}),
            node=SwarmNode.from_api({"Description": {"Hostname": own.node}}),
            report=own.report,
        )
