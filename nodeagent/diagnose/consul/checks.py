"""Checks that Consul on this node can start, runs, and answers.

Causes come before consequences: what keeps Consul from starting is checked before whether it runs,
and that before whether its port answers. A wrong file is only a warning while Consul runs, because
Consul reads most files only at its start.

The steps that write Consul's files know whether their content is right, so their messages are
reported here. helpers.py has what these checks share with those in cluster_checks.py.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.agent.steps.consul.consul_config import SYSTEM_DOCKER_COMMAND
from nodeagent.agent.steps.members.report_lost_acl_tokens import NEW_TOKEN_COMMAND
from nodeagent.core import error_texts, paths
from nodeagent.core.durations import DAY_S
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.diagnose.agent.step_findings import (
    find_step,
    is_step_pending,
    step_finding,
    wake_agent_command,
)
from nodeagent.diagnose.common_facts import CLOCK, SPEC
from nodeagent.diagnose.consul.cluster_facts import CONSUL_INGRESS, CONSUL_QUORUM
from nodeagent.diagnose.consul.facts import CONSUL_FILES, CONSUL_LOG, CONSUL_STATUS, ConsulStatus
from nodeagent.diagnose.consul.helpers import (
    BROKEN_WITHOUT_CONSUL,
    IPV4_ADDRESS,
    RAFT_RETRY_S,
    RECENT_S,
    conflicting_ports,
    consul_agent,
    consul_self,
    consul_step_finding,
    describe_process,
    evidence_lines,
    exit_reason,
    is_consul_down,
    log_evidence,
    port_conflict_finding,
    port_conflict_messages,
    recent_log_messages,
    replace_database_command,
    request_error,
    restart_consul_command,
    shorten_cause,
    show_listener_command,
    warning_if_leader,
    was_just_restarted,
)
from nodeagent.diagnose.units.facts import ProcessFacts
from nodeagent.shared.findings import (
    Advice,
    Check,
    Facts,
    Finding,
    failure,
    post_startup_check,
    warning,
)

# Consul is in a crash loop after this many restarts in a row, if it has been up for less than this.
CRASH_LOOP_RESTARTS = 3
CRASH_LOOP_UPTIME_S = 60
LAST_RUN_S = 15.0  # a Consul that cannot start exits within this time
# How long a new token takes to work: the servers have to register it, and Consul caches their
# refusal for 30 s (acl.token_ttl).
TOKEN_ACTIVATION_S = 40.0

# Patterns for Consul's log.
_NO_SERVER_ERROR = r"No cluster leader|No known Consul servers|rpc error getting client"
_TLS_ERROR = r"cert/key pair|\.pem|x509|tls: |CA File|CA Path|certificate|parse PEM"


@frozen_dataclass
class _DataFault:
    """One reason why Consul cannot use its data directory."""

    pattern: str  # in Consul's log
    cause: str
    advice: Advice | None = None  # None: replace_database_command() applies
    # Consul cannot run with this fault. If it does run, a matching line is an ACL error that sounds
    # the same, or is from an earlier run.
    is_fatal: bool = False


_DATA_FAULTS = (
    _DataFault(
        f"(?i){error_texts.DISK_FULL}",
        "the disk is full",
        Advice(look=(f"du -xh -d2 {paths.STATE} | sort -h | tail",)),
    ),
    _DataFault(
        f"(?i){error_texts.READ_ONLY}",
        "its file system is read-only",
        Advice(look=(f"findmnt -T {paths.CONSUL_DATA}",)),
    ),
    _DataFault(
        f"(?i){error_texts.DISK_FAILED}", "the disk fails", Advice(look=("dmesg --level=err,crit",))
    ),
    _DataFault(
        "permission denied|not permitted",
        "it has no permission to write",
        Advice(fix=(f"chown -R --reference={paths.CONSUL_DATA} {paths.CONSUL_DATA}",)),
        is_fatal=True,
    ),
    _DataFault(
        "NodeID in .* is invalid",
        "node-id is damaged",
        Advice(look=(f"cat {paths.CONSUL_DATA}/node-id",)),
    ),
    # Consul recreates it from the key in keys.json, as at its first start.
    _DataFault(
        "configure keyring",
        "local.keyring is damaged",
        Advice(fix=(f"mv {paths.CONSUL_KEYRING} {paths.CONSUL_KEYRING}.damaged",)),
    ),
    _DataFault(
        r"start Raft|invalid database|checksum error|^panic: .*(page|bolt|freelist)|corrupt"
        r"|unexpected fault|^fatal error: fault",
        "its raft database is damaged (raft/raft.db or raft/wal)",
        is_fatal=True,
    ),
)


# -- consul.config


def _check_config(facts: Facts) -> Iterator[Finding]:
    """Find a consul.json that is unusable, or a consul.json or keys.json that a step would rewrite.

    The former is checked here because the step `consul` gives no result until all earlier steps are
    done.
    """
    problem = facts[CONSUL_FILES]["config"]["problem"]
    cause = f"{paths.CONSUL_CONFIG.name} {problem}"
    if problem and is_consul_down(facts):
        log = log_evidence(facts, exit_reason(facts))
        fix = (wake_agent_command(facts), restart_consul_command(facts))
        is_pending = is_step_pending(facts, "consul")
        yield failure(
            cause=shorten_cause(cause),
            evidence=evidence_lines(paths.CONSUL_CONFIG, log),
            fix=fix,
            explains=BROKEN_WITHOUT_CONSUL,
            is_transient=is_pending,
        )
    elif problem:
        cause += "; Consul still runs, but would not restart"
        yield warning(
            cause=shorten_cause(cause),
            evidence=evidence_lines(paths.CONSUL_CONFIG),
            fix=(wake_agent_command(facts),),
        )
    else:
        yield from _check_changed_files(facts)


def _check_changed_files(facts: Facts) -> Iterator[Finding]:
    """Find files that a step would rewrite.

    The cause names the file itself, because the step's first change to consul.json is to write a
    copy for Consul to validate.
    """
    findings = {
        paths.CONSUL_KEYS: consul_step_finding(facts, "secrets", paths.CONSUL_KEYS),
        paths.CONSUL_CONFIG: consul_step_finding(
            facts, "consul", paths.CONSUL_CONFIG, paths.CONSUL_CANDIDATE
        ),
    }
    for file, finding in findings.items():
        if finding:
            yield replace(finding, cause=f"{file} is not what the agent would write")


# -- consul.disk


def _check_data_directory(facts: Facts) -> Iterator[Finding]:
    """Find errors about the data directory in Consul's log. The first of _DATA_FAULTS wins."""
    for fault in _DATA_FAULTS:
        message = _fault_message(facts, fault)
        if message and not re.search(rf"bind: |{_TLS_ERROR}", message):
            cause = f"Consul cannot use its data in {paths.CONSUL_DATA}: {fault.cause}"
            explains = (*BROKEN_WITHOUT_CONSUL, "host.databases")  # Consul's log is more specific
            advice = fault.advice or Advice(look=(replace_database_command(facts),))
            yield failure(
                cause=shorten_cause(cause),
                evidence=evidence_lines(log_evidence(facts, message)),
                fix=(*advice.fix, restart_consul_command(facts)) if advice.fix else (),
                look=advice.look,
                explains=explains,
            )
            return


