"""Checks that a program listens on each port that a container or a service publishes."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import NamedTuple, TypedDict

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, FactSource, parse_json_object
from nodeagent.diagnose.engine.data_root import container_directory, running_containers
from nodeagent.diagnose.engine.facts import REQUIRES_ENGINE, query_engine_if_up, try_engine_query
from nodeagent.machine.docker.containers import CONFIG_FILE
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.linux.proc_net import (
    FIRST_EPHEMERAL_PORT,
    LISTENING_STATES,
    Socket,
    parse_listeners,
)
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import (
    Facts,
    Finding,
    failure,
    join_first,
    note,
    post_startup_check,
    warning,
)

STARTUP_S = 30.0  # databases listen on loopback, or not at all, while they set themselves up
MAX_CONTAINERS = 100
MAX_REPORTED = 10  # containers
INGRESS_PORT = re.compile(r"Target: (\d+), Publish: (\d+)")  # moby daemon/libnetwork/agent.go


class TargetPort(NamedTuple):
    """A container port to which published ports are forwarded."""

    port: int
    protocol: str  # tcp | udp; "" for ingress, where the Engine does not tell a worker
    mode: str  # host | ingress


class DeadPort(TypedDict):
    """A container port without a listener that other machines could reach."""

    container: str
    service: str
    target: int
    protocol: str
    mode: str
    published: list[int]  # the ports that lead there; 0 for one that the Engine chooses
    loopback: str  # the loopback address on which the program listens at `target`; or ""
    other_ports: list[int]  # on which it listens, and to which no published port leads
    has_live_port: bool  # another of its published ports leads to a listener
    is_new: bool  # it may still be setting itself up; absent in bundles of earlier releases


def _find_dead_ports(context: Context) -> list[DeadPort]:
    if not context.is_active(paths.ENGINE_UNIT):
        return []
    containers = [
        container
        for container in running_containers(context)
        if container["ports"] or "ingress" in container["networks"]
    ]
    by_owner: dict[str, list[DeadPort]] = {}  # one task stands for its service
    for container in containers[:MAX_CONTAINERS]:
        owner = container["service"] or container["id"]
        if owner not in by_owner and len(by_owner) < MAX_REPORTED:
            ports = list(_dead_ports(context, container))
            if ports and _has_started(context, container):
                by_owner[owner] = ports
    return [port for ports in by_owner.values() for port in ports]


def _dead_ports(context: Context, container: StoredContainer) -> Iterator[DeadPort]:
    targets = _host_mode_targets(context, container) | _ingress_targets(context, container)
    listeners: dict[str, list[Socket]] = {}
    for protocol in LISTENING_STATES:
        if any(target.protocol in (protocol, "") for target in targets):
            listeners[protocol] = read_listeners(context, container["pid"], protocol)
    is_new = context.probes.clock()["now"] - container["began_at"] < STARTUP_S
    target_ports = {target.port for target in targets}
    reachable: set[int] = set()
    for sockets in listeners.values():
        reachable.update(each.port for each in sockets if not each.address.is_loopback)

    for target, published in targets.items():
        protocols = [target.protocol] if target.protocol else list(listeners)
        sockets = [each for protocol in protocols for each in listeners[protocol]]
        on_target = [each for each in sockets if each.port == target.port]
        if any(not each.address.is_loopback for each in on_target) or (is_new and not on_target):
            continue
        protocol = target.protocol or "tcp"
        others = {each.port for each in listeners[protocol] if not each.address.is_loopback}
        if protocol == "udp":  # a socket on an ephemeral port is a client's
            others = {port for port in others if port < FIRST_EPHEMERAL_PORT}
        yield {
            "container": container["name"],
            "service": container["service"],
            "target": target.port,
            "protocol": protocol,
            "mode": target.mode,
            "published": published,
            "loopback": str(on_target[0].address) if on_target else "",
            "other_ports": sorted(others - target_ports),
            "has_live_port": bool(reachable & target_ports),
            "is_new": is_new,
        }


def _host_mode_targets(context: Context, container: StoredContainer) -> dict[TargetPort, list[int]]:
    """Return the ports of this machine that lead to each port of a container."""
    if not container["ports"] or "host" in container["networks"]:
        return {}
    directory = container_directory(context, container["id"])
    config = parse_json_object(context.read_text(f"{directory}/{CONFIG_FILE}"))
    host_config = parse_json_object(context.read_text(f"{directory}/hostconfig.json"))
    requested = nested_object(host_config, "PortBindings")
    targets = {}
    for name, bindings in nested_object(config, "NetworkSettings", "Ports").items():
        port, _, protocol = name.partition("/")
        if bindings and protocol in LISTENING_STATES:
            numbers = [each["HostPort"] for each in requested.get(name) or bindings]
            published = {int(number) if number.isdecimal() else 0 for number in numbers}
            targets[TargetPort(int(port), protocol, "host")] = sorted(published)
    return targets


def _ingress_targets(context: Context, container: StoredContainer) -> dict[TargetPort, list[int]]:
    """Return the ports of the routing mesh that lead to each port of a task."""
    targets: dict[TargetPort, list[int]] = {}
    if "ingress" in container["networks"]:
        service = nested_object(context.cached(_read_ingress), "Services", container["service"])
        for port, published in INGRESS_PORT.findall(" ".join(service.get("Ports") or ())):
            targets.setdefault(TargetPort(int(port), "", "ingress"), []).append(int(published))
    return targets


def _read_ingress(context: Context) -> JsonObject:
    """Return the network `ingress` with its services, which workers know too."""
    return query_engine_if_up(context, "/networks/ingress?verbose=true") or {}


def read_listeners(context: Context, pid: int, protocol: str) -> list[Socket]:
    listeners = []
    for file in (protocol, f"{protocol}6"):
        with contextlib.suppress(HostError):  # the process has just exited
            listeners += parse_listeners(context.read_text(f"/proc/{pid}/net/{file}"), protocol)
    return listeners


def _has_started(context: Context, container: StoredContainer) -> bool:
    """Whether it still runs, and its health check is not in its start period."""
    inspected = try_engine_query(context, f"/containers/{container['id']}/json")
    state = nested_object(inspected or {}, "State")
    is_starting = nested_object(state, "Health").get("Status") == "starting"
    return state.get("Pid") == container["pid"] and not is_starting


DEAD_PORTS = FactSource("try.listeners", _find_dead_ports, is_slow=True)


def _check_listeners(facts: Facts) -> Iterator[Finding]:
    yield from map(_dead_port_finding, facts.if_collected(DEAD_PORTS, []))


def _dead_port_finding(port: DeadPort) -> Finding:
    service, target = port["service"], port["target"]
    owner = f"service {service}" if service else f"container {port['container']}"
    published = f"port {port['published'][0]}" if port["published"][0] else "a published port"
    subject = f"{published} of {owner} leads to its port {target}/{port['protocol']}"
    look = (shell_command("docker", "logs", "--tail", "20", port["container"]),)
    if port["loopback"]:
        return failure(
            cause=f"{subject}, where the program listens only on {port['loopback']}",
            evidence=(
                "loopback is not reached from outside the container: "
                "set the program's own listen address to 0.0.0.0",
            ),
            look=look,
            service=service,
            is_transient=port.get("is_new", False),
            explains=("use.ports",),
        )
    # A web server often has 80 and 443 published, and uses one of them.
    if not port["other_ports"] or port["has_live_port"]:
        return note(cause=f"{subject}, where nothing listens", look=look, service=service)
    others = join_first([str(number) for number in port["other_ports"]], 4)
    advice = "publish the port that the program serves on, or have it listen on the published one"
    return warning(
        cause=f"{subject}, but the program listens on {others}",
        evidence=(advice,),
        look=look,
        service=service,
        confidence="likely",
    )


CHECKS = (
    post_startup_check(
        "use.listeners",
        "use",
        "a program listens behind each published port",
        _check_listeners,
        REQUIRES_ENGINE,
    ),
)
