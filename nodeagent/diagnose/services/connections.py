"""The check `use.connections`: containers reach their peers, the Docker socket and their files."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection, Iterator

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource, map_concurrently
from nodeagent.diagnose.engine.data_root import read_containers, read_log_tails
from nodeagent.diagnose.engine.facts import REQUIRES_ENGINE, query_engine
from nodeagent.diagnose.services import writers
from nodeagent.diagnose.services.failures import on_server, update_command
from nodeagent.diagnose.services.tasks import LOG_TIMEOUT_S, NO_SERVICES, SERVICES, list_services
from nodeagent.diagnose.services.trouble import (
    RECENT_S,
    TAIL_LINES,
    WORDINGS,
    LogTail,
    Trouble,
    is_thorough,
)
from nodeagent.shared.findings import Facts, Finding, join_first, post_startup_check
from nodeagent.shared.fixes import A_SERVER, Fix, Fixes, read_only, safe
from nodeagent.shared.volumes.mounts import overlaps_in_updates

_ABOUT_PEERS_SOCKETS = ("refused", "other-network", "other-port", "loopback")


def _check_connections(facts: Facts) -> Iterator[Finding]:
    found = facts.if_collected(TROUBLE, [])
    for trouble in sorted(found, key=lambda each: (each["is_elsewhere"], each["client"])):
        wording, fields = WORDINGS[trouble["kind"]], _fields(trouble)
        severity, is_transient = wording.severity, trouble["is_new"]
        evidence = [wording.advice.format_map(fields), trouble.get("advice", "")]
        if trouble.get("is_configured"):
            severity = "warn"  # the program may not use that setting
        if trouble["kind"] == "no-task":
            peer_failure = _failure_of(facts, trouble["peer"])
            severity, is_transient = "warn", not peer_failure
            evidence.append(peer_failure)
        # A restart does not help while the service still cannot reach what it needs.
        explains = ("use.serving",) if severity == "fail" and trouble["is_service"] else ()
        yield Finding(
            cause=f"{fields['client']} {wording.cause.format_map(fields)}",
            evidence=tuple(filter(None, (*_network_evidence(trouble), *evidence))),
            fix=_fix(trouble),
            look=_look(trouble),
            service=trouble["client"] if trouble["is_service"] else "",
            peer=trouble["peer"] if trouble["kind"] in _ABOUT_PEERS_SOCKETS else "",
            nodes=(trouble["node"],) if trouble["node"] else (),
            is_elsewhere=trouble["is_elsewhere"],
            severity=severity,
            confidence="likely" if trouble.get("is_inferred") else "proved",
            is_transient=is_transient,
            # Its fix would hold the task to the node that lacks the data.
            explains=("swarm.data",) if trouble["kind"] == "data-left" else explains,
        )


def _title(name: str, *, is_service: bool) -> str:
    return f"service {name}" if is_service else f"container {name}"


def _fields(trouble: Trouble) -> dict[str, object]:
    host, port = trouble.get("host", ""), trouble.get("port", 0)
    ports = join_first([str(each) for each in trouble.get("ports", ())], 5)
    return {
        **trouble,
        "client": _title(trouble["client"], is_service=trouble["is_service"]),
        "peer": _title(trouble.get("peer", ""), is_service=trouble.get("is_peer_service", True)),
        "peer_nodes": join_first(trouble.get("peer_nodes", ()), 3),
        "endpoint": f"{host}:{port}" if port else host,
        "ports": f"port {ports}" if ports else "no port",
        "detail": trouble.get("detail") or "none",
    }


def _network_evidence(trouble: Trouble) -> Iterator[str]:
    if "host" in trouble:
        yield f"networks of {trouble['client']}: {', '.join(trouble['networks']) or 'none'}"
    if "peer" in trouble:
        yield f"networks of {trouble['peer']}: {', '.join(trouble['peer_networks']) or 'none'}"
    if trouble["kind"] == "other-port" and trouble.get("detail") == "published":
        yield f"{trouble['port']} is the published port, which exists only on the nodes' addresses"


def _failure_of(facts: Facts, service: str) -> str:
    """Return the lasting failure that `use.tasks` reports for a service; "" for none."""
    for entry in (facts.known(SERVICES) or NO_SERVICES)["failures"]:
        failed = entry["failure"]
        if failed["service"] == service and not failed.get("is_transient"):
            return f"service {service} {failed['symptom']}: {failed['explanation']['cause']}"
    return ""


def _fix(trouble: Trouble) -> Fixes:
    def update(service: str, *flags: str) -> Fix:
        fix = update_command(service, *flags)
        return writers.stopping_first(fix) if service in trouble.get("overlapping", ()) else fix

    client = trouble["client"]
    if trouble["kind"] == "data-left" and "constraints" in trouble:
        return (update(client, "--constraint-add", *trouble["constraints"]),)
    if trouble["kind"] == "old-address" and trouble["is_service"] and not trouble["has_data"]:
        return (update(client, "--force"),)
    if trouble["kind"] != "no-shared-network":
        return ()
    network, peer = trouble["detail"], trouble["peer"]
    if not trouble["is_service"]:
        connect = safe(shell_command("docker", "network", "connect", network, client))
        return (connect,) if network else ()
    if network:
        return (update(client, "--network-add", network),)
    if not trouble["is_peer_service"]:
        return ()
    network = f"{peer[:55]}-network"
    host = trouble["host"].removeprefix("tasks.")
    attachment = network if host == peer else f"name={network},alias={host}"
    return (
        safe(
            shell_command("docker", "network", "create", "--driver", "overlay", network),
            place=A_SERVER,
        ),
        update(peer, "--network-add", attachment),
        update(client, "--network-add", network),
    )


def _look(trouble: Trouble) -> Fixes:
    name = trouble["client"]
    if trouble["is_service"] and trouble["kind"] == "refused":
        return (on_server(shell_command("nodeagent", "diagnose", name)),)  # it asks the peer's node
    if trouble["is_service"]:
        return (on_server(shell_command("docker", "service", "logs", "--tail", "20", name)),)
    return (read_only(shell_command("docker", "logs", "--tail", "20", name)),)


# -- Facts
#
# examine.py is imported only if there is a task or a log.

MAX_REMOTE_LOGS = 10  # services


def _find_trouble(context: Context) -> list[Trouble]:
    logs = [
        LogTail(text, container_id=container["id"])
        for container, text in context.cached(read_log_tails)
        if container["state"] == "running" and not container["is_told_to_stop"]
    ]
    logs = [log for log in (*logs, *_remote_logs(context)) if log.text]
    found = []
    if logs:
        from nodeagent.diagnose.services.examine import examine_logs

        found = examine_logs(context, logs)
    known = {(each["client"], each.get("host", each["kind"])) for each in found}
    explained = {each["client"] for each in found if each["kind"] != "logged"}
    unlogged: list[Trouble] = [
        {"is_service": True, "is_elsewhere": True, "is_new": False, "node": "", **each}
        for each in _examine_settings(context, explained)
        if (each["client"], each.get("host")) not in known
    ]
    services = context.cached(list_services) or ()
    overlapping = {each.name for each in services if overlaps_in_updates(each)}
    for trouble in (*unlogged, *found):
        if names := overlapping.intersection((trouble["client"], trouble.get("peer"))):
            trouble["overlapping"] = sorted(names)
    return [*unlogged, *found]


def _examine_settings(context: Context, explained: Collection[str]) -> Iterator[Trouble]:
    """`explained` has the services whose logs have shown what is wrong."""
    services = context.cached(list_services) or ()
    containers = context.cached(read_containers)
    tasks = {each["service"]: each for each in containers if each["service"] and each["pid"]}
    if not (services or tasks) or not context.is_active(paths.ENGINE_UNIT):
        return
    from nodeagent.diagnose.services import examine, inventory

    yield from examine.examine_moves(context, services)
    yield from examine.examine_specs(context, services)
    unexplained = []
    for stored in tasks.values():
        with contextlib.suppress(HostError, OSError):  # the container has just ended
            task = inventory.local_container(context, stored)
            yield from examine.examine_localhost(context, task)
            yield from examine.examine_dns_servers(context, task)
            if task.name not in explained:
                unexplained.append(task)
                yield from examine.examine_passwords(context, task)
            yield from examine.examine_addresses(context, task)
    yield from examine.examine_routes(context, unexplained)


def _remote_logs(context: Context) -> list[LogTail]:
    """On a manager, return the logs of services with tasks on other nodes that come in time."""
    containers = context.cached(read_containers)
    local = Counter(each["service_id"] for each in containers if each["state"] == "running")
    services = [
        service
        for service in context.cached(list_services) or ()
        if service.running_tasks > local[service.id]
    ]
    services.sort(key=lambda service: service.updated_at, reverse=True)
    ids = [service.id for service in services]
    since = context.probes.clock()["now"] - RECENT_S
    options = f"stdout=1&stderr=1&timestamps=1&details=1&tail={TAIL_LINES}&since={since:.0f}"

    def read(service_id: str) -> str:
        with contextlib.suppress(HostError):  # its driver keeps no log, or a node does not answer
            return str(query_engine(context, f"/services/{service_id}/logs?{options}"))
        return ""

    texts = map_concurrently(
        read,
        ids if is_thorough(context) else ids[:MAX_REMOTE_LOGS],
        LOG_TIMEOUT_S * context.probes.timeout_factor * (4 if is_thorough(context) else 1),
    )
    return [LogTail(texts[each]) for each in ids if each in texts]


TROUBLE = FactSource("try.connections", _find_trouble, is_slow=True)
SOURCES = (TROUBLE,)


CHECKS = (
    post_startup_check(
        "use.connections",
        "use",
        "running containers reach their peers and their files",
        _check_connections,
        REQUIRES_ENGINE,
    ),
)
