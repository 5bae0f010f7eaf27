"""Whether what a node is for works. These checks know no causes: explain.py adds the change.

They come last in the order of blame: where another check has found the cause, it says more.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from functools import partial

from nodeagent import paths
from nodeagent.diagnose.baseline.describe_change import date
from nodeagent.diagnose.facts import Source, active_probes, workloads
from nodeagent.diagnose.facts.active_probes import NO_TRIALS, Trials
from nodeagent.diagnose.facts.preconditions import CLOCK
from nodeagent.diagnose.facts.workloads import Aside, Container
from nodeagent.diagnose.findings import Facts, Finding, note, settling, warning
from nodeagent.steps.node.dns import ADDRESS

LIVE = ("unit.docker", "eng.socket")
JUST_ENDED_S = 10.0  # somebody, or the Engine, may be about to start it again
JUST_BEGUN_S = 20.0  # its program may not listen yet
MAX_RESTARTS = 2  # that may be a coincidence
LONGEST_ERROR = 200
IF_MEANT = "if it is meant to be so: nodeagent changes --remember"


def _failed(facts: Facts, source: Source[Trials]) -> dict[str, str]:
    return facts.newer(source, NO_TRIALS)["failed"]


def _names(facts: Facts) -> Iterator[Finding]:
    failed = _failed(facts, active_probes.NAMES)
    for name, words in list(failed.items())[:1]:
        if name.startswith(active_probes.IN_CONTAINER):  # the machine's own come first, and resolve
            marks = f"53 {ADDRESS} {paths.DAEMON_JSON}"
            yield warning(cause=f"{name} does not resolve any more: {words}", marks=marks)
            return
        yield Finding(
            cause=f"{name} does not resolve on this machine any more: {words}",
            evidence=(f"getaddrinfo fails for {', '.join(failed)}",),
            fix=(f"getent ahosts {shlex.quote(name.split()[-1])}",),
            explains=("use.packages",),
            marks=f"53 {' '.join(facts.maybe('net.dns').get('answers', ()))}",
        )


def _disks(facts: Facts) -> Iterator[Finding]:
    for name, words in _failed(facts, active_probes.DISKS).items():
        place = name.removeprefix("mount ")
        if place != name:
            cause = f"the disk at {place} is not mounted any more"
            yield Finding(cause=cause, evidence=(f"findmnt {place}: {words}", IF_MEANT))
        else:
            path = shlex.quote(name.partition(" as ")[0].split(" ")[-1])
            is_of_user = " as user " in name
            yield Finding(
                cause=f"cannot {name}: {words}",
                evidence=(IF_MEANT,) if is_of_user else (),
                severity="warn" if is_of_user else "fail",
                marks="/etc/group" if name.startswith("use ") else "",
                fix=(f"du -xh -d2 {path} | sort -h | tail",) if "No space" in words else (),
                explains=("use.ports", "use.packages"),
            )


def _containers(facts: Facts) -> Iterator[Finding]:
    for program, words in list(_failed(facts, active_probes.RUNTIME).items())[:1]:
        yield Finding(
            cause=f"no container starts, for containerd cannot run {program}: {words}",
            explains=("use.tasks",),
            marks=f"{active_probes.CONTAINERD} /usr/local/sbin/{program} /usr/sbin/{program}",
        )
    now = facts[CLOCK]["now"]
    for container in facts.newer(workloads.CONTAINERS, []):
        trouble = _trouble(container)
        if not trouble:
            continue
        words = container["last_words"]
        evidence = (f"its last words: {words}",) if words else ()
        has_just_ended = now - container["ended_at"] < JUST_ENDED_S
        yield Finding(
            cause=f"container {container['name']} {trouble}"[:300],
            evidence=(*evidence, *_taken_port(container)),
            fix=(_revival(container),),
            severity="fail" if container["did_run"] else "warn",
            may_pass=container["state"] == "exited" and has_just_ended and not container["error"],
            explains=("eng.containers", "use.ports"),
            marks=_marks(container),
        )


def _trouble(container: Container) -> str:
    """Return what is wrong with a container that is meant to run; "" for nothing."""
    state = container["state"]
    if state == "running":
        if container["is_frozen"]:
            return "hangs: its process was stopped by a signal"
        return "is unhealthy" if container["health"] == "unhealthy" else ""
    is_to_stay = container["had_policy"] or container["policy"] in ("always", "unless-stopped")
    is_a_server = bool(container["ports"])
    if container["error"] and (is_to_stay or is_a_server):
        return f"does not start: {_gist(container['error'])}"
    reason = f"exit status {container['exit_code']}"
    if container["is_killed"]:
        reason = "out of memory"
    if state == "restarting" and container["restarts"] > MAX_RESTARTS and container["did_run"]:
        return f"keeps exiting: {reason}"
    has_failed = container["exit_code"] and (is_a_server or container["policy"] != "no")
    if state == "exited" and (is_to_stay or (container["did_run"] and has_failed)):
        return f"ended at {date(container['ended_at'])}, and does not run: {reason}"
    return ""


def _gist(error: str) -> str:
    """Return the end of an error of the Engine's: the cause stands behind all who passed it on."""
    text = re.sub(r" \(?[0-9a-f]{64}\)?", "", error)
    return text if len(text) <= LONGEST_ERROR else f"…{text[-LONGEST_ERROR:]}"