def _fault_message(facts: Facts, fault: _DataFault) -> str:
    """Return Consul's exit reason or log message that shows this fault; "" if there is none."""
    if is_consul_down(facts):
        reason = exit_reason(facts)
        # Consul is in a restart loop. What made an earlier start fail may have been fixed since.
        messages = recent_log_messages(facts, fault.pattern, LAST_RUN_S)
        if re.search(fault.pattern, reason):
            return reason
        return messages[0] if messages else ""
    messages = recent_log_messages(facts, fault.pattern)
    if fault.is_fatal or not messages:
        return ""
    return messages[-1]


# -- consul.bind


def _check_ports(facts: Facts) -> Iterator[Finding]:
    """Find ports of Consul that another program holds, or that a Swarm service publishes.

    Ports 8500 and 8600 have checks of their own: consul.http and consul.dns.
    """
    published_ports = facts.known(CONSUL_INGRESS) or {}
    for port, name in published_ports.items():
        service = f"the Swarm's service {name}" if name else "a service of the Swarm"
        look = f"docker service ls | grep ':{port}->'"
        if name:
            look = f"docker service inspect --pretty {shlex.quote(name)}"
        yield failure(
            cause=shorten_cause(
                f"{service} publishes port {port} and receives the traffic for Consul"
            ),
            evidence=(
                f"iptables -t nat -S DOCKER-INGRESS: --dport {port}",
                "the service has to publish another port",
            ),
            look=(f"{look}  # on a server",),
            explains=BROKEN_WITHOUT_CONSUL,
        )
    for taken_port in conflicting_ports(facts):
        if taken_port not in (paths.CONSUL_HTTP_PORT, paths.CONSUL_DNS_PORT):
            yield port_conflict_finding(facts, taken_port)


