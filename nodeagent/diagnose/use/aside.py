"""Checks for nodes, services and containers that were drained, stopped or put in maintenance."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.quantities import format_time
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.baseline import capture
from nodeagent.diagnose.baseline.baseline import (
    IF_INTENDED,
    MAX_ERROR_LENGTH,
    find_baseline,
    read_consul_key,
)
from nodeagent.diagnose.collect import CLOCK, SPEC, Context, FactSource
from nodeagent.diagnose.consul.facts import query_consul
from nodeagent.diagnose.engine.facts import query_engine_if_up
from nodeagent.diagnose.use.containers import CONTAINERS, JUST_EXITED_S
from nodeagent.machine.model import Entry, short_hostname
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.findings import Facts, Finding, note, post_startup_check, warning
from nodeagent.shared.fixes import A_SERVER, LAPTOP, Fix, restarts, safe, stops
from nodeagent.shared.maintenance_lock import MaintenanceLock, command_to_finish, draining_command
from nodeagent.shared.records import drain_records
from nodeagent.shared.records.drain_records import DrainRequest
from nodeagent.shared.records.kv_keys import KvKeys

REQUESTED = "requested"  # drained with `nodeagent drain`


class OutOfService(TypedDict):
    """A node or service that was drained, paused, scaled to 0 or put into maintenance."""

    kind: str  # node | command (which has taken a node out) | maintenance | service
    name: str
    # By kind: drain, pause or `requested`; the command; the reason for the maintenance; the
    # replicas that the service had.
    how: str
    since: float  # in s since 1970
    is_new: bool  # it is this node's, and was in service in the baseline


def _out_of_service(context: Context) -> list[OutOfService]:
    baseline = context.cached(find_baseline)
    has_own_baseline = bool(baseline.at) and not baseline.peer
    found: list[OutOfService] = []

    def add(kind: str, name: str, how: str, since: float, *, is_new: bool) -> None:
        is_new = is_new and has_own_baseline
        found.append({"kind": kind, "name": name, "how": how, "since": since, "is_new": is_new})

    for name, item in capture.capture_maintenance(context).items():
        is_in_baseline = name in baseline.snapshot.get("maintenance", {})
        add("maintenance", name, item.value, item.at, is_new=not is_in_baseline)
    if context.spec is not None:
        keys = KvKeys(context.spec.key_prefix)
        drained = drain_records.parse(read_consul_key(context, keys.drained_nodes))
        own_name = short_hostname(context.probes.hostname())
        commands = _commands_at_work(context, keys, own_name if own_name in drained else "")
        for node, command in commands.items():
            add("command", node, command, 0, is_new=False)
        for node, (availability, since) in drained.items():
            is_own = node == own_name
            if node in commands or (is_own and context.spec.is_server):  # see swarm.nodes
                continue
            is_requested = DrainRequest.parse(read_consul_key(context, keys.drain_request(node)))
            how = REQUESTED if is_requested and availability == "drain" else availability
            add("node", node, how, since, is_new=is_own and since > baseline.at)
    for service in map(SwarmService, query_engine_if_up(context, "/services") or ()):
        before = SwarmService.with_spec(service.previous)
        if service.is_replicated and not service.replicas and before.replicas:
            add("service", service.name, str(before.replicas), service.updated_at, is_new=False)
    return found


def _commands_at_work(context: Context, keys: KvKeys, drained_self: str) -> dict[str, str]:
    """Return the commands that have taken nodes out of service and not brought them back, by node.

    All nodes can read the maintenance lock. After it has expired, only the drained node knows.
    """
    commands = {}
    if drained_self and context.exists(paths.PUSH_DRAINED):
        commands[drained_self] = draining_command(context.read_text(paths.PUSH_DRAINED))
    pairs, _ = query_consul(context, f"kv/{keys.restart_lock}?stale")
    if isinstance(pairs, list) and pairs:
        for holder in MaintenanceLock(keys, Entry.from_api(pairs[0])).holders:
            if holder.fix:
                commands[holder.node] = holder.purpose
    return commands


OUT_OF_SERVICE = FactSource("meant.aside", _out_of_service)


def _check_out_of_service(facts: Facts) -> Iterator[Finding]:
    """Report what was drained, scaled to 0, paused, stopped or put in maintenance.

    That is a warning until the owner has accepted it into the baseline, and a note from then on.
    """
    for entry in facts.if_collected(OUT_OF_SERVICE, []):
        if entry["kind"] == "command":
            yield _command_finding(facts, entry["name"], entry["how"])
        else:
            yield _out_of_service_finding(facts, entry)
    now = facts[CLOCK]["now"]
    for container in facts.if_collected(CONTAINERS, []):
        name = container["name"]
        if container["state"] == "paused":
            make_finding = warning if container["did_run"] or container["service"] else note
            yield make_finding(
                cause=f"container {name} was paused",
                fix=(safe(shell_command("docker", "unpause", name)),),
                service=container["service"],
            )
        elif container["state"] == "stopped" and (
            container["policy"] != "no" or container["had_policy"]
        ):
            make_finding = (
                partial(warning, evidence=(IF_INTENDED,)) if container["did_run"] else note
            )
            yield make_finding(
                cause=f"container {name} was stopped by hand "
                f"at {format_time(container['ended_at'])}",
                fix=(safe(shell_command("docker", "start", name)),),
                is_transient=now - container["ended_at"] < JUST_EXITED_S,
            )


def finishing_fixes(facts: Facts) -> dict[str, Fix]:
    """Return the fix for each node that an unfinished command has taken out of service.

    Ending only its drain would leave the maintenance lock, and the rest of the command's work.
    """
    cluster = facts.known_object(SPEC).get("cluster", "CLUSTER")
    fixes = {}
    for entry in facts.known(OUT_OF_SERVICE) or ():
        node, command = entry["name"], entry["how"]
        if entry["kind"] == "command":
            make_fix = stops if command == "remove" else restarts
            line = command_to_finish(command, cluster, node)
            fixes[node] = make_fix(line, place=LAPTOP, comment="if it was interrupted")
    return fixes


def _command_finding(facts: Facts, node: str, command: str) -> Finding:
    return warning(
        cause=f"`{command}` has taken {node} out of service, and has not finished",
        fix=(finishing_fixes(facts)[node],),
        nodes=(node,),
    )


def _name_for_docker(facts: Facts, name: str) -> str:
    """Return a node's name, or its id if the Swarm also lists a former node of that name."""
    listed = facts.get("swarm.nodes") or ()  # by name, because swarm/nodes.py imports this module
    namesakes = [node for node in listed if short_hostname(node["name"]) == name]
    if len(namesakes) < 2:
        return str(namesakes[0]["name"]) if namesakes else name
    return str(max(namesakes, key=lambda node: node["state"] == "ready")["id"])


