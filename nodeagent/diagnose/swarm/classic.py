"""Checks the containers of a classic Swarm, and that Consul lists this node in it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.steps.consul_config import SYSTEM_DOCKER_COMMAND
from nodeagent.core import paths
from nodeagent.diagnose.collect import MODE, Context, FactSource
from nodeagent.diagnose.engine.facts import (
    BROKEN_WITHOUT_SWARM,
)
from nodeagent.diagnose.network.address import INTERFACES
from nodeagent.diagnose.steps import step_finding
from nodeagent.diagnose.swarm.membership import SWARM_RECORD
from nodeagent.diagnose.units.facts import read_process
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check
from nodeagent.shared.fixes import restarts, safe

SYSTEM_ENGINE = f"unix:{paths.SYSTEM_ENGINE_SOCKET}:"


class SwarmContainer(TypedDict):
    pid: int
    process: str  # its state: see ProcessFacts in units/facts.py


def _classic_containers(context: Context) -> dict[str, SwarmContainer]:
    """Return a classic Swarm's own containers by name, without those that do not exist."""
    if context.mode != "classic" or not context.is_active(paths.SYSTEM_ENGINE_UNIT):
        return {}
    containers: dict[str, SwarmContainer] = {}
    for name in (classic_swarm.JOIN_CONTAINER, classic_swarm.MANAGER_CONTAINER):
        answer = context.probes.get(f"{SYSTEM_ENGINE}/containers/{name}/json")
        if answer.status != 404:
            pid = answer.body["State"]["Pid"]
            containers[name] = {"pid": pid, "process": read_process(context, pid)["state"]}
    return containers


SWARM_CONTAINERS = FactSource("swarm.containers", _classic_containers)


def _check_containers(facts: Facts) -> Iterator[Finding]:
    """Find containers of a classic Swarm that do not run, or that a signal has stopped.

    The step `swarm` reports the former. It cannot see the latter, which the Engine shows as
    running.
    """
    for name, container in sorted(facts[SWARM_CONTAINERS].items()):
        if container.get("process") == "T":
            yield failure(
                cause=f"{name} is stopped by a signal: it exists but does not answer",
                evidence=(f"/proc/{container['pid']}/stat: state T",),
                fix=(safe(f"kill -CONT {int(container['pid'])}"),),
                explains=BROKEN_WITHOUT_SWARM,
            )
    not_running = step_finding(
        facts, "swarm", ("container-not-running",), BROKEN_WITHOUT_SWARM, is_broken=True
    )
    if not_running:
        yield not_running


def _check_registration(facts: Facts) -> Iterator[Finding]:
    """Find that Consul does not list this Engine, or that the Swarm has no primary manager."""
    record = facts[SWARM_RECORD]
    own_address = facts[INTERFACES]["address"]
    if facts[MODE] != "classic" or "registered" not in record:
        return
    engines = record["registered"].split()  # ip:port of each
    own_engines = [engine for engine in engines if engine.startswith(f"{own_address}:")]
    if own_address and not own_engines:
        yield failure(
            cause="this Engine is not registered in Consul: no manager of the Swarm sees it",
            evidence=(f"docker/swarm/nodes: {', '.join(engines) or 'nothing'}",),
            fix=(restarts(f"{SYSTEM_DOCKER_COMMAND} restart {classic_swarm.JOIN_CONTAINER}"),),
        )
    if not record.get("primary"):
        yield failure(
            cause="the Swarm has no primary manager: nobody has its lock in Consul",
            evidence=("docker/swarm/leader is empty",),
            fix=(restarts(f"{SYSTEM_DOCKER_COMMAND} restart {classic_swarm.MANAGER_CONTAINER}"),),
        )


CHECKS = (
    post_startup_check(
        "swarm.containers", "swarm", "a classic Swarm's containers run", _check_containers
    ),
    post_startup_check(
        "swarm.registered", "swarm", "a classic Swarm lists this node", _check_registration
    ),
)
