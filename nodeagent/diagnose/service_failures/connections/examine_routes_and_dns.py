"""Finds the tasks whose networks keep them from reaching other hosts, or their DNS servers.

The kernel counts the packets without a route for each network namespace. The look-up of a name that
no container has counts too, because Docker forwards it from the container's namespace.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nodeagent.diagnose.collect import Context, parse_json_object
from nodeagent.diagnose.engine.containers import container_directory
from nodeagent.diagnose.limits import proc_counters
from nodeagent.diagnose.service_failures.connections import try_peers
from nodeagent.diagnose.service_failures.connections.inventory import Container, read_inventory
from nodeagent.diagnose.service_failures.connections.read_recent_logs import Trouble
from nodeagent.diagnose.service_failures.connections.try_peers import Client, has_no_route_out

DNS_PORT = 53

SAMPLE_S = 3.0  # between two readings of a counter


def examine_routes(context: Context, tasks: Sequence[Container]) -> Iterator[Trouble]:
    """Yield the tasks on this node that have tried often since their start, and still do.

    One that looks for updates now and then is left out, and so is one that has waited for a peer.
    """
    now = context.probes.clock()["now"]
    suspects = []
    for task in tasks:
        count = _attempts_without_route(context, task)
        if count > max(1.0, (now - task.began_at) / SAMPLE_S):
            client = Client(context, context.cached(read_inventory), task)
            if has_no_route_out(client):
                suspects.append((client, count))
    if suspects:
        context.probes.wait(SAMPLE_S)
    for client, count in suspects:
        if _attempts_without_route(context, client.container) > count:
            yield client.complete({"kind": "no-route-out", "detail": ", ".join(client.networks)})


def _attempts_without_route(context: Context, task: Container) -> int:
    text = proc_counters.read(context, f"/proc/{task.pid}/net/snmp")
    rows = [line.split() for line in text.splitlines() if line.startswith("Ip:")]
    return int(dict(zip(*rows, strict=True)).get("OutNoRoutes", 0))


def examine_dns_servers(context: Context, task: Container) -> Iterator[Trouble]:
    """Yield the DNS server of a task on this node, if an overlay network's subnet hides it."""
    path = f"{container_directory(context, task.container_id)}/hostconfig.json"
    for server in (parse_json_object(context.read_text(path)).get("Dns") or ())[:1]:
        client = try_peers.Client(context, context.cached(read_inventory), task)
        if network := try_peers.hiding_network(client, server, DNS_PORT):
            yield client.complete({"kind": "dns-hidden", "host": server, "detail": network})
