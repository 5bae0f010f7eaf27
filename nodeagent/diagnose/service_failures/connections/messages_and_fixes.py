"""Checks that running containers reach their peers, the Docker socket and their own files."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import NamedTuple

from nodeagent.diagnose.engine.findings import REQUIRES_ENGINE
from nodeagent.diagnose.service_failures.connections.read_recent_logs import TROUBLE, Trouble
from nodeagent.diagnose.service_failures.failure_types import on_server, update_command
from nodeagent.diagnose.service_failures.read_services import NO_SERVICES, SERVICES
from nodeagent.shared.findings import Facts, Finding, Severity, join_first, post_startup_check


class Wording(NamedTuple):
    """The words for a kind of trouble, with the fields of `_fields`."""

    cause: str  # follows the client's name
    advice: str = ""
    severity: Severity = "fail"


_NAMES = "a service is called by its name or an alias; the Swarm ignores container_name and links"
_KEEP = (
    "each task gets a new one: copy the data out, and mount a named volume there; if the data may "
    "be lost, give its containers the label nodeagent.disposable=true"
)
# The overlay's own checks know more, and a warning does not take their place as the root cause.
WORDINGS = {
    "no-shared-network": Wording(
        "does not reach {endpoint}: it shares no network with {peer}",
        "a name resolves only in a network that both are attached to; add it to the stack file too",
    ),
    "similar-name": Wording(
        "asks for {host}, which is no name in its networks: it may mean {peer}", _NAMES
    ),
    "unknown-name": Wording(
        "asks for {host}, but no service has that name or alias",
        f"{_NAMES}; in its networks are: {{detail}}",
        "warn",
    ),
    "unresolved": Wording(
        "asks for {host}, which does not resolve in its networks",
        "`nodeagent diagnose` on a server knows all services, and says why",
        "warn",
    ),
    "name-not-spread": Wording(
        "cannot resolve {host}, though {peer} runs on {peer_nodes} in the same network",
        "nodes learn each other's names through port 7946, TCP and UDP: a firewall may block it",
        "warn",
    ),
    "overlay": Wording(
        "does not reach {peer} on {peer_nodes}: the overlay network {detail} does not pass",
        "its packets go between the nodes to UDP port 4789, which a firewall may block",
        "warn",
    ),
    "scaled-to-zero": Wording(
        "does not reach {endpoint}: {peer} is meant to run no task",
        "it is scaled to 0, or is global and fits no node",
    ),
    "no-task": Wording("does not reach {endpoint}: {peer} has no running and healthy task"),
    "other-port": Wording(
        "asks {endpoint}, but {peer} listens on {ports}",
        "change the port in the settings of one of the two",
    ),
    "refused": Wording(
        "asks {endpoint}, but {peer} on {peer_nodes} refuses connections to port {port}",
        "it listens on another port, or only on loopback: `nodeagent diagnose` there shows more",
    ),
    "loopback": Wording(
        "asks {endpoint}, but {peer} listens on port {port} only on loopback (127.0.0.1)",
        "make that program listen on 0.0.0.0",
    ),
    "localhost": Wording(
        "asks {endpoint}, which is its own container: it is {peer} that listens on {ports}",
        "use that name instead of {host}, in a network that both share",
    ),
    "old-address": Wording(
        "asks {endpoint}, an old address that no task in {detail} has any more",
        "it has resolved a name only once: restart it, or let it resolve the name anew",
    ),
    "fixed-address": Wording(
        "asks {endpoint}, an address that no task in {detail} has",
        "each new task gets another address: put the service's name into its settings",
    ),
    "dns-hidden": Wording(
        "does not reach its DNS server {host}: the subnet of its network {detail} has that address",
        "make that network again with a subnet that nothing else uses, or name another server",
        "warn",
    ),
    "variable": Wording("runs, but its variable {detail}", "", "warn"),
    "data-left": Wording(
        "runs on {node}, but the data of its {detail} is on {peer_nodes}",
        "each node has its own; what it has written on {node} stays there",
        "warn",
    ),
    "volume-unused": Wording(
        "writes to an anonymous volume at {path}, and its mount at {detail} is empty",
        "the next task starts without that data: copy it out, and mount the volume at {path}",
        "warn",
    ),
    "data-lost": Wording(
        "has lost its last task's data: {path} is an anonymous volume", _KEEP, "warn"
    ),
    "anonymous": Wording("writes to an anonymous volume at {path}", _KEEP, "info"),
    "internal": Wording("has only internal networks: it reaches no outside host", "", "info"),
    "no-route-out": Wording(
        "keeps asking for hosts that are not in its networks, and these are internal: {detail}",
        "if it may reach the outside, attach it to a network that is not internal",
        "warn",
    ),
    "not-a-manager": Wording(
        "asks the Docker socket about the Swarm, but runs on {node}, a worker and not a manager",
        "only a manager's Engine knows the services: it needs the constraint node.role==manager",
    ),
    "socket-not-mounted": Wording(
        "wants the Docker socket at {path}, which is not mounted there",
        "a bind mount of /var/run/docker.sock mends it, and gives it full control of the node",
    ),
    "socket-denied": Wording(
        "is denied permission for the Docker socket {path}: it {detail}",
        "adding the socket's group to it mends that, and gives it full control of the node",
    ),
    "denied": Wording(
        "is denied permission for {path}: {detail}",
        "change the owner or the mode, or run it as another user",
    ),
    "secret-missing": Wording("lacks {path}: no secret is mounted there", "its secrets: {detail}"),
    "path-missing": Wording("lacks {path}, which is not in its mount: {detail}", "", "warn"),
    "repeated": Wording("runs, but its log keeps showing that {detail}", "", "warn"),
    "logged": Wording("has recently logged that {detail}", "", "info"),
}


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
        yield Finding(
            cause=f"{fields['client']} {wording.cause.format_map(fields)}",
            evidence=tuple(filter(None, (*_network_evidence(trouble), *evidence))),
            fix=_fix(trouble),
            look=_look(trouble),
            service=trouble["client"] if trouble["is_service"] else "",
            nodes=(trouble["node"],) if trouble["node"] else (),
            is_elsewhere=trouble["is_elsewhere"],
            severity=severity,
            confidence="likely" if trouble.get("is_inferred") else "proved",
            is_transient=is_transient,
            # Its fix would hold the task to the node that lacks the data.
            explains=("swarm.data",) if trouble["kind"] == "data-left" else (),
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


def _fix(trouble: Trouble) -> tuple[str, ...]:
    client = trouble["client"]
    if trouble["kind"] == "data-left" and "constraints" in trouble:
        return (update_command(client, "--constraint-add", *trouble["constraints"]),)
    if trouble["kind"] == "old-address" and trouble["is_service"] and not trouble["has_data"]:
        return (update_command(client, "--force"),)
    if trouble["kind"] != "no-shared-network":
        return ()
    network, peer = trouble["detail"], trouble["peer"]
    if not trouble["is_service"]:
        return (shlex.join(("docker", "network", "connect", network, client)),) if network else ()
    if network:
        return (update_command(client, "--network-add", network),)
    if not trouble["is_peer_service"]:
        return ()
    network = f"{peer[:55]}-network"
    host = trouble["host"].removeprefix("tasks.")
    attachment = network if host == peer else f"name={network},alias={host}"
    return (
        on_server(f"docker network create --driver overlay {shlex.quote(network)}"),
        update_command(peer, "--network-add", attachment),
        update_command(client, "--network-add", network),
    )


def _look(trouble: Trouble) -> tuple[str, ...]:
    name = shlex.quote(trouble["client"])
    if trouble["is_service"]:
        return (on_server(f"docker service logs --tail 20 {name}"),)
    return (f"docker logs --tail 20 {name}",)


CHECKS = (
    post_startup_check(
        "use.connections",
        "use",
        "running containers reach their peers and their files",
        _check_connections,
        REQUIRES_ENGINE,
    ),
)
