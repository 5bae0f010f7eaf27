"""Checks that the node does its job: writes to disks, runs and serves containers.

These checks see only symptoms, and correlate.py adds the change that caused them. They come last,
because another check that has found the cause says more.

The names of active probes, such as `mount /srv` or `port 80 of container web`, are identifiers that
are stored in the baseline. So the checks may parse them.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from functools import partial

from nodeagent.agent.steps.node.dns import ADDRESS
from nodeagent.core import paths
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.baseline.describe_change import format_time
from nodeagent.diagnose.collect import FactSource
from nodeagent.diagnose.common_facts import CLOCK
from nodeagent.diagnose.engine.containers import container_title
from nodeagent.diagnose.engine.error_text import innermost_error
from nodeagent.diagnose.engine.findings import REQUIRES_ENGINE
from nodeagent.diagnose.services.checks import check_tasks
from nodeagent.diagnose.use import active_probes, workloads_facts
from nodeagent.diagnose.use.active_probes import NO_RESULTS, ProbeResults
from nodeagent.diagnose.use.workloads_facts import ContainerFacts, OutOfService
from nodeagent.shared.findings import Facts, Finding, failure, note, post_startup_check, warning

JUST_EXITED_S = 10.0  # somebody, or the Engine, may be about to start it again
JUST_STARTED_S = 20.0  # its program may not listen yet
MAX_RESTARTS = 2  # this many may be a coincidence
MAX_ERROR_LENGTH = 200
IF_INTENDED = "if this is intended: nodeagent changes --record-baseline"


def _failed_probes(facts: Facts, source: FactSource[ProbeResults]) -> dict[str, str]:
    """Return the error of each probe that succeeded in the baseline and fails now, by its name."""
    return facts.if_collected(source, NO_RESULTS)["failed"]


def _check_disks(facts: Facts) -> Iterator[Finding]:
    """Report disks that are no longer mounted, and paths that can no longer be read or written."""
    for name, error in _failed_probes(facts, active_probes.DISKS).items():
        mount_point = name.removeprefix("mount ")
        if mount_point != name:
            cause = f"the disk at {mount_point} is not mounted any more"
            yield failure(cause=cause, evidence=(f"findmnt {mount_point}: {error}", IF_INTENDED))
        else:
            path = shlex.quote(name.partition(" as ")[0].split(" ")[-1])
            is_of_user = " as user " in name
            yield Finding(
                cause=f"cannot {name}: {error}",
                evidence=(IF_INTENDED,) if is_of_user else (),
                severity="warn" if is_of_user else "fail",
                keywords="/etc/group" if name.startswith("use ") else "",
                look=(f"du -xh -d2 {path} | sort -h | tail",) if "No space" in error else (),
                explains=("use.start", "use.ports", "use.packages"),
            )


def _check_containers(facts: Facts) -> Iterator[Finding]:
    """Report containers that should run but do not."""
    now = facts[CLOCK]["now"]
    for container in facts.if_collected(workloads_facts.CONTAINERS, []):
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


def _container_fix(container: ContainerFacts) -> tuple[str, ...]:
    """Return the command that gets a container running, if there is one."""
    if container["is_frozen"]:
        return (f"kill -CONT {int(container['pid'])}",)
    if container["state"] in ("running", "restarting"):
        return ()
    return (f"docker start {shlex.quote(container['name'])}",)


def _container_look(container: ContainerFacts) -> tuple[str, ...]:
    """Return the command that shows a container's log, if its program can have said why."""
    if container["is_frozen"] or container["error"]:
        return ()
    return (f"docker logs --tail 20 {shlex.quote(container['name'])}",)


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
        f"this node answers for names at {ADDRESS}:53, so no container can have port 53 of all "
        "addresses; make it anew with the machine's own: -p ADDRESS:53:53/udp -p ADDRESS:53:53/tcp",
    )


def _container_keywords(container: ContainerFacts) -> str:
    """Return a container's ports, mount sources and log addresses, to match changes with."""
    return " ".join((*container["ports"], *container["mounts"].values(), *container["logs"][1:]))


def _check_ports(facts: Facts) -> Iterator[Finding]:
    """Report published ports that no longer answer, from this machine or from outside."""
    now = facts[CLOCK]["now"]
    running = {
        container_title(each): each for each in facts.if_collected(workloads_facts.CONTAINERS, [])
    }
    failed = _failed_probes(facts, active_probes.PORTS)
    for name, error in failed.items():
        container = running.get(name.partition(" of ")[2])
        if container is not None:
            is_young = now - container["began_at"] < JUST_STARTED_S
            yield failure(
                cause=f"{name} does not answer any more: {error}",
                evidence=(IF_INTENDED,),
                look=(f"docker logs --tail 20 {shlex.quote(container['name'])}",),
                service=container["service"],
                is_transient=is_young or container["health"] == "starting",
                keywords=container["name"],
            )
    for name, error in _failed_probes(facts, active_probes.FROM_OUTSIDE).items():
        if name.partition(",")[0] not in failed:
            make_finding = failure if name.startswith("port") else warning
            yield make_finding(
                cause=f"{name.replace(',', '')} is closed now",
                evidence=(error, IF_INTENDED),
                service=name.partition(",")[0].partition(" of service ")[2],
            )


