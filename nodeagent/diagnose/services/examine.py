"""Collects the facts of `use.connections`, by examining running tasks.

A log line or an environment variable is only a hint. peers.py then tests what it refers to.
"""

from __future__ import annotations

import contextlib
import posixpath
import re
from collections.abc import Iterator, Sequence

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, map_concurrently, parse_json_object
from nodeagent.diagnose.engine.data_root import container_directory, read_log_tails
from nodeagent.diagnose.engine.facts import query_engine
from nodeagent.diagnose.limits import counters
from nodeagent.diagnose.network.routes import docker_interface_towards
from nodeagent.diagnose.services import peers
from nodeagent.diagnose.services.inventory import (
    KnownContainer,
    odd_variables_of,
    read_inventory,
    read_networks,
)
from nodeagent.diagnose.services.logs import (
    Endpoint,
    Line,
    LogTrouble,
    endpoints_in_environment,
    failed_endpoints,
    is_about_request,
    is_ongoing,
    parse_lines,
    repeated_trouble,
    trouble_in_log,
)
from nodeagent.diagnose.services.mounts import innermost_target
from nodeagent.diagnose.services.names import PeerResolver, names_of
from nodeagent.diagnose.services.tasks import read_snapshot
from nodeagent.diagnose.services.trouble import (
    RECENT_S,
    TAIL_LINES,
    WORDINGS,
    LogTail,
    Trouble,
    is_thorough,
)
from nodeagent.diagnose.services.variables import odd_variables
from nodeagent.diagnose.swarm.data import read_shared_storage
from nodeagent.diagnose.use.listeners import STARTUP_S
from nodeagent.machine.swarm.services import SECRETS_DIRECTORY, SwarmService
from nodeagent.shared.volumes.data_risks import LeftData, describe_mount, find_left_data
from nodeagent.shared.volumes.mounts import local_mounts

# -- Logs

MAX_ENDPOINTS = 3  # of one log
TIMEOUT_S = 8.0


def examine_logs(context: Context, logs: Sequence[LogTail]) -> list[Trouble]:
    """Return at most one trouble for each service or container; raises HostError."""
    now = context.probes.clock()["now"]
    lines_by_writer: dict[str, list[Line]] = {}  # by the id of a container or a task
    for log in logs:
        for line in parse_lines(_text_with_times(context, log), now - RECENT_S):
            lines_by_writer.setdefault(log.container_id or line.task_id, []).append(line)
    suspects = {
        writer: lines[-TAIL_LINES:]
        for writer, lines in lines_by_writer.items()
        if writer and _has_hint(lines[-TAIL_LINES:])
    }
    if not suspects or not context.is_active(paths.ENGINE_UNIT):
        return []
    inventory = context.cached(read_inventory)
    by_name: dict[str, KnownContainer] = {}  # one of each service, on this node if there is one
    for container in sorted(inventory.containers, key=lambda each: not each.pid):
        if (container.container_id or container.task_id) in suspects:
            by_name.setdefault(container.name, container)

    def examine(name: str) -> Trouble | None:
        container = by_name[name]
        lines = suspects[container.container_id or container.task_id]
        with contextlib.suppress(HostError, OSError):  # the container has just ended
            return _examine(peers.Client(context, inventory, container), lines, now)
        return None

    found = map_concurrently(examine, by_name, TIMEOUT_S * context.probes.timeout_factor)
    if len(found) < len(by_name) and not any(found.values()):
        raise HostError("try", "the connections that logs name", "no answer in time")
    return [trouble for name in by_name if (trouble := found.get(name))]


def _text_with_times(context: Context, log: LogTail) -> str:
    """The files of the driver `local` are binary, so the Engine is asked for their lines."""
    if log.container_id and '{"log"' not in log.text:
        options = f"stdout=1&stderr=1&timestamps=1&tail={TAIL_LINES}"
        with contextlib.suppress(HostError):
            return str(query_engine(context, f"/containers/{log.container_id}/logs?{options}"))
    return log.text


def _has_hint(lines: Sequence[Line]) -> bool:
    return any(
        failed_endpoints(text) is not None or trouble_in_log([text])
        for text in {line.text for line in lines}
    )


def _examine(client: peers.Client, lines: Sequence[Line], now: float) -> Trouble | None:
    trouble = (
        _explain_socket_or_mount(client, lines, now)
        or _unreached_peer(client, lines, now)
        or _logged_trouble(client, lines, now)
    )
    return client.complete(trouble) if trouble else None


