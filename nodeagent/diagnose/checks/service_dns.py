"""Whether this node's containers find the Swarm's services by their names."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodeagent.diagnose.checks.swarm import LIVE
from nodeagent.diagnose.facts.service_dns import UNKNOWN_TASKS
from nodeagent.diagnose.findings import Facts, Finding, settling


def _names(facts: Facts) -> Iterator[Finding]:
    tasks = facts.newer(UNKNOWN_TASKS, [])
    if not tasks:
        return
    services = sorted({task["service"] for task in tasks})
    others = f" and {len(services) - 1} more" if len(services) > 1 else ""
    places = {f"{task['service']} on {task['node']}, in {task['network']}" for task in tasks}
    yield Finding(
        cause=f"the Engine has forgotten the names of running tasks of {services[0]}{others}",
        evidence=tuple(f"not in `network inspect -v`: {place}" for place in sorted(places)[:5]),
        fix=tuple(f"docker service update --force {shlex.quote(name)}" for name in services),
    )


CHECKS = (
    settling("swarm.names", "swarm", "services' names are known", _names, (*LIVE, "swarm.overlay")),
)