# -- consul.tls


def _check_tls(facts: Facts) -> Iterator[Finding]:
    """Find a certificate that has expired, is from another CA, or is refused.

    Gossip uses a separate key, so members still see each other as alive while every RPC fails.
    """
    if not facts[SPEC].get("is_secured"):
        return
    file = paths.CONSUL_CERTIFICATE
    subject = f"Consul's certificate ({file.name})"
    fix = (wake_agent_command(facts),)
    certificate = facts[CONSUL_FILES]["certificate"]
    left_s = certificate["not_after"] - facts[CLOCK]["now"] if certificate else 0
    from_step = consul_step_finding(
        facts, "secrets", "certificate-invalid", paths.CONSUL_AUTHORITIES, file
    )
    if left_s < 0:
        yield failure(
            cause=f"{subject} expired {-left_s / DAY_S:.1f} days ago",
            evidence=evidence_lines(file),
            fix=fix,
            look=("date  # is the clock right?",),
            explains=BROKEN_WITHOUT_CONSUL,
        )
    elif from_step:
        files = f"{paths.CONSUL_AUTHORITIES}, {file}"  # a server's step does not name the latter
        yield replace(from_step, evidence=(*from_step.evidence, files))
    elif certificate and not certificate["has_key"]:
        yield failure(
            cause=f"{subject} has no key, or another certificate's",
            evidence=evidence_lines(file),
            fix=fix,
            explains=BROKEN_WITHOUT_CONSUL,
        )
    elif certificate:
        lifetime_s = certificate["not_after"] - certificate["not_before"]
        if left_s < 0.2 * lifetime_s:  # a server renews it halfway through its lifetime
            cause = f"{subject} expires in {left_s / DAY_S:.1f} days and is not renewed"
            yield warning(cause=shorten_cause(cause), evidence=evidence_lines(file), fix=fix)
        yield from _check_tls_refusals(facts)


def _check_tls_refusals(facts: Facts) -> Iterator[Finding]:
    """Find log messages in which this node or another member refuses the other's certificate."""
    if is_consul_down(facts):
        return
    agent = consul_agent(facts)
    has_bootstrapped = agent.get("leader") or agent.get("peers")
    # Servers that have never had a leader try to reach each other for only a minute.
    recent_s = RAFT_RETRY_S if has_bootstrapped else DAY_S
    refusals = []
    for message in recent_log_messages(facts, r"x509: |tls: ", recent_s):
        names = ", ".join(_other_members_in(facts, message)[:3])
        if names:
            refusals.append((names, message))
    if not refusals:
        return
    # This node logs a reason when it refuses a certificate; others only say `bad certificate`.
    own_refusals = [refusal for refusal in refusals if "remote error" not in refusal[1]]
    names, message = (own_refusals or refusals)[-1]
    reason = re.split(r"x509: |tls: ", message)[-1]
    reason = re.split(r'["(:]', reason)[0].strip()
    cause = f"{names} refuses this node's certificate: {reason}"
    if own_refusals:
        cause = f"this node refuses the certificate of {names}: {reason}"
    finding = failure(
        cause=shorten_cause(cause),
        evidence=evidence_lines(log_evidence(facts, message)),
        look=("date", f"openssl x509 -noout -dates -issuer -in {paths.CONSUL_CERTIFICATE}"),
        explains=BROKEN_WITHOUT_CONSUL,
    )
    yield warning_if_leader(facts, finding)


def _other_members_in(facts: Facts, message: str) -> list[str]:
    """Return the names of the other members that a message mentions, by address or by name."""
    mentioned = {*IPV4_ADDRESS.findall(message), *re.findall(r"server=([^\s:]+)", message)}
    names = []
    for member in consul_agent(facts).get("members") or ():
        is_own = member["address"] == consul_self(facts).get("address")
        if not is_own and mentioned & {member["address"], member["name"]}:
            names.append(member["name"])
    return names


# -- consul.container


