"""Consul on this node: whether it can start, starts, and answers.

The checks stand in the order of blame: what keeps Consul from starting comes before the container
that does not run, and that before the port that does not answer. A file that is wrong while Consul
runs is only a warning, for Consul reads most of them at its next start.

Whether the files say what they should is known to the steps that write them, whose words are shown
here. consul_evidence.py has what these checks share with those of the cluster (peers.py).
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace

from nodeagent import paths
from nodeagent.diagnose.checks.consul_common import (
    ADDRESS,
    CONSEQUENCES,
    RECENT_S,
    RETRIED_S,
    agent_of,
    blame,
    blame_port_holder,
    blame_step,
    is_down,
    is_restarted,
    log_line,
    messages_of_taken_ports,
    own_of,
    ports_taken,
    program_of,
    reason_of_end,
    recent_messages,
    refusal_of,
    remark,
    replace_database,
    restart_consul,
    severity_of_other_node,
)
from nodeagent.diagnose.facts.consul import CONSUL_FILES, CONSUL_LOG, CONSUL_STATUS, ConsulStatus
from nodeagent.diagnose.facts.consul_cluster import CONSUL_INGRESS, CONSUL_LED
from nodeagent.diagnose.facts.preconditions import CLOCK, SPEC
from nodeagent.diagnose.facts.units import Process
from nodeagent.diagnose.findings import Check, Facts, Finding, settling
from nodeagent.diagnose.step_findings import find_step, is_yet_to_come, step_finding, wake_agent
from nodeagent.steps.consul.consul_config import SYSTEM_DOCKER
from nodeagent.steps.swarm.orphaned_workers import ASK_AGAIN

DAY_S = 86400
# A container that has ended so often in a row, and been up since for less than this.
LOOP_RESTARTS = 3
LOOP_S = 60
LAST_RUN_S = 15.0  # a Consul that cannot start ends sooner
# Until a new token counts: the servers have to admit it, and Consul asks again after 30 s
# (acl.token_ttl).
ADMITTED_S = 40.0

# Sentences of the step `secrets` about certificates; to renew one in good time is not among them.
_NO_SERVER = r"No cluster leader|No known Consul servers|rpc error getting client"
_TLS = r"cert/key pair|\.pem|x509|tls: |CA File|CA Path|certificate|parse PEM"


@dataclass(frozen=True)
class _Damage:
    """One way in which Consul cannot use its data directory."""

    pattern: str  # in Consul's log
    cause: str
    fix: str
    is_mended_by_fix: bool = False  # Consul is to be restarted after it
    # While Consul runs, there is no such damage: what a token must not do sounds the same, or an
    # earlier run has said it.
    ends_consul: bool = False


_DAMAGES = (
    _Damage("no space left on device", "the disk is full", f"df -h {paths.STATE}"),
    _Damage(
        "read-only file system", "its file system is read-only", f"findmnt -T {paths.CONSUL_DATA}"
    ),
    _Damage("[Ii]nput/output error", "the disk fails", "dmesg --level=err,crit"),
    _Damage(
        "permission denied|not permitted",
        "it has no permission to write",
        f"chown -R --reference={paths.CONSUL_DATA} {paths.CONSUL_DATA}",
        is_mended_by_fix=True,
        ends_consul=True,
    ),
    _Damage("NodeID in .* is invalid", "node-id is damaged", f"cat {paths.CONSUL_DATA}/node-id"),
    # Consul makes it again from the key in keys.json, as at its first start.
    _Damage(
        "configure keyring",
        "local.keyring is damaged",
        f"mv {paths.CONSUL_KEYRING} {paths.CONSUL_KEYRING}.damaged",
        is_mended_by_fix=True,
    ),
    _Damage(
        r"start Raft|invalid database|checksum error|^panic: .*(page|bolt|freelist)|corrupt"
        r"|unexpected fault|^fatal error: fault",
        "its raft database is damaged (raft/raft.db or raft/wal)",
        "",  # by replace_database
        ends_consul=True,
    ),
)


# -- consul.config


def _config(facts: Facts) -> Iterator[Finding]:
    """consul.json is of no use at all, or a step would write it or keys.json anew.

    The first is said here, because the step `consul` is not asked while an earlier one is not done.
    """
    problem = facts[CONSUL_FILES]["config"]["problem"]
    cause = f"{paths.CONSUL_CONFIG.name} {problem}"
    if problem and is_down(facts):
        log = log_line(facts, reason_of_end(facts))
        fix = (wake_agent(facts), restart_consul(facts))
        may_pass = is_yet_to_come(facts, "consul")
        yield blame(cause, paths.CONSUL_CONFIG, log, fix=fix, may_pass=may_pass)
    elif problem:
        cause += "; Consul still runs, but would not restart"
        yield remark(cause, paths.CONSUL_CONFIG, fix=wake_agent(facts))
    else:
        yield from _changed_files(facts)


def _changed_files(facts: Facts) -> Iterator[Finding]:
    """Name the file itself: of consul.json, the step first writes a copy for Consul to validate."""
    findings = {
        paths.CONSUL_KEYS: blame_step(facts, "secrets", paths.CONSUL_KEYS),
        paths.CONSUL_CONFIG: blame_step(
            facts, "consul", paths.CONSUL_CONFIG, paths.CONSUL_CANDIDATE
        ),
    }
    for file, finding in findings.items():
        if finding:
            yield replace(finding, cause=f"{file} is not what the agent would write")


# -- consul.disk


def _disk(facts: Facts) -> Iterator[Finding]:
    """Consul names the damage itself. Of several rows that fit, the first is the cause."""
    for damage in _DAMAGES:
        message = _damage_message(facts, damage)
        if message and not re.search(rf"bind: |{_TLS}", message):
            cause = f"Consul cannot use its data in {paths.CONSUL_DATA}: {damage.cause}"
            fix = [damage.fix or replace_database(facts)]
            if damage.is_mended_by_fix:
                fix.append(restart_consul(facts))
            explains = (*CONSEQUENCES, "host.databases")  # Consul says more of its own
            yield blame(cause, log_line(facts, message), fix=tuple(fix), explains=explains)
            return


def _damage_message(facts: Facts, damage: _Damage) -> str:
    """Consul's words for this damage: why it has ended, or the latest that it has logged."""
    if is_down(facts):
        reason = reason_of_end(facts)
        # It is started again and again. What an earlier start died of may have been mended.
        messages = recent_messages(facts, damage.pattern, LAST_RUN_S)
        if re.search(damage.pattern, reason):
            return reason
        return messages[0] if messages else ""
    messages = recent_messages(facts, damage.pattern)
    if damage.ends_consul or not messages:
        return ""
    return messages[-1]


