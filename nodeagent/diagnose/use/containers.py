"""Checks for containers that should run, but have exited, keep restarting or are frozen."""

from __future__ import annotations

import re
from collections.abc import Iterator

from nodeagent.agent.steps.dns import ADDRESS
from nodeagent.core.control_characters import sanitize, shell_command
from nodeagent.core.json_text import nested_object
from nodeagent.core.quantities import format_time
from nodeagent.core.redaction import redact, safe_line
from nodeagent.diagnose.baseline.baseline import find_baseline
from nodeagent.diagnose.baseline.snapshots import Item
from nodeagent.diagnose.collect import CLOCK, HOST_NAME, Context, FactSource
from nodeagent.diagnose.engine.data_root import read_containers
from nodeagent.diagnose.engine.facts import (
    REQUIRES_ENGINE,
    innermost_error,
    query_engine,
    query_engine_if_up,
    try_engine_query,
)
from nodeagent.diagnose.services.failures import on_node
from nodeagent.diagnose.units.facts import read_process
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import DEFAULT_STOP_GRACE_S, SwarmTask
from nodeagent.shared.findings import Facts, Finding, post_startup_check, warning
from nodeagent.shared.fixes import Fixes, safe

MAX_INSPECTED = 5  # containers, each with its own API call
# Init programs, which run as the first process and only wait for the real program.
INIT_PROGRAMS = ("docker-init", "tini", "dumb-init")
MAX_LINE_LENGTH = 300  # of a line of a container's output
# What precedes each part of a log: https://docs.docker.com/reference/api/engine/, `ContainerAttach`
_FRAME_HEADER = re.compile(r"[\0-\3]\0\0\0.{4}", re.DOTALL)

JUST_EXITED_S = 10.0  # somebody, or the Engine, may be about to start it again
STOP_MARGIN_S = 30.0  # after its grace period, for the Engine to kill a task and to report that
MAX_RESTARTS = 2  # this many may be a coincidence


class ContainerFacts(StoredContainer):
    """A container, with the facts that are not in its files."""

    did_run: bool  # it ran in the baseline
    had_policy: bool  # it ran then, with a restart policy that keeps it running
    is_frozen: bool  # its program was sent SIGSTOP; `pid` is then that of the stopped process
    health: str  # starting | unhealthy; else ""
    last_words: str  # its last log line if it has exited, or its health check's output


def _container_facts(context: Context) -> list[ContainerFacts]:
    baseline_items = context.cached(find_baseline).snapshot.get("container", {})
    stored = context.cached(read_containers)
    listed = (
        query_engine_if_up(context, "/containers/json", health=["starting", "unhealthy"])
        if stored
        else None
    )
    healths = {
        each["Id"]: "unhealthy" if "unhealthy" in each["Status"] else "starting"
        for each in listed or ()
    }
    found = []
    for container in sorted(stored, key=lambda each: -each["ended_at"]):
        if container["service"] and container["state"] not in ("running", "paused"):
            continue  # the Swarm has replaced it, or use.tasks reports why not
        did_run = baseline_items.get(container["name"], Item()).value == "running"
        policy = baseline_items.get(f"{container['name']}: restart", Item()).value
        frozen_pid = _frozen_pid(context, container["pid"]) if container["pid"] else 0
        facts: ContainerFacts = {
            **container,
            "did_run": did_run,
            "had_policy": did_run and policy in ("always", "unless-stopped"),
            "is_frozen": bool(frozen_pid),
            "pid": frozen_pid or container["pid"],
            "health": healths.get(container["id"], ""),
            "last_words": "",
        }
        found.append(facts)
    failing = [each for each in found if each["health"] == "unhealthy" or _has_failed(each)]
    for each in failing[:MAX_INSPECTED]:
        each["last_words"] = _last_output(context, each)
    return found


def _frozen_pid(context: Context, pid: int) -> int:
    """Return a container's first process, or its init's child, if it is stopped; else 0."""
    pids = [pid]
    if context.read_text(f"/proc/{pid}/comm").strip() in INIT_PROGRAMS:
        pids += map(int, context.read_text(f"/proc/{pid}/task/{pid}/children").split()[:1])
    return next((each for each in pids if read_process(context, each)["state"] == "T"), 0)


def _has_failed(container: ContainerFacts) -> bool:
    has_ended = container["state"] in ("restarting", "exited")
    return has_ended and (container["did_run"] or container["policy"] != "no")


def _last_output(context: Context, container: ContainerFacts) -> str:
    """Return a container's last health check output, or else its last log line."""
    path = f"/containers/{container['id']}"
    if container["health"]:
        checks = nested_object(
            try_engine_query(context, f"{path}/json") or {}, "State", "Health"
        ).get("Log") or [{}]
        return safe_line(checks[-1].get("Output", ""), MAX_LINE_LENGTH)
    return "".join(last_log_lines(context, path, 1))


def last_log_lines(context: Context, path: str, count: int) -> list[str]:
    """Return the end of the log of `/containers/ID` or `/tasks/ID`; [] on any failure."""
    stream = try_engine_query(context, f"{path}/logs?stdout=1&stderr=1&tail={count}") or ""
    text = redact(sanitize(_FRAME_HEADER.sub("", str(stream))))
    return [safe_line(line, MAX_LINE_LENGTH) for line in text.splitlines() if line.strip()][-count:]