def _revival(container: Container) -> str:
    name = shlex.quote(container["name"])
    if container["is_frozen"]:
        return f"kill -CONT {int(container['pid'])}"
    if container["state"] in ("running", "restarting"):
        return f"docker logs --tail 20 {name}"
    return f"docker start {name}"


def _taken_port(container: Container) -> tuple[str, ...]:
    """Return who has a port that a container wants, and the way round where that is the node."""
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


def _marks(container: Container) -> str:
    return " ".join((*container["ports"], *container["mounts"].values(), *container["logs"][1:]))


def _tasks(facts: Facts) -> Iterator[Finding]:
    for lack in facts.newer(workloads.LACKS, []):
        service = lack["service"]
        how = f"runs {lack['count']} tasks" if lack["count"] else "does not run on this node"
        look = f"docker service ps --no-trunc {shlex.quote(service)}"
        aside = [each for each in facts.known(workloads.ASIDE) or () if each["kind"] == "node"]
        waits = aside if "not available" in lack["error"] else []
        evidence = [_aside_finding(each).cause for each in waits]
        if lack.get("constraints") and "constraints" in lack["error"]:
            evidence.append(f"its constraints: {lack['constraints']}")
        yield Finding(
            cause=f"service {service} {how}: {_gist(lack['error'])}",
            evidence=tuple(evidence),
            may_pass=lack.get("is_new", False),
            fix=tuple(_aside_finding(each).fix[0] for each in waits)
            or (look if lack["count"] else f"# on a server: {look}",),
            explains=("use.ports",),
        )


def _ports(facts: Facts) -> Iterator[Finding]:
    now = facts[CLOCK]["now"]
    running = {active_probes.title(each): each for each in facts.newer(workloads.CONTAINERS, [])}
    failed = _failed(facts, active_probes.PORTS)
    for name, words in failed.items():
        container = running.get(name.partition(" of ")[2])
        if container is not None:
            is_young = now - container["began_at"] < JUST_BEGUN_S
            yield Finding(
                cause=f"{name} does not answer any more: {words}",
                evidence=(IF_MEANT,),
                fix=(f"docker logs --tail 20 {shlex.quote(container['name'])}",),
                may_pass=is_young or container["health"] == "starting",
                marks=container["name"],
            )
    for name, words in _failed(facts, active_probes.FROM_OUTSIDE).items():
        if name.partition(",")[0] not in failed:
            report = Finding if name.startswith("port") else warning
            yield report(cause=f"{name.replace(',', '')} is closed now", evidence=(words, IF_MEANT))


