"""Examines what the variables and arguments of running tasks name, even if no log shows trouble."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.read_container_logs import read_log_tails
from nodeagent.diagnose.service_failures.connections import try_peers
from nodeagent.diagnose.service_failures.connections.hosts_and_ports_in_logs import (
    Endpoint,
    endpoints_in_environment,
)
from nodeagent.diagnose.service_failures.connections.inventory import (
    Container,
    odd_variables_of,
    read_inventory,
    read_networks,
)
from nodeagent.diagnose.service_failures.connections.read_recent_logs import Trouble
from nodeagent.diagnose.service_failures.peer_resolver import PeerResolver, names_of
from nodeagent.diagnose.service_failures.variables import odd_variables
from nodeagent.diagnose.use.ports_without_listener import STARTUP_S
from nodeagent.machine.swarm.services import SwarmService

MIN_SHARED = 5  # variables that two services have in common, if they have one env_file


def examine_specs(context: Context, services: Sequence[SwarmService]) -> Iterator[Trouble]:
    """Yield what is wrong in the running services' specs; tasks are read only if something is."""
    by_name: dict[str, list[SwarmService]] = {}
    for service in services:
        for name in names_of(service):
            by_name.setdefault(name, []).append(service)
    for service in filter(lambda each: each.running_tasks, services):
        found: list[Trouble] = [
            {"kind": "variable", "detail": f"{odd.name} {odd.problem}", "advice": odd.advice}
            for odd in odd_variables(service.template.environment, service.template.mounted_paths)
            if odd.is_fault
        ]
        network_ids = {network.network_id for network in service.networks}
        for endpoint in _endpoints(service):
            named = by_name.get(endpoint.host.lower().removeprefix("tasks."))
            resolver = PeerResolver(
                services=named or services, network_ids=network_ids, own=service
            )
            if _is_suspect(resolver, endpoint, services):
                found += _explain(context, service.name, endpoint)
        is_new = context.probes.clock()["now"] - service.updated_at < STARTUP_S
        for trouble in found[:1]:
            yield {**trouble, "client": service.name, "is_new": is_new, "is_configured": True}
        if context.is_about_service and not service.allocated_ports:
            own = [each for each in context.cached(read_networks) if each.id in network_ids]
            if own and all(each.is_internal for each in own):
                names = f"its networks: {', '.join(each.name for each in own)}"
                yield {"kind": "internal", "client": service.name, "advice": names}


def _endpoints(service: SwarmService) -> list[Endpoint]:
    """Return the hosts in its spec that can only be names of the cluster, and its addresses."""
    settings = list(service.template.environment)
    for argument in service.template.arguments:
        settings.append(argument if argument.startswith("-") else f"={argument}")
    return [
        each
        for each in dict.fromkeys(endpoints_in_environment(settings))
        if each.host not in try_peers.LOCALHOST
        and (each.is_address or "." not in each.host.removeprefix("tasks."))
        and (each.is_surely_host or not 0 < each.port < 80)  # postgres:16 is an image
    ]


def _is_suspect(
    resolver: PeerResolver, endpoint: Endpoint, services: Sequence[SwarmService]
) -> bool:
    if endpoint.is_address:
        return endpoint.host.startswith("10.")  # the Swarm's default pool
    outcome, peer, _ = resolver.look_up(endpoint.host)
    if peer is None or any(each.template.hostname == endpoint.host for each in services):
        return False
    if outcome == "no-shared-network":
        # With one env_file for a whole stack, each service names peers that it does not use.
        own = set(resolver.own.template.environment)
        others = [each for each in services if each.id != resolver.own.id]
        return all(len(own.intersection(each.template.environment)) < MIN_SHARED for each in others)
    if outcome == "similar-name":
        return resolver.shares_network(peer)
    targets = try_peers.target_ports(peer)
    return endpoint.port in targets and endpoint.port not in targets.values()


def _explain(context: Context, name: str, endpoint: Endpoint) -> Iterator[Trouble]:
    inventory = context.cached(read_inventory)
    containers = [each for each in inventory.containers if each.name == name]
    for container in sorted(containers, key=lambda each: not each.pid)[:1]:
        client = try_peers.Client(context, inventory, container)
        if trouble := try_peers.explain_setting(client, endpoint):
            yield client.complete({**trouble, "host": endpoint.host, "port": endpoint.port})


def examine_passwords(context: Context, task: Container) -> Iterator[Trouble]:
    """Yield the odd password or token of a task on this node, if its own log names it."""
    logs = {stored["id"]: text for stored, text in context.cached(read_log_tails)}
    if task.container_id not in logs:
        return
    for odd in odd_variables_of(context, task):
        if not odd.is_fault and odd.is_mentioned_in(logs[task.container_id]):
            client = try_peers.Client(context, context.cached(read_inventory), task)
            detail = f"{odd.name} {odd.problem}, and its log mentions that variable"
            trouble: Trouble = {"kind": "variable", "detail": detail, "advice": odd.advice}
            yield client.complete({**trouble, "is_inferred": True})
            return


def examine_localhost(context: Context, task: Container) -> Iterator[Trouble]:
    """Yield the peer that has a port which a task on this node seeks on localhost.

    An address for HTTP is left out, since it is often meant for a browser.
    """
    own_settings = [each for each in task.environment if "http" not in each and "ws:" not in each]
    for host, port, _ in endpoints_in_environment(own_settings):
        if host not in ("localhost", "127.0.0.1") or try_peers.listens(context, task, port):
            continue
        if port and "host" not in task.addresses:
            client = try_peers.Client(context, context.cached(read_inventory), task)
            if trouble := try_peers.explain_localhost(client, port):
                is_new = context.probes.clock()["now"] - task.began_at < STARTUP_S
                trouble |= {"host": host, "port": port, "is_new": is_new, "is_configured": True}
                yield client.complete(trouble)
                return