# -- consul.bind


def _bind(facts: Facts) -> Iterator[Finding]:
    """Consul cannot have its ports, or a service of the Swarm gets what is sent there.

    Ports 8500 and 8600 have checks of their own: consul.http and consul.dns.
    """
    published_ports = facts.known(CONSUL_INGRESS) or {}
    for port, name in published_ports.items():
        service = f"the Swarm's service {name}" if name else "a service of the Swarm"
        fix = f"docker service ls | grep ':{port}->'  # on a manager"
        if name:
            inspect = f"docker service inspect --pretty {shlex.quote(name)}"
            fix = f"{inspect}  # let it publish another port"
        yield blame(
            f"{service} publishes port {port} and receives the traffic for Consul",
            f"iptables -t nat -S DOCKER-INGRESS: --dport {port}",
            fix=fix,
        )
    for taken_port in ports_taken(facts):
        if taken_port not in (paths.CONSUL_HTTP_PORT, paths.CONSUL_DNS_PORT):
            yield blame_port_holder(facts, taken_port)


# -- consul.tls


def _tls(facts: Facts) -> Iterator[Finding]:
    """A certificate is out of date, of another CA or refused.

    Gossip has another key, so members still see each other alive, and no call passes.
    """
    if not facts[SPEC].get("is_secured"):
        return
    file = paths.CONSUL_CERTIFICATE
    subject = f"Consul's certificate ({file.name})"
    fix = ("date", wake_agent(facts))
    certificate = facts[CONSUL_FILES]["certificate"]
    left_s = certificate["not_after"] - facts[CLOCK]["now"] if certificate else 0
    of_step = blame_step(facts, "secrets", "certificate-invalid", paths.CONSUL_AUTHORITIES, file)
    if left_s < 0:
        yield blame(f"{subject} expired {-left_s / DAY_S:.1f} days ago", file, fix=fix)
    elif of_step:
        files = f"{paths.CONSUL_AUTHORITIES}, {file}"  # a server's step does not name the latter
        yield replace(of_step, evidence=(*of_step.evidence, files))
    elif certificate and not certificate["has_key"]:
        yield blame(f"{subject} has no key, or another certificate's", file, fix=fix)
    elif certificate:
        lifetime_s = certificate["not_after"] - certificate["not_before"]
        if left_s < 0.2 * lifetime_s:  # a server renews it at half of its time
            cause = f"{subject} expires in {left_s / DAY_S:.1f} days and is not renewed"
            yield remark(cause, file, fix=fix)
        yield from _tls_refusals(facts)