def _logged_trouble(client: peers.Client, lines: Sequence[Line], now: float) -> Trouble | None:
    """Return a task's own error, where no more is known about it."""
    repeated = repeated_trouble(lines, now) if client.container.is_task else None
    if repeated is None:
        return None
    logged, persists = repeated
    # The peer may be starting, and has already been tested if it is in the cluster.
    host = logged.subject.partition(":")[0]
    is_tried = client.container.pid and host and client.find_peer(host)
    explained = _with_cause_in_spec(client, logged, " ".join(line.text for line in lines))
    if explained == logged and _is_about_other_site(client, logged, host):
        persists, explained = False, logged._replace(advice="")
    kind = "repeated" if persists and not is_tried else "logged"
    if kind == "logged" and not is_thorough(client.context):
        return None
    is_new = now - client.container.began_at < STARTUP_S
    return {"kind": kind, "detail": explained.text, "advice": explained.advice, "is_new": is_new}


def _is_about_other_site(client: peers.Client, logged: LogTrouble, host: str) -> bool:
    """Whether the log is about a host that the task does not depend on, as a monitor's is."""
    # A private address that times out can be the fault of this cluster's own network.
    is_private = host.startswith(("10.", "172.", "192.168."))
    is_down = logged.kind == "log-connection-refused" or (
        logged.kind == "log-connection-timeout" and not is_private
    )
    is_configured = any(host in variable for variable in client.container.environment)
    return is_down and "." in host and not is_configured and not client.may_try(Endpoint(host))


def _with_cause_in_spec(client: peers.Client, logged: LogTrouble, log: str) -> LogTrouble:
    """Add a setting that healthy services have too, but that explains this trouble."""
    for odd in odd_variables_of(client.context, client.container):
        if odd.may_explain(logged.kind, log):
            text = f"{logged.text}: its variable {odd.name} {odd.problem}"
            return logged._replace(text=text, advice=odd.advice)
    is_about_peer = logged.kind in ("log-name-unresolved", "log-connection-timeout")
    if is_about_peer and peers.has_no_route_out(client):
        text = f"{logged.text}: all its networks are internal ({', '.join(client.networks)})"
        return logged._replace(text=text, advice=WORDINGS["no-route-out"].advice)
    return logged


def _unreached_peer(client: peers.Client, lines: Sequence[Line], now: float) -> Trouble | None:
    configured = endpoints_in_environment(client.container.environment)
    lines_by_endpoint: dict[Endpoint, list[Line]] = {}
    logged_hosts: set[str] = set()
    for line in lines:
        logged = failed_endpoints(line.text)
        if logged is not None:
            logged_hosts.update(each.host for each in logged)
            for endpoint in set(_completed(client, logged, configured)):
                lines_by_endpoint.setdefault(endpoint, []).append(line)

    def priority(endpoint: Endpoint) -> tuple[bool, bool, float]:
        last_at = lines_by_endpoint[endpoint][-1].at
        return endpoint.host in logged_hosts, bool(endpoint.port), last_at

    for endpoint in sorted(lines_by_endpoint, key=priority, reverse=True)[:MAX_ENDPOINTS]:
        persists = is_ongoing(lines_by_endpoint[endpoint], now)
        # Only a manager knows when the other tasks were started.
        if client.network_of(endpoint.host) and client.inventory.services:
            began_at = max(
                each.began_at
                for each in client.inventory.containers
                if client.shares_network(each.name) or each is client.container
            )
            persists |= lines_by_endpoint[endpoint][-1].at > began_at + peers.NEW_S
        trouble = peers.explain(client, endpoint, is_ongoing=persists)
        if trouble:
            is_inferred = trouble.get("is_inferred") or endpoint.host not in logged_hosts
            trouble["is_inferred"] = is_inferred
            return {**trouble, "host": endpoint.host, "port": endpoint.port}
    return None


def _completed(
    client: peers.Client, logged: Sequence[Endpoint], configured: Sequence[Endpoint]
) -> Iterator[Endpoint]:
    """Yield the cluster's endpoints in a line, with what it lacks taken from the environment."""
    if not logged:
        yield from (each for each in configured if client.find_peer(each.host))
    for endpoint in logged:
        peer = client.find_peer(endpoint.host)
        same = [
            each
            for each in configured
            if each.host == endpoint.host or (peer and client.find_peer(each.host) == peer)
        ]
        port = endpoint.port or next((each.port for each in same if each.port), 0)
        if client.may_try(Endpoint(endpoint.host, port, endpoint.is_surely_host or bool(same))):
            yield Endpoint(endpoint.host, port, is_surely_host=True)


# -- The Docker socket and mounts

_NO_MANAGER = "not a swarm manager"  # moby daemon/cluster/cluster.go, `errNoManager`
_SOCKET_ERROR = re.compile(r"(?i)cannot connect|no such file|ENOENT|denied|EACCES")
_SOCKET = re.compile(r"(?:/[\w.-]{1,40}){1,5}/docker\.sock")