def _out_of_service_finding(facts: Facts, entry: OutOfService) -> Finding:
    """Return the finding for a drained node, a service scaled to 0, or maintenance in Consul."""
    name, how, since = entry["name"], entry["how"], format_time(entry["since"])
    make_finding = partial(warning, evidence=(IF_INTENDED,)) if entry["is_new"] else note
    if entry["kind"] == "node":
        state = "paused" if how == "pause" else "drained"
        undo = [
            "docker",
            "node",
            "update",
            "--availability",
            "active",
            _name_for_docker(facts, name),
        ]
        if how == REQUESTED:
            undo = ["nodeagent", "drain", "--back", name]
        return make_finding(
            cause=f"node {name} gets no tasks: it is {state} in the Swarm since {since}",
            fix=(safe(shell_command(*undo), place=A_SERVER),),
            nodes=(name,),
        )
    if entry["kind"] == "service":
        return note(cause=f"service {name} was scaled to 0 at {since}, from {how}", service=name)
    service = name.removeprefix("node").removeprefix("service ")
    which = [f"-service={service}"] if service else []
    return make_finding(
        cause=f"Consul leaves {name if service else 'this node'} out of its answers: "
        f"in maintenance since {since}",
        evidence=(
            f"its reason: {shorten(how, MAX_ERROR_LENGTH)}",
            *((IF_INTENDED,) if entry["is_new"] else ()),
        ),
        fix=(safe(shell_command("nodeagent", "consul", "maint", "-disable", *which)),),
        explains=("consul.dns", "consul.services", "use.names"),
    )


CHECKS = (
    post_startup_check(
        "use.aside",
        "use",
        "nothing was drained, stopped or put in maintenance",
        _check_out_of_service,
    ),
)