def _check_logs(facts: Facts) -> Iterator[Finding]:
    """Report log drivers whose endpoint does not answer, so that containers do not start."""
    default_driver_error = facts.if_collected(workloads_facts.DEFAULT_LOG_ERROR, "")
    if default_driver_error:
        yield failure(
            cause=f"no new container starts, for nobody takes its log: {default_driver_error}",
            evidence=(f"{paths.DAEMON_JSON}: log-driver",),
            explains=("use.start", "use.containers", "use.tasks", "eng.cfg.agent", "eng.cfg.drift"),
        )
    for name, error in _failed_probes(facts, active_probes.LOG_LISTENERS).items():
        yield warning(
            cause=f"nobody answers as {name}: it would not start again", evidence=(error,)
        )


def _check_packages(facts: Facts) -> Iterator[Finding]:
    """Report that `apt-get update` fails, in the active probe or in the agent's last update."""
    error = _failed_probes(facts, active_probes.PACKAGE_SOURCES).get(active_probes.APT_PROBE)
    works_again = (
        active_probes.APT_PROBE
        in facts.if_collected(active_probes.PACKAGE_SOURCES, NO_RESULTS)["worked"]
    )
    if not error and not works_again:
        error = facts.if_collected(workloads_facts.UPDATE_ERROR, "")
    if error:
        yield warning(
            cause=shorten(f"this machine gets no updates: {error}", MAX_ERROR_LENGTH),
            evidence=(error,) if len(error) > 170 else (),
            look=(active_probes.APT_PROBE,),
            keywords="443" if "https" in error else "80",
        )


def _check_out_of_service(facts: Facts) -> Iterator[Finding]:
    """Report what was drained, scaled to 0, paused, stopped or put in maintenance.

    That is a warning until the owner has accepted it into the baseline, and a note from then on.
    """
    for entry in facts.if_collected(workloads_facts.OUT_OF_SERVICE, []):
        yield _out_of_service_finding(entry)
    now = facts[CLOCK]["now"]
    for container in facts.if_collected(workloads_facts.CONTAINERS, []):
        name = container["name"]
        if container["state"] == "paused":
            make_finding = warning if container["did_run"] or container["service"] else note
            yield make_finding(
                cause=f"container {name} was paused",
                fix=(f"docker unpause {shlex.quote(name)}",),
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
                fix=(f"docker start {shlex.quote(name)}",),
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
            fix=(f"docker node update --availability active {shlex.quote(name)}  # on a server",),
            nodes=(name,),
        )
    if entry["kind"] == "service":
        scale = shlex.quote(f"{name}={how}")
        return make_finding(
            cause=f"service {name} was scaled to 0 at {since}",
            fix=(f"docker service scale --detach {scale}",),
            service=name,
        )
    service = name.removeprefix("node").removeprefix("service ")
    which = f" -service={shlex.quote(service)}" if service else ""
    return make_finding(
        cause=f"Consul leaves {name if service else 'this node'} out of its answers: "
        f"in maintenance since {since}",
        evidence=(
            f"its reason: {shorten(how, MAX_ERROR_LENGTH)}",
            *((IF_INTENDED,) if entry["is_new"] else ()),
        ),
        fix=(f"nodeagent consul maint -disable{which}",),
        explains=("consul.dns", "consul.services", "use.names"),
    )


CHECKS = (
    post_startup_check(
        "use.disks", "use", "disks are mounted, and take what is written", _check_disks
    ),
    post_startup_check("use.logs", "use", "somebody takes the logs of containers", _check_logs),
    post_startup_check(
        "use.containers",
        "use",
        "containers that should run are running",
        _check_containers,
        REQUIRES_ENGINE,
    ),
    post_startup_check(
        "use.tasks", "use", "services have their tasks", check_tasks, REQUIRES_ENGINE
    ),
    post_startup_check(
        "use.ports",
        "use",
        "published ports answer that did so before",
        _check_ports,
        REQUIRES_ENGINE,
    ),
    post_startup_check("use.packages", "use", "the sources of packages answer", _check_packages),
    post_startup_check(
        "use.aside",
        "use",
        "nothing was drained, stopped or put in maintenance",
        _check_out_of_service,
    ),
)