def _explain_socket_or_mount(
    client: peers.Client, lines: Sequence[Line], now: float
) -> Trouble | None:
    """Return the first trouble with a file that the lines keep showing.

    One line is not enough: many programs look for a file or the socket once, and do without it.
    """
    has_socket = any(source.endswith("docker.sock") for source in client.container.mounts.values())
    is_told = any(_NO_MANAGER in line.text for line in lines)
    if is_told and has_socket and not client.container.is_on_manager:
        return {"kind": "not-a-manager"}
    seen: dict[tuple[str, str], list[Line]] = {}  # by the kind of trouble, and the path
    for line in lines:
        trouble = _trouble_in_line(client, line.text)
        if trouble:
            same = seen.setdefault((trouble["kind"], trouble["path"]), [])
            same.append(line)
            if is_ongoing(same, now):
                return trouble
    return None


def _trouble_in_line(client: peers.Client, text: str) -> Trouble | None:
    mounts, pid = client.container.mounts, client.container.pid
    socket, logged = _SOCKET.search(text), trouble_in_log([text])
    is_denied = logged is not None and logged.kind == "log-permission-denied"
    if socket and _SOCKET_ERROR.search(text) and not is_about_request(text):
        # /var/run is mostly a link to /run.
        targets = [target.removeprefix("/var") for target in mounts]
        if not innermost_target(socket[0].removeprefix("/var"), targets):
            return {"kind": "socket-not-mounted", "path": socket[0]}
        if is_denied and pid:
            return {"kind": "socket-denied", "path": socket[0], "detail": "is not open to its user"}
        return None
    if logged is None:
        return None
    path = posixpath.normpath(logged.subject)
    target = innermost_target(path, [*mounts, SECRETS_DIRECTORY])
    if not target:
        return None
    origin = f"{mounts.get(target) or 'a secret or config'} is mounted at {target}"
    if is_denied and pid:
        return {"kind": "denied", "path": path, "detail": origin}
    if logged.kind != "log-file-missing" or is_about_request(text):
        return None
    if pid and client.context.exists(f"/proc/{pid}/root{path}"):
        return None
    if target == SECRETS_DIRECTORY:
        secrets = ", ".join(each for each in mounts if each.startswith(SECRETS_DIRECTORY))
        return {"kind": "secret-missing", "path": path, "detail": secrets}
    return {"kind": "path-missing", "path": path, "detail": origin} if pid else None


# -- Routes and DNS servers
#
# The kernel counts the packets without a route for each network namespace. The look-up of a name
# that no container has counts too, because Docker forwards it from the container's namespace.

DNS_PORT = 53
MAX_ADDRESSES = 8  # of one task, each with a call of `ip`

SAMPLE_S = 3.0  # between two readings of a counter


def examine_routes(context: Context, tasks: Sequence[KnownContainer]) -> Iterator[Trouble]:
    """Yield the tasks on this node that keep sending packets for which there is no route.

    An occasional check for updates is not reported, nor is a past wait for a peer.
    """
    now = context.probes.clock()["now"]
    suspects = []
    for task in tasks:
        count = _attempts_without_route(context, task)
        if count > max(1.0, (now - task.began_at) / SAMPLE_S):
            client = peers.Client(context, context.cached(read_inventory), task)
            if peers.has_no_route_out(client):
                suspects.append((client, count))
    if suspects:
        context.probes.wait(SAMPLE_S)
    for client, count in suspects:
        if _attempts_without_route(context, client.container) > count:
            yield client.complete({"kind": "no-route-out", "detail": ", ".join(client.networks)})


def _attempts_without_route(context: Context, task: KnownContainer) -> int:
    text = counters.read(context, f"/proc/{task.pid}/net/snmp")
    rows = [line.split() for line in text.splitlines() if line.startswith("Ip:")]
    return int(dict(zip(*rows, strict=True)).get("OutNoRoutes", 0))


def examine_dns_servers(context: Context, task: KnownContainer) -> Iterator[Trouble]:
    """Yield the DNS server of a task on this node, if an overlay network's subnet hides it."""
    path = f"{container_directory(context, task.container_id)}/hostconfig.json"
    for server in (parse_json_object(context.read_text(path)).get("Dns") or ())[:1]:
        client = peers.Client(context, context.cached(read_inventory), task)
        if network := peers.hiding_network(client, server, DNS_PORT):
            yield client.complete({"kind": "dns-hidden", "host": server, "detail": network})