def _tls_refusals(facts: Facts) -> Iterator[Finding]:
    """What other members and this node say of each other's certificates."""
    if is_down(facts):
        return
    agent = agent_of(facts)
    has_begun = agent.get("leader") or agent.get("peers")
    # Servers that have never had a leader try each other for a minute, and then no more.
    recent_s = RETRIED_S if has_begun else DAY_S
    refusals = []
    for message in recent_messages(facts, r"x509: |tls: ", recent_s):
        names = ", ".join(_other_members_in(facts, message)[:3])
        if names:
            refusals.append((names, message))
    if not refusals:
        return
    # What this node refuses itself comes with a reason; others only say `bad certificate`.
    own_refusals = [refusal for refusal in refusals if "remote error" not in refusal[1]]
    names, message = (own_refusals or refusals)[-1]
    reason = re.split(r"x509: |tls: ", message)[-1]
    reason = re.split(r'["(:]', reason)[0].strip()
    cause = f"{names} refuses this node's certificate: {reason}"
    if own_refusals:
        cause = f"this node refuses the certificate of {names}: {reason}"
    yield blame(
        cause,
        log_line(facts, message),
        fix=("date", f"openssl x509 -noout -dates -issuer -in {paths.CONSUL_CERTIFICATE}"),
        severity=severity_of_other_node(facts),
    )


def _other_members_in(facts: Facts, message: str) -> list[str]:
    """Return the names of the other members that a message has by address or by name."""
    words = {*ADDRESS.findall(message), *re.findall(r"server=([^\s:]+)", message)}
    names = []
    for member in agent_of(facts).get("members") or ():
        is_own = member["address"] == own_of(facts).get("address")
        if not is_own and words & {member["address"], member["name"]}:
            names.append(member["name"])
    return names


# -- consul.container


def _container(facts: Facts) -> Iterator[Finding]:
    """Consul's container or unit does not run, for no reason that an earlier check knows."""
    status = facts[CONSUL_STATUS]
    if messages_of_taken_ports(facts):
        return  # consul.bind, consul.http, consul.dns
    if status.get("engine"):
        yield blame(
            f"the System Engine, in which Consul runs, does not answer: {status['engine']}",
            paths.SYSTEM_ENGINE_SOCKET,
            fix=f"systemctl restart {paths.SYSTEM_ENGINE_UNIT}",
            explains=("consul.http",),
        )
        return
    reason = reason_of_end(facts)
    if status["status"] == "running" and not reason:
        yield from _crash_loop(status)
        return
    kind = status["kind"]
    cause, fix = _why_not_running(facts, status, reason)
    restarts = f"{kind} consul: {status['status']}, restarted {status.get('restarts', 0)} times"
    unnamed_file = paths.CONSUL_CERTIFICATE if "cert/key pair" in reason else ""
    yield blame(cause, restarts, log_line(facts, reason), unnamed_file, fix=fix)


def _crash_loop(status: ConsulStatus) -> Iterator[Finding]:
    """A container that runs just now, between two of its ends."""
    restarts = status.get("restarts", 0)
    if restarts >= LOOP_RESTARTS and status.get("age_s", LOOP_S) < LOOP_S:
        cause = f"Consul has exited {restarts} times, last {status['age_s']} s ago"
        yield remark(cause, fix=f"{SYSTEM_DOCKER} logs --tail 50 consul")


def _why_not_running(facts: Facts, status: ConsulStatus, reason: str) -> tuple[str, str]:
    """Return why there is no Consul, as a sentence, and the command that starts it."""
    state = status["status"]
    kind = status["kind"]
    if state == "absent":
        return f"there is no Consul {kind} on this node", wake_agent(facts)
    if state == "paused":
        return "Consul's container is paused", f"{SYSTEM_DOCKER} unpause consul"
    if state == "lost":
        return "Consul has ended, and the System Engine was not told", restart_consul(facts)
    start = f"{SYSTEM_DOCKER} start consul" if kind == "container" else restart_consul(facts)
    if reason:
        return f"Consul does not start: {reason}", start
    if status.get("is_oom"):
        return f"Consul's {kind} is {state}: killed for memory", start
    error = status.get("error") or f"exit status {status.get('exit_code', 0)}"
    return f"Consul's {kind} is {state}: {error}", start


# -- consul.http


def _http(facts: Facts) -> Iterator[Finding]:
    """Another program or another Consul has the port, or nobody answers there."""
    agent = agent_of(facts)
    http = agent["http"]
    if http == "foreign":
        program = program_of(agent.get("listener"), "some process")
        cause = f"{paths.CONSUL_HTTP} belongs to {program}, not to Consul"
        yield blame(
            cause,
            f"GET http://{paths.CONSUL_HTTP}/",
            fix=f"ss -lntp 'sport = :{paths.CONSUL_HTTP_PORT}'",
        )
    elif http == "timeout":
        cause, fix = _why_silent(facts, agent.get("listener") or {})
        yield blame(cause, f"GET http://{paths.CONSUL_HTTP}/", fix=fix)
    elif paths.CONSUL_HTTP_PORT in ports_taken(facts):
        another_consul = step_finding(facts, "consul", ("other-consul-running",), CONSEQUENCES)
        yield another_consul or blame_port_holder(facts, paths.CONSUL_HTTP_PORT)
    elif http != "ok":
        # It follows from whatever else keeps Consul from running.
        cause = f"Consul does not answer on {paths.CONSUL_HTTP}: {http}"
        yield blame(cause, fix=restart_consul(facts), explains=(), may_pass=is_restarted(facts))