def _logs(facts: Facts) -> Iterator[Finding]:
    trouble = facts.newer(workloads.DEFAULT_LOGS, "")
    if trouble:
        yield Finding(
            cause=f"no new container starts, for nobody takes its log: {trouble}",
            evidence=(f"{paths.DAEMON_JSON}: log-driver",),
            explains=("use.containers", "use.tasks", "eng.cfg.agent", "eng.cfg.drift"),
        )
    for name, words in _failed(facts, active_probes.LOG_LISTENERS).items():
        yield warning(
            cause=f"nobody answers as {name}: it would not start again", evidence=(words,)
        )


def _packages(facts: Facts) -> Iterator[Finding]:
    words = _failed(facts, active_probes.PACKAGE_SOURCES).get(active_probes.APT)
    works_again = (
        active_probes.APT in facts.newer(active_probes.PACKAGE_SOURCES, NO_TRIALS)["worked"]
    )
    if not words and not works_again:
        words = facts.newer(workloads.UPDATES, "")
    if words:
        yield warning(
            cause=f"this machine gets no updates: {words}"[:200],
            evidence=(f"{active_probes.APT}: {words}",) if len(words) > 170 else (),
            fix=(active_probes.APT,),
            marks="443" if "https" in words else "80",
        )


def _aside(facts: Facts) -> Iterator[Finding]:
    """A warning until its owner has said that he means it, and a note for as long as it lasts."""
    for aside in facts.newer(workloads.ASIDE, []):
        yield _aside_finding(aside)
    now = facts[CLOCK]["now"]
    for container in facts.newer(workloads.CONTAINERS, []):
        name = container["name"]
        if container["state"] == "paused":
            report = warning if container["did_run"] or container["service"] else note
            yield report(
                cause=f"container {name} was paused", fix=(f"docker unpause {shlex.quote(name)}",)
            )
        elif container["state"] == "stopped" and (
            container["policy"] != "no" or container["had_policy"]
        ):
            report = partial(warning, evidence=(IF_MEANT,)) if container["did_run"] else note
            yield report(
                cause=f"container {name} was stopped by hand at {date(container['ended_at'])}",
                fix=(f"docker start {shlex.quote(name)}",),
                may_pass=now - container["ended_at"] < JUST_ENDED_S,
            )


def _aside_finding(aside: Aside) -> Finding:
    name, how, since = aside["name"], aside["how"], date(aside["since"])
    report = partial(warning, evidence=(IF_MEANT,)) if aside["is_new"] else note
    if aside["kind"] == "node":
        state = "drained" if how == "drain" else "paused"
        return report(
            cause=f"node {name} gets no tasks: it is {state} in the Swarm since {since}",
            fix=(f"docker node update --availability active {shlex.quote(name)}  # on a server",),
        )
    if aside["kind"] == "service":
        scale = shlex.quote(f"{name}={how}")
        return report(
            cause=f"service {name} was scaled to 0 at {since}",
            fix=(f"docker service scale --detach {scale}",),
        )
    service = name.removeprefix("node").removeprefix("service ")
    which = f" -service={shlex.quote(service)}" if service else ""
    return report(
        cause=f"Consul leaves {name if service else 'this node'} out of its answers: "
        f"in maintenance since {since}",
        evidence=(f"its reason: {how[:200]}", *((IF_MEANT,) if aside["is_new"] else ())),
        fix=(f"nodeagent consul maint -disable{which}",),
        explains=("consul.dns", "consul.services", "use.names"),
    )


CHECKS = (
    settling("use.names", "use", "names resolve that did so before", _names),
    settling("use.disks", "use", "disks are mounted, and take what is written", _disks),
    settling("use.logs", "use", "somebody takes the logs of containers", _logs),
    settling("use.containers", "use", "containers run that are meant to", _containers, LIVE),
    settling("use.tasks", "use", "services have their tasks", _tasks, LIVE),
    settling("use.ports", "use", "published ports answer that did so before", _ports, LIVE),
    settling("use.packages", "use", "the sources of packages answer", _packages),
    settling("use.aside", "use", "nothing was drained, stopped or put in maintenance", _aside),
)