def examine_addresses(context: Context, task: KnownContainer) -> Iterator[Trouble]:
    """Yield an address in a task's variables or log that this node routes into an own bridge."""
    endpoints = endpoints_in_environment(task.environment)
    since = context.probes.clock()["now"] - RECENT_S
    for stored, text in context.cached(read_log_tails):
        if stored["id"] == task.container_id:
            for line in parse_lines(text, since)[-TAIL_LINES:]:
                endpoints += failed_endpoints(line.text) or ()
    addresses = [
        each.host for each in endpoints if each.is_address and each.host not in peers.LOCALHOST
    ]
    for address in list(dict.fromkeys(addresses))[:MAX_ADDRESSES]:
        if bridge := docker_interface_towards(context, address):
            client = peers.Client(context, context.cached(read_inventory), task)
            local = [each for each in client.inventory.containers if each.pid]
            is_taken = any(address in each.addresses.values() for each in local)
            if not is_taken and not client.network_of(address):
                yield client.complete(
                    {"kind": "routed-into-bridge", "host": address, "detail": bridge}
                )
                return


# -- Variables and arguments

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
            if _is_suspect(context, resolver, endpoint, services):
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
        if each.host not in peers.LOCALHOST
        and (each.is_address or "." not in each.host.removeprefix("tasks."))
        and (each.is_surely_host or not 0 < each.port < 80)  # postgres:16 is an image
    ]


def _is_suspect(
    context: Context, resolver: PeerResolver, endpoint: Endpoint, services: Sequence[SwarmService]
) -> bool:
    if endpoint.is_address:
        return any(each.is_overlay_with(endpoint.host) for each in context.cached(read_networks))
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
    targets = peers.target_ports(peer)
    return endpoint.port in targets and endpoint.port not in targets.values()


def _explain(context: Context, name: str, endpoint: Endpoint) -> Iterator[Trouble]:
    inventory = context.cached(read_inventory)
    containers = [each for each in inventory.containers if each.name == name]
    for container in sorted(containers, key=lambda each: not each.pid)[:1]:
        client = peers.Client(context, inventory, container)
        if trouble := peers.explain_setting(client, endpoint):
            yield client.complete({**trouble, "host": endpoint.host, "port": endpoint.port})


def examine_passwords(context: Context, task: KnownContainer) -> Iterator[Trouble]:
    """Yield the odd password or token of a task on this node, if its own log names it."""
    logs = {stored["id"]: text for stored, text in context.cached(read_log_tails)}
    if task.container_id not in logs:
        return
    for odd in odd_variables_of(context, task):
        if not odd.is_fault and odd.is_mentioned_in(logs[task.container_id]):
            client = peers.Client(context, context.cached(read_inventory), task)
            detail = f"{odd.name} {odd.problem}, and its log mentions that variable"
            trouble: Trouble = {"kind": "variable", "detail": detail, "advice": odd.advice}
            yield client.complete({**trouble, "is_inferred": True})
            return


def examine_localhost(context: Context, task: KnownContainer) -> Iterator[Trouble]:
    """Yield the peer that has a port which a task on this node seeks on localhost.

    An address for HTTP is left out, since it is often meant for a browser.
    """
    own_settings = [each for each in task.environment if "http" not in each and "ws:" not in each]
    for host, port, _ in endpoints_in_environment(own_settings):
        if host not in ("localhost", "127.0.0.1") or peers.listens(context, task, port):
            continue
        if port and "host" not in task.addresses:
            client = peers.Client(context, context.cached(read_inventory), task)
            if trouble := peers.explain_localhost(client, port):
                is_new = context.probes.clock()["now"] - task.began_at < STARTUP_S
                trouble |= {"host": host, "port": port, "is_new": is_new, "is_configured": True}
                yield client.complete(trouble)
                return


# -- Data that is left behind

SETTLED_S = 3600.0  # a task that has run for so long on its new node has data of its own there


def examine_moves(context: Context, services: Sequence[SwarmService]) -> Iterator[Trouble]:
    """Yield the services whose task has left the node of its data, by the task history."""
    with_data = [each for each in services if each.is_replicated and local_mounts(each)]
    if not with_data:
        return
    now = context.probes.clock()["now"]
    swarm = context.cached(read_snapshot).swarm
    for service in with_data:
        left = find_left_data(service, swarm.tasks_of(service), swarm.nodes)
        if left and (mounts := local_mounts(service, read_shared_storage(context, [left.home]))):
            yield _explain_move(service, left, describe_mount(mounts[0]), now)


def _explain_move(service: SwarmService, left: LeftData, mount: str, now: float) -> Trouble:
    home = left.home
    trouble: Trouble = {
        "kind": "data-left",
        "client": service.name,
        "node": left.node.name,
        "peer_nodes": [home.name],
        "detail": mount,
    }
    constraint = f"node.hostname=={home.hostname}"
    if (home.state, home.availability) != ("ready", "active"):
        return {**trouble, "advice": f"once {home.name} takes tasks, {constraint} brings it back"}
    if service.replicas > 1 or now - left.task.created_at > max(left.home_s, SETTLED_S):
        return {**trouble, "advice": "decide which data counts, and constrain it to that node"}
    advice = f"the constraint {constraint} brings it back; add it to the stack file too"
    return {**trouble, "advice": advice, "constraints": [constraint]}