CONTAINERS = FactSource("meant.containers", _container_facts)


def _lingering_tasks(context: Context) -> list[list[str]]:
    """On a manager, return the node and container of each task that should have stopped by now."""
    now = context.probes.clock()["now"]
    late = []
    for task in map(SwarmTask, query_engine_if_up(context, "/tasks") or ()):
        limit_s = (task.template.stop_grace_period_s or DEFAULT_STOP_GRACE_S) + STOP_MARGIN_S
        if not task.is_wanted and task.state == "running" and now - task.updated_at > limit_s:
            late.append(task)
    nodes = map(SwarmNode.from_api, query_engine(context, "/nodes") if late else ())
    ready = {node.id: node.name for node in nodes if node.state == "ready"}
    return [[ready[task.node_id], task.container_id[:12]] for task in late if task.node_id in ready]


def list_tasks(context: Context) -> list[JsonObject]:
    """Return all tasks; none unless this is a manager that answers. Use it with `cached`."""
    return try_engine_query(context, "/tasks") or []


LINGERING = FactSource("meant.lingering", _lingering_tasks, is_slow=True)


def _check_containers(facts: Facts) -> Iterator[Finding]:
    """Report containers that should run but do not, and the reverse."""
    for node, container_id in facts.if_collected(LINGERING, [])[:MAX_INSPECTED]:
        yield warning(
            cause=f"{node} has not stopped container {container_id}, whose task has ended",
            evidence=("the task's stop grace period has passed",),
            look=(on_node(node, "nodeagent diagnose"),),
            nodes=(node,),
            is_elsewhere=node != short_hostname(facts[HOST_NAME]),
        )
    now = facts[CLOCK]["now"]
    for container in facts.if_collected(CONTAINERS, []):
        problem = _container_problem(container)
        if not problem:
            continue
        last_output = container["last_words"]
        evidence = (f"its last output: {last_output}",) if last_output else ()
        has_just_exited = now - container["ended_at"] < JUST_EXITED_S
        yield Finding(
            cause=f"container {container['name']} {problem}",
            evidence=(*evidence, *_port_conflict_evidence(container)),
            fix=_container_fix(container),
            look=_container_look(container),
            service=container["service"],
            severity="fail" if container["did_run"] else "warn",
            is_transient=container["state"] == "exited"
            and has_just_exited
            and not container["error"],
            explains=("eng.containers", "use.ports"),
            keywords=_container_keywords(container),
        )


def _container_problem(container: ContainerFacts) -> str:
    """Return what is wrong with a container that should run; "" for nothing."""
    state = container["state"]
    if state == "running":
        if container["is_frozen"]:
            return "hangs: its process was stopped by a signal"
        # The Swarm replaces an unhealthy task, and `use.tasks` says why.
        is_unhealthy = container["health"] == "unhealthy" and not container["service"]
        return "is unhealthy" if is_unhealthy else ""
    should_keep_running = container["had_policy"] or container["policy"] in (
        "always",
        "unless-stopped",
    )
    is_a_server = bool(container["ports"])
    if container["error"] and (should_keep_running or is_a_server):
        return f"does not start: {innermost_error(container['error'])}"
    reason = f"exit status {container['exit_code']}"
    if container["is_killed"]:
        reason = "out of memory"
    if state == "restarting" and container["restarts"] > MAX_RESTARTS and container["did_run"]:
        return f"keeps exiting: {reason}"
    has_failed = container["exit_code"] and (is_a_server or container["policy"] != "no")
    if state == "exited" and (should_keep_running or (container["did_run"] and has_failed)):
        return f"ended at {format_time(container['ended_at'])}, and does not run: {reason}"
    return ""


def _container_fix(container: ContainerFacts) -> Fixes:
    """Return the command that gets a container running, if there is one."""
    if container["is_frozen"]:
        return (safe(shell_command("kill", "-CONT", int(container["pid"]))),)
    if container["state"] in ("running", "restarting"):
        return ()
    return (safe(shell_command("docker", "start", container["name"])),)


def _container_look(container: ContainerFacts) -> tuple[str, ...]:
    """Return the command that shows a container's log, if its program may have logged the cause."""
    if container["is_frozen"] or container["error"]:
        return ()
    return (shell_command("docker", "logs", "--tail", "20", container["name"]),)


def _port_conflict_evidence(container: ContainerFacts) -> tuple[str, ...]:
    """Return how to find what holds a container's port, or a workaround for port 53."""
    taken = re.search(r":(\d+)\S* (bind: |failed: )?(address|port is) already", container["error"])
    if taken is None:
        return ()
    if taken[3] == "port is":
        return (f"docker ps --filter publish={taken[1]} says which container has it",)
    if taken[1] != "53":
        return (f"ss -lntup sport = :{taken[1]} says who has it",)
    return (
        f"this node serves DNS at {ADDRESS}:53, so no container can have port 53 of all "
        "addresses; recreate it on one address: -p ADDRESS:53:53/udp -p ADDRESS:53:53/tcp",
    )


def _container_keywords(container: ContainerFacts) -> str:
    """Return a container's ports, mount sources and log addresses, to match changes with."""
    return " ".join((*container["ports"], *container["mounts"].values(), *container["logs"][1:]))


CHECKS = (
    post_startup_check(
        "use.containers",
        "use",
        "containers that should run are running",
        _check_containers,
        REQUIRES_ENGINE,
    ),
)
