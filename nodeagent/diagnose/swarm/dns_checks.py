"""Checks that this node's containers can resolve the names of the Swarm's services."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodeagent.diagnose.engine.findings import REQUIRES_ENGINE
from nodeagent.diagnose.swarm.dns_facts import UNKNOWN_TASKS
from nodeagent.shared.findings import Facts, Finding, failure, join_first, post_startup_check


def _check_service_names(facts: Facts) -> Iterator[Finding]:
    """Find running tasks that are missing from the Engine's DNS records."""
    tasks = facts.if_collected(UNKNOWN_TASKS, [])
    if not tasks:
        return
    services = sorted({task["service"] for task in tasks})
    descriptions = {f"{task['service']} on {task['node']}, in {task['network']}" for task in tasks}
    yield failure(
        cause=f"the Engine has forgotten the names of running tasks of {join_first(services, 1)}",
        evidence=tuple(
            f"not in `network inspect -v`: {description}"
            for description in sorted(descriptions)[:5]
        ),
        fix=tuple(f"docker service update --force {shlex.quote(name)}" for name in services),
    )


CHECKS = (
    post_startup_check(
        "swarm.names",
        "swarm",
        "services' names are known",
        _check_service_names,
        (*REQUIRES_ENGINE, "swarm.overlay"),
    ),
)
