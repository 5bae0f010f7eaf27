"""Checks for nodes, services and containers that were drained, stopped or put in maintenance."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from functools import partial
from typing import TypedDict

from nodeagent.core.quantities import format_time
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.baseline import capture
from nodeagent.diagnose.baseline.baseline import (
    IF_INTENDED,
    MAX_ERROR_LENGTH,
    find_baseline,
    read_consul_key,
)
from nodeagent.diagnose.collect import CLOCK, Context, FactSource
from nodeagent.diagnose.engine.facts import try_engine_query
from nodeagent.diagnose.use.containers import CONTAINERS, JUST_EXITED_S
from nodeagent.machine.model import short_hostname
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.findings import Facts, Finding, note, post_startup_check, warning
from nodeagent.shared.fixes import A_SERVER, safe
from nodeagent.shared.records import drain_records
from nodeagent.shared.records.kv_keys import KvKeys


class OutOfService(TypedDict):
    """A node or service that was drained, paused, scaled to 0 or put into maintenance."""

    kind: str  # node | maintenance | service
    name: str
    how: str  # drain or pause; the reason for a maintenance; the replicas that a service had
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
        record = read_consul_key(context, KvKeys(context.spec.key_prefix).drained_nodes)
        own_name = short_hostname(context.probes.hostname())
        for node, (availability, since) in drain_records.parse(record).items():
            is_own = node == own_name
            if not (is_own and context.spec.is_server):  # which swarm.nodes reports
                add("node", node, availability, since, is_new=is_own and since > baseline.at)
    for service in map(SwarmService, try_engine_query(context, "/services") or ()):
        before = SwarmService.with_spec(service.previous)
        if service.is_replicated and not service.replicas and before.replicas:
            add("service", service.name, str(before.replicas), service.updated_at, is_new=False)
    return found


OUT_OF_SERVICE = FactSource("meant.aside", _out_of_service)


def _check_out_of_service(facts: Facts) -> Iterator[Finding]:
    """Report what was drained, scaled to 0, paused, stopped or put in maintenance.

    That is a warning until the owner has accepted it into the baseline, and a note from then on.
    """
    for entry in facts.if_collected(OUT_OF_SERVICE, []):
        yield _out_of_service_finding(entry)
    now = facts[CLOCK]["now"]
    for container in facts.if_collected(CONTAINERS, []):
        name = container["name"]
        if container["state"] == "paused":
            make_finding = warning if container["did_run"] or container["service"] else note
            yield make_finding(
                cause=f"container {name} was paused",
                fix=(safe(f"docker unpause {shlex.quote(name)}"),),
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
                fix=(safe(f"docker start {shlex.quote(name)}"),),
                is_transient=now - container["ended_at"] < JUST_EXITED_S,
            )


def _out_of_service_finding(entry: OutOfService) -> Finding:
    """Return the finding for a drained node, a service scaled to 0, or maintenance in Consul."""
    name, how, since = entry["name"], entry["how"], format_time(entry["since"])
    make_finding = partial(warning, evidence=(IF_INTENDED,)) if entry["is_new"] else note
    if entry["kind"] == "node":
        state = "drained" if how == "drain" else "paused"
        return make_finding(
            cause=f"node {name} gets no tasks: it is {state} in the Swarm since {since}",
            fix=(
                safe(
                    f"docker node update --availability active {shlex.quote(name)}", place=A_SERVER
                ),
            ),
            nodes=(name,),
        )
    if entry["kind"] == "service":
        return note(cause=f"service {name} was scaled to 0 at {since}, from {how}", service=name)
    service = name.removeprefix("node").removeprefix("service ")
    which = f" -service={shlex.quote(service)}" if service else ""
    return make_finding(
        cause=f"Consul leaves {name if service else 'this node'} out of its answers: "
        f"in maintenance since {since}",
        evidence=(
            f"its reason: {shorten(how, MAX_ERROR_LENGTH)}",
            *((IF_INTENDED,) if entry["is_new"] else ()),
        ),
        fix=(safe(f"nodeagent consul maint -disable{which}"),),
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
