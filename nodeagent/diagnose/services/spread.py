"""The check `use.spread`: no service has all its replicas on one node while another could help."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.services.failures import join_names, update_command
from nodeagent.diagnose.services.tasks import read_listing
from nodeagent.machine.image_store.references import directory_digest
from nodeagent.shared.findings import Check, Facts, Finding, note
from nodeagent.shared.volumes.mounts import local_mounts


class UnspreadService(TypedDict):
    service: str
    replicas: int
    node: str
    free_nodes: list[str]  # on which the scheduler could place one of its tasks
    bind_sources: list[str]  # which the scheduler does not check


def _find_unspread(context: Context) -> list[UnspreadService]:
    """Return nothing on a worker. A service with local data has to stay where that data is."""
    swarm = context.cached(read_listing)
    found = []
    for service in swarm.services:
        tasks = swarm.running_tasks(service)
        is_settled = len(tasks) == service.replicas > 1 and not service.is_updating
        if not (service.is_replicated and is_settled) or local_mounts(service):
            continue
        if len({task.node_id for task in tasks}) > 1:
            continue
        from nodeagent.diagnose.services.scheduler import nodes_with_room

        excluded = {tasks[0].node_id}
        for task in swarm.tasks_of(service):
            if task.state in ("failed", "rejected") and not task.has_run:
                excluded.add(task.node_id)
        free = [node.name for node in nodes_with_room(swarm, service) if node.id not in excluded]
        if free:
            binds = [mount.source for mount in service.template.mounts if mount.kind == "bind"]
            unspread = UnspreadService(
                service=service.name,
                replicas=service.replicas,
                node=swarm.node_of(tasks[0]).name,
                free_nodes=free,
                bind_sources=[each for each in binds if not directory_digest(each)],
            )
            found.append(unspread)
    return found


UNSPREAD = FactSource("meant.spread", _find_unspread, is_slow=True)


def _check_spread(facts: Facts) -> Iterator[Finding]:
    """Yield only notes, because the service works, and every reboot of a node can cause this."""
    for each in facts.known(UNSPREAD) or ():
        evidence = [f"{join_names(each['free_nodes'])} could run some, but the Swarm moves no task"]
        if each["bind_sources"]:
            evidence.append(f"first check that they have {join_names(each['bind_sources'])}")
        yield note(
            cause=f"service {each['service']} has all {each['replicas']} replicas on "
            f"{each['node']}, so it goes down with that node",
            evidence=tuple(evidence),
            fix=(update_command(each["service"], "--force"),),
            service=each["service"],
            nodes=(each["node"],),
        )


CHECKS = (Check("use.spread", "use", "the replicas of a service use several nodes", _check_spread),)