def _check_running(facts: Facts) -> Iterator[Finding]:
    """Find that Consul does not run, for a reason that no earlier check knows."""
    status = facts[CONSUL_STATUS]
    if port_conflict_messages(facts):
        return  # consul.bind, consul.http or consul.dns reports that
    if status.get("engine"):
        yield failure(
            cause=shorten_cause(
                f"the System Engine, in which Consul runs, does not answer: {status['engine']}"
            ),
            evidence=evidence_lines(paths.SYSTEM_ENGINE_SOCKET),
            fix=(f"systemctl restart {paths.SYSTEM_ENGINE_UNIT}",),
            explains=("consul.http",),
        )
        return
    reason = exit_reason(facts)
    if status["status"] == "running" and not reason:
        yield from _check_crash_loop(status)
        return
    kind = status["kind"]
    cause, fix = _why_not_running(facts, status, reason)
    restarts = f"{kind} consul: {status['status']}, restarted {status.get('restarts', 0)} times"
    unnamed_file = paths.CONSUL_CERTIFICATE if "cert/key pair" in reason else ""
    yield failure(
        cause=shorten_cause(cause),
        evidence=evidence_lines(restarts, log_evidence(facts, reason), unnamed_file),
        fix=(fix,),
        explains=BROKEN_WITHOUT_CONSUL,
    )


def _check_crash_loop(status: ConsulStatus) -> Iterator[Finding]:
    """Find a Consul that runs at the moment, but keeps exiting."""
    restarts = status.get("restarts", 0)
    uptime_s = status.get("age_s", CRASH_LOOP_UPTIME_S)
    if restarts >= CRASH_LOOP_RESTARTS and uptime_s < CRASH_LOOP_UPTIME_S:
        cause = f"Consul has exited {restarts} times, last {uptime_s} s ago"
        yield warning(
            cause=shorten_cause(cause), look=(f"{SYSTEM_DOCKER_COMMAND} logs --tail 50 consul",)
        )


def _why_not_running(facts: Facts, status: ConsulStatus, reason: str) -> tuple[str, str]:
    """Return why Consul does not run, and the command that starts it."""
    state = status["status"]
    kind = status["kind"]
    restart = restart_consul_command(facts)
    if state == "absent":
        return f"there is no Consul {kind} on this node", wake_agent_command(facts)
    if state == "paused":
        return "Consul's container is paused", f"{SYSTEM_DOCKER_COMMAND} unpause consul"
    if state == "lost":
        return "Consul has ended, and the System Engine has not noticed", restart
    start = f"{SYSTEM_DOCKER_COMMAND} start consul" if kind == "container" else restart
    if reason:
        return f"Consul does not start: {reason}", start
    if status.get("is_oom"):
        return f"Consul's {kind} is {state}: killed for memory", start
    error = status.get("error") or f"exit status {status.get('exit_code', 0)}"
    return f"Consul's {kind} is {state}: {error}", start


# -- consul.http


def _check_http(facts: Facts) -> Iterator[Finding]:
    """Find an HTTP port that does not answer, or that another program or another Consul holds."""
    agent = consul_agent(facts)
    http = agent["http"]
    if http == "foreign":
        program = describe_process(agent.get("listener"), "some process")
        cause = f"{paths.CONSUL_HTTP} belongs to {program}, not to Consul"
        yield failure(
            cause=shorten_cause(cause),
            evidence=(f"GET http://{paths.CONSUL_HTTP}/",),
            look=(show_listener_command(agent.get("listener"), paths.CONSUL_HTTP_PORT),),
            explains=BROKEN_WITHOUT_CONSUL,
        )
    elif http == "timeout":
        cause, fix = _why_no_answer(facts, agent.get("listener") or {})
        yield failure(
            cause=shorten_cause(cause),
            evidence=(f"GET http://{paths.CONSUL_HTTP}/",),
            fix=(fix,),
            explains=BROKEN_WITHOUT_CONSUL,
        )
    elif paths.CONSUL_HTTP_PORT in conflicting_ports(facts):
        another_consul = step_finding(
            facts, "consul", ("other-consul-running",), BROKEN_WITHOUT_CONSUL
        )
        yield another_consul or port_conflict_finding(facts, paths.CONSUL_HTTP_PORT)
    elif http != "ok":
        # It follows from whatever else keeps Consul from running.
        cause = f"Consul does not answer on {paths.CONSUL_HTTP}: {http}"
        yield failure(
            cause=shorten_cause(cause),
            fix=(restart_consul_command(facts),),
            is_transient=was_just_restarted(facts),
        )


def _why_no_answer(facts: Facts, listener: ProcessFacts) -> tuple[str, str]:
    """Return why the listener accepts connections but does not answer, and the fix."""
    program = describe_process(listener, "some process")
    state = listener.get("state")  # see proc(5)
    busy_percent = listener.get("busy_percent", 0)
    if state == "T":
        cause = f"Consul is stopped by a signal: {program} accepts connections but does not answer"
        return cause, f"kill -CONT {int(listener['pid'])}"
    if state == "D":
        cause = f"Consul hangs: {program} waits for a disk"
    elif busy_percent >= 80:
        cause = f"Consul is too busy to answer: {program} uses {busy_percent} % of a CPU"
    else:
        endpoint = paths.CONSUL_HTTP
        cause = f"Consul hangs: {program} accepts connections on {endpoint} but does not answer"
    return cause, restart_consul_command(facts)


