"""Says which images and directories of the cluster's store are needed, and by which stack."""

from __future__ import annotations

import json
import urllib.parse
from collections.abc import Iterator

from nodeagent.core.errors import HostError
from nodeagent.core.json_text import JsonObject, nested_object
from nodeagent.machine.docker.protocols import SwarmEngine
from nodeagent.machine.image_store.references import stored_digests
from nodeagent.machine.swarm.services import ON_NODE_STATES, STACK_LABEL
from nodeagent.shared.records.release_records import RELEASE_LABEL, service_specs


def needed_digests(engine: SwarmEngine) -> dict[str, set[str]]:
    """Return the digests that services, their tasks and stored releases refer to, by stack.

    A service outside any stack is listed under its own name, and a task of a removed service under
    "". It reads every release, which is too slow for a round. Managers only; raises HostError.
    """
    needed: dict[str, set[str]] = {}
    for stack, spec in _specs(engine):
        if digests := stored_digests(spec):
            needed.setdefault(stack, set()).update(digests)
    return needed


def _specs(engine: SwarmEngine) -> Iterator[tuple[str, JsonObject]]:
    stacks = {}
    for service in engine.swarm_services():
        stacks[service.id] = service.stack or service.name
        yield stacks[service.id], service.spec
        yield stacks[service.id], service.previous or {}
    for task in engine.swarm_service_tasks():
        if task.is_active or task.state in ON_NODE_STATES:
            yield stacks.get(task.service_id, ""), {"TaskTemplate": task.template.data}
    filters = urllib.parse.quote(json.dumps({"label": [RELEASE_LABEL]}))
    configs = engine.query(f"/configs?filters={filters}")
    if not isinstance(configs, list):
        raise HostError("list", "the stored releases", "the Engine's answer is not a list")
    for config in configs:
        stack = str(nested_object(config, "Spec", "Labels").get(STACK_LABEL, ""))
        for spec in service_specs(nested_object(config, "Spec").get("Data", "")):
            yield stack, spec