def _why_silent(facts: Facts, listener: Process) -> tuple[str, str]:
    """Return why a call was taken and not answered, by the process that has the port; and a fix."""
    program = program_of(listener, "some process")
    state = listener.get("state")  # as proc(5) has it
    busy_percent = listener.get("busy_percent", 0)
    if state == "T":
        cause = f"Consul is stopped by a signal: {program} accepts connections but does not answer"
        return cause, f"kill -CONT {int(listener['pid'])}"
    if state == "D":
        cause = f"Consul hangs: {program} waits for a disk"
    elif busy_percent >= 80:
        cause = f"Consul is too busy to answer: {program} uses {busy_percent} % of a CPU"
    else:
        place = paths.CONSUL_HTTP
        cause = f"Consul hangs: {program} accepts connections on {place} but does not answer"
    return cause, restart_consul(facts)


# -- consul.acl


def _acl(facts: Facts) -> Iterator[Finding]:
    """This node's tokens are missing or unknown, and Consul refuses, or shows empty lists."""
    if not facts[SPEC].get("is_secured"):
        return
    refusal = blame_step(facts, "secrets", paths.CONSUL_TOKENS) or _token_refusal(facts)
    if refusal:
        yield refusal
        return
    forgotten_workers = find_step(facts, "members").get(
        "notice"
    )  # see steps/swarm/orphaned_workers.py
    if forgotten_workers:
        cause = forgotten_workers.partition("; ")[0]
        yield remark(cause, forgotten_workers, fix=f"on each of them: {ASK_AGAIN}")
    # What it could not do with its former token, or while no server could tell of it, is over.
    entries = (facts.known(CONSUL_LOG) or {}).get("entries", ())
    unanswered = [entry["at"] for entry in entries if re.search(_NO_SERVER, entry["text"])]
    known_since = max([facts[CONSUL_FILES].get("keys_since", 0.0), *unanswered]) + ADMITTED_S
    token_age_s = facts[CLOCK]["now"] - known_since
    pattern = "(Node|Service|Check|Coord).* blocked by ACLs"
    blocked = recent_messages(facts, pattern, min(token_age_s, RECENT_S))
    if agent_of(facts).get("leader") and blocked:
        cause = "the token that Consul itself uses here may not register this node"
        yield remark(cause, blocked[-1], fix=wake_agent(facts))


def _token_refusal(facts: Facts) -> Finding | None:
    """What Consul answers to the recovery token and to the node's own: `403 ACL not found`."""
    led = facts.known(CONSUL_LED) or {}
    token_refusal = led.get("token", "")
    recovery_refusal = refusal_of(facts, "self")
    fix = wake_agent(facts)
    if "ACL support disabled" in token_refusal:
        cause = "Consul runs without access rules, but the spec has security on"
        fix = restart_consul(facts)
    elif recovery_refusal.startswith("4"):
        cause = f"Consul refuses this node's recovery token: {recovery_refusal}"
        fix = restart_consul(facts)
    elif token_refusal.startswith("4") and facts[SPEC].get("role") == "worker":
        cause = f"Consul does not know this node's token, or has lost all its data: {token_refusal}"
        fix = f"mv {paths.NODE_TOKEN} {paths.NODE_TOKEN}.old && {fix}"  # it asks for another one
    elif token_refusal.startswith("4"):
        cause = f"Consul does not know this node's token: {token_refusal}"
    elif agent_of(facts).get("members") == []:
        cause = "Consul shows this node no members at all: its token allows nothing"
    else:
        return None
    files = f"{paths.CONSUL_TOKENS}; Consul read {paths.CONSUL_KEYS} at its start"
    return blame(cause, files, recovery_refusal, token_refusal, fix=fix)


CHECKS = (
    Check("consul.config", "consul", "Consul's configuration is the agent's, and valid", _config),
    Check("consul.disk", "consul", "Consul can read and write its data", _disk),
    Check("consul.bind", "consul", "Consul has its ports", _bind, ("host.net.address",)),
    Check("consul.tls", "consul", "Consul's certificate is valid, and its peers accept it", _tls),
    settling("consul.container", "consul", "Consul runs", _container),
    settling("consul.http", "consul", f"Consul answers on {paths.CONSUL_HTTP}", _http),
    settling("consul.acl", "consul", "Consul knows this node's tokens", _acl, ("consul.http",)),
)