# -- consul.acl


def _check_acl(facts: Facts) -> Iterator[Finding]:
    """Find tokens that are missing or unknown, so that Consul refuses requests or lists nothing."""
    if not facts[SPEC].get("is_secured"):
        return
    from_step = consul_step_finding(facts, "secrets", paths.CONSUL_TOKENS)
    refusal = from_step or _token_refusal_finding(facts)
    if refusal:
        yield refusal
        return
    # Workers whose tokens Consul has lost: see agent/steps/members/report_lost_acl_tokens.py.
    orphaned_workers = find_step(facts, "members").get("notice")
    if orphaned_workers:
        cause = orphaned_workers.partition("; ")[0]
        yield warning(
            cause=shorten_cause(cause),
            evidence=(orphaned_workers,),
            fix=(f"{NEW_TOKEN_COMMAND}  # on each of those workers",),
        )
    # Ignore ACL errors from before the current token, and from times without a reachable server.
    entries = (facts.known(CONSUL_LOG) or {}).get("entries", ())
    unanswered = [entry["at"] for entry in entries if re.search(_NO_SERVER_ERROR, entry["text"])]
    keys_written_at = facts[CONSUL_FILES].get("keys_since", 0.0)
    known_since = max([keys_written_at, *unanswered]) + TOKEN_ACTIVATION_S
    token_usable_s = facts[CLOCK]["now"] - known_since
    pattern = "(Node|Service|Check|Coord).* blocked by ACLs"
    blocked = recent_log_messages(facts, pattern, min(token_usable_s, RECENT_S))
    if consul_agent(facts).get("leader") and blocked:
        cause = "the token that Consul itself uses here may not register this node"
        yield warning(
            cause=shorten_cause(cause), evidence=(blocked[-1],), fix=(wake_agent_command(facts),)
        )


def _token_refusal_finding(facts: Facts) -> Finding | None:
    """Return a failure if Consul refuses the recovery token or the node's: `403 ACL not found`."""
    leader_facts = facts.known(CONSUL_QUORUM) or {}
    token_refusal = leader_facts.get("token", "")
    recovery_refusal = request_error(facts, "self")
    fix = wake_agent_command(facts)
    if "ACL support disabled" in token_refusal:
        cause = "Consul runs without ACLs, but the spec has security on"
        fix = restart_consul_command(facts)
    elif recovery_refusal.startswith("4"):
        cause = f"Consul refuses this node's recovery token: {recovery_refusal}"
        fix = restart_consul_command(facts)
    elif token_refusal.startswith("4") and facts[SPEC].get("role") == "worker":
        cause = f"Consul does not know this node's token, or has lost all its data: {token_refusal}"
        # A worker without that file requests a new token.
        fix = f"mv {paths.NODE_TOKEN} {paths.NODE_TOKEN}.old && {fix}"
    elif token_refusal.startswith("4"):
        cause = f"Consul does not know this node's token: {token_refusal}"
    elif consul_agent(facts).get("members") == []:
        cause = "Consul shows this node no members at all: its token allows nothing"
    else:
        return None
    files = f"{paths.CONSUL_TOKENS}; Consul read {paths.CONSUL_KEYS} at its start"
    return failure(
        cause=shorten_cause(cause),
        evidence=evidence_lines(files, recovery_refusal, token_refusal),
        fix=(fix,),
        explains=BROKEN_WITHOUT_CONSUL,
    )


CHECKS = (
    Check(
        "consul.config", "consul", "Consul's configuration is the agent's, and valid", _check_config
    ),
    Check("consul.disk", "consul", "Consul can read and write its data", _check_data_directory),
    Check("consul.bind", "consul", "Consul has its ports", _check_ports, ("host.net.address",)),
    Check(
        "consul.tls", "consul", "Consul's certificate is valid, and its peers accept it", _check_tls
    ),
    post_startup_check("consul.container", "consul", "Consul runs", _check_running),
    post_startup_check(
        "consul.http", "consul", f"Consul answers on {paths.CONSUL_HTTP}", _check_http
    ),
    post_startup_check(
        "consul.acl", "consul", "Consul knows this node's tokens", _check_acl, ("consul.http",)
    ),
)
