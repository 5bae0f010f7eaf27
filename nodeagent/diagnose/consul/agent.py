"""The checks of this node's Consul: its files, ports, certificate, process and tokens.

They are in the order in which one fault causes the next.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.agent.steps.consul_config import SYSTEM_DOCKER_COMMAND
from nodeagent.agent.steps.members import NEW_TOKEN_COMMAND
from nodeagent.core import error_texts, paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S
from nodeagent.diagnose.collect import CLOCK, SPEC, Context, FactSource
from nodeagent.diagnose.consul.facts import (
    BROKEN_WITHOUT_CONSUL,
    CONSUL_FILES,
    CONSUL_LOG,
    CONSUL_QUORUM,
    CONSUL_STATUS,
    IPV4_ADDRESS,
    RAFT_RETRY_S,
    RECENT_S,
    ConsulStatus,
    consul_agent,
    consul_self,
    consul_step_finding,
    evidence_lines,
    exit_reason,
    is_consul_down,
    log_evidence,
    recent_log_messages,
    recover_command,
    request_error,
    restart_consul_command,
    warning_if_leader,
    was_just_restarted,
)
from nodeagent.diagnose.engine.data_root import ingress_addresses
from nodeagent.diagnose.engine.facts import try_engine_query
from nodeagent.diagnose.steps import find_step, is_step_pending, step_finding, wake_agent_command
from nodeagent.diagnose.units.facts import ProcessFacts
from nodeagent.machine.consul import responses
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.findings import (
    Check,
    Facts,
    Finding,
    Remedy,
    failure,
    post_startup_check,
    warning,
)
from nodeagent.shared.firewall import rule_sets
from nodeagent.shared.fixes import A_SERVER, Fix, read_only, restarts, safe

# -- Configuration files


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
            cause=cause,
            evidence=evidence_lines(paths.CONSUL_CONFIG, log),
            fix=fix,
            explains=BROKEN_WITHOUT_CONSUL,
            is_transient=is_pending,
        )
    elif problem:
        cause += "; Consul still runs, but would not restart"
        yield warning(
            cause=cause,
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


# -- Data directory

LAST_RUN_S = 15.0  # a Consul that cannot start exits within this time
_TLS_ERROR = r"cert/key pair|\.pem|x509|tls: |CA File|CA Path|certificate|parse PEM"


@frozen_dataclass
class _DataFault:
    """One reason why Consul cannot use its data directory."""

    pattern: str  # in Consul's log
    cause: str
    advice: Remedy
    # Consul cannot run with this fault. If it does run, a matching line is a similarly worded ACL
    # error, or comes from an earlier run.
    is_fatal: bool = False


_DATA_FAULTS = (
    _DataFault(
        f"(?i){error_texts.DISK_FULL}",
        "the disk is full",
        Remedy(look=(f"du -xh -d2 {paths.STATE} | sort -h | tail",)),
    ),
    _DataFault(
        f"(?i){error_texts.READ_ONLY}",
        "its file system is read-only",
        Remedy(look=(f"findmnt -T {paths.CONSUL_DATA}",)),
    ),
    _DataFault(
        f"(?i){error_texts.DISK_FAILED}", "the disk fails", Remedy(look=("dmesg --level=err,crit",))
    ),
    _DataFault(
        error_texts.NO_PERMISSION,
        "it has no permission to write",
        Remedy(fix=(safe(f"chown -R --reference={paths.CONSUL_DATA} {paths.CONSUL_DATA}"),)),
        is_fatal=True,
    ),
    _DataFault(
        "NodeID in .* is invalid",
        "node-id is damaged",
        Remedy(look=(f"cat {paths.CONSUL_DATA}/node-id",)),
    ),
    # Consul recreates it from the key in keys.json, as at its first start.
    _DataFault(
        "configure keyring",
        "local.keyring is damaged",
        Remedy(fix=(safe(f"mv {paths.CONSUL_KEYRING} {paths.CONSUL_KEYRING}.damaged"),)),
    ),
)


def _check_data_directory(facts: Facts) -> Iterator[Finding]:
    """Find errors about the data directory in Consul's log. Only the first match is reported."""
    faults = [(_fault_message(facts, fault), fault.cause, fault.advice) for fault in _DATA_FAULTS]
    damage = (facts.known(CONSUL_LOG) or {}).get("damage", "")
    # As in `recover`, a Consul that was stopped has to fail again first.
    if is_consul_down(facts) and (facts.known(CONSUL_STATUS) or {}).get("status") != "inactive":
        advice = Remedy(look=(recover_command(facts),))
        faults.insert(0, (damage, "its raft database or snapshot is damaged", advice))
    for message, cause, advice in faults:
        if message and not re.search(rf"bind: |{_TLS_ERROR}", message):
            yield failure(
                cause=f"Consul cannot use its data in {paths.CONSUL_DATA}: {cause}",
                evidence=evidence_lines(log_evidence(facts, message)),
                fix=(*advice.fix, restart_consul_command(facts)) if advice.fix else (),
                look=advice.look,
                explains=BROKEN_WITHOUT_CONSUL,
                is_persistent=message == damage,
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


# -- Ports

PORTS = (
    port_numbers.CONSUL_RPC_PORT,
    port_numbers.CONSUL_GOSSIP_PORT,
    port_numbers.CONSUL_HTTP_PORT,
    port_numbers.CONSUL_GRPC_TLS_PORT,
    port_numbers.CONSUL_DNS_PORT,
)

# A port that the Engine publishes, and the address to which it is forwarded.
_DNAT_RULE = re.compile(r"(?m)^-A DOCKER\S* .*--dport (\d+) .*-j DNAT --to-destination ([\d.]+)")


def _read_ingress(context: Context) -> dict[str, str]:
    """Return the Consul ports that a Swarm service publishes, each with the service's name.

    The kernel forwards connections to these ports to the service, whatever listens here. Only
    managers know the names.
    """
    try:
        nat_rules = "\n".join(rule_sets.iptables_tables(context).get("nat", ()))
    except HostError:
        return {}
    names: dict[str, str] = {}
    for port, address in _DNAT_RULE.findall(nat_rules):
        if int(port) in PORTS and address in context.cached(ingress_addresses):
            names[port] = ""
    if not names:
        return {}
    for service in map(SwarmService, try_engine_query(context, "/services") or ()):
        for allocated in service.allocated_ports:
            if str(allocated.published) in names:
                names[str(allocated.published)] = service.name
    return names


CONSUL_INGRESS = FactSource("consul.ingress", _read_ingress)


def conflicting_ports(facts: Facts) -> list[int]:
    """Return the ports that Consul needs and another program holds, in ascending order."""
    ports: set[int] = set()
    for message in _port_conflict_messages(facts):
        numbers = re.findall(rf":(\d+): bind: {responses.ADDRESS_IN_USE}", message)
        ports.update(map(int, numbers))
    return sorted(ports)


def port_conflict_finding(facts: Facts, port: int) -> Finding:
    """Return the failure for one of the `conflicting_ports`.

    The check host.net.ports names the program that holds it, and explains this finding.
    """
    last_message = _port_conflict_messages(facts)[-1]
    return failure(
        cause=f"port {port}, which Consul needs, is taken by another program",
        evidence=evidence_lines(log_evidence(facts, last_message)),
        fix=(
            replace(restart_consul_command(facts), comment="once that program has freed the port"),
        ),
        look=(f"ss -lnp 'sport = :{port}'",),
        explains=BROKEN_WITHOUT_CONSUL,
    )


def _port_conflict_messages(facts: Facts) -> list[str]:
    """Return Consul's log messages about ports that are in use; [] if it is healthy by now."""
    status = facts.known(CONSUL_STATUS) or {}
    is_running = status.get("status") in ("running", None)
    has_restarted = bool(status.get("restarts"))
    if is_running and not has_restarted and not is_consul_down(facts):
        return []
    return recent_log_messages(facts, responses.ADDRESS_IN_USE)


def _check_ports(facts: Facts) -> Iterator[Finding]:
    """Find ports of Consul that another program holds, or that a Swarm service publishes.

    Ports 8500 and 8600 have checks of their own: consul.http and consul.dns.
    """
    published_ports = facts.known(CONSUL_INGRESS) or {}
    for port, name in published_ports.items():
        service = f"the Swarm's service {name}" if name else "a service of the Swarm"
        look = f"docker service ls | grep ':{port}->'"
        if name:
            look = shell_command("docker", "service", "inspect", "--pretty", name)
        yield failure(
            cause=f"{service} publishes port {port} and receives the traffic for Consul",
            evidence=(
                f"iptables -t nat -S: --dport {port} -j DNAT",
                "the service has to publish another port",
            ),
            look=(read_only(look, place=A_SERVER),),
            explains=BROKEN_WITHOUT_CONSUL,
        )
    for taken_port in conflicting_ports(facts):
        if taken_port not in (port_numbers.CONSUL_HTTP_PORT, port_numbers.CONSUL_DNS_PORT):
            yield port_conflict_finding(facts, taken_port)


# -- Certificate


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
        files = f"{paths.CONSUL_AUTHORITIES}, {file}"  # a server's step omits the second file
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
            yield warning(cause=cause, evidence=evidence_lines(file), fix=fix)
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
        cause=cause,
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


# -- Container or unit

# Consul is in a crash loop after this many restarts in a row, if it has been up for less than this.
CRASH_LOOP_RESTARTS = 3
CRASH_LOOP_UPTIME_S = 60


def _check_running(facts: Facts) -> Iterator[Finding]:
    """Find that Consul does not run, for a reason that no earlier check has found."""
    status = facts[CONSUL_STATUS]
    if _port_conflict_messages(facts):
        return  # consul.bind, consul.http or consul.dns reports that
    if status.get("engine"):
        yield failure(
            cause=f"the System Engine, in which Consul runs, does not answer: {status['engine']}",
            evidence=evidence_lines(paths.SYSTEM_ENGINE_SOCKET),
            fix=(restarts(f"systemctl restart {paths.SYSTEM_ENGINE_UNIT}"),),
            explains=("consul.http",),
        )
        return
    reason = exit_reason(facts)
    if status["status"] == "running" and not reason:
        yield from _check_crash_loop(status)
        return
    kind = status["kind"]
    cause, fix = _why_not_running(facts, status, reason)
    state = f"{kind} consul: {status['status']}, restarted {status.get('restarts', 0)} times"
    unnamed_file = paths.CONSUL_CERTIFICATE if "cert/key pair" in reason else ""
    yield failure(
        cause=cause,
        evidence=evidence_lines(state, log_evidence(facts, reason), unnamed_file),
        fix=(fix,),
        explains=BROKEN_WITHOUT_CONSUL,
    )


def _check_crash_loop(status: ConsulStatus) -> Iterator[Finding]:
    """Find a Consul that runs at the moment, but keeps exiting."""
    exits = status.get("restarts", 0)
    uptime_s = status.get("age_s", CRASH_LOOP_UPTIME_S)
    if exits >= CRASH_LOOP_RESTARTS and uptime_s < CRASH_LOOP_UPTIME_S:
        cause = f"Consul has exited {exits} times, last {uptime_s} s ago"
        yield warning(cause=cause, look=(f"{SYSTEM_DOCKER_COMMAND} logs --tail 50 consul",))


def _why_not_running(facts: Facts, status: ConsulStatus, reason: str) -> tuple[str, Fix]:
    """Return why Consul does not run, and the command that starts it."""
    state = status["status"]
    kind = status["kind"]
    restart = restart_consul_command(facts)
    if state == "absent":
        return f"there is no Consul {kind} on this node", wake_agent_command(facts)
    if state == "paused":
        return "Consul's container is paused", safe(f"{SYSTEM_DOCKER_COMMAND} unpause consul")
    if state == "lost":
        return "Consul has ended, and the System Engine has not noticed", restart
    start = safe(f"{SYSTEM_DOCKER_COMMAND} start consul") if kind == "container" else restart
    if reason:
        return f"Consul does not start: {reason}", start
    if status.get("is_oom"):
        return f"Consul's {kind} is {state}: killed for memory", start
    error = status.get("error") or f"exit status {status.get('exit_code', 0)}"
    return f"Consul's {kind} is {state}: {error}", start


# -- HTTP port


def _check_http(facts: Facts) -> Iterator[Finding]:
    """Find an HTTP port that does not answer, or that another program or another Consul holds."""
    agent = consul_agent(facts)
    http = agent["http"]
    if http == "foreign":
        program = _describe_process(agent.get("listener"))
        cause = f"{port_numbers.CONSUL_HTTP} belongs to {program}, not to Consul"
        yield failure(
            cause=cause,
            evidence=(f"GET http://{port_numbers.CONSUL_HTTP}/",),
            look=(f"ss -lnp 'sport = :{port_numbers.CONSUL_HTTP_PORT}'",),
            explains=BROKEN_WITHOUT_CONSUL,
        )
    elif http == "timeout":
        cause, fix = _why_no_answer(facts, agent.get("listener") or {})
        yield failure(
            cause=cause,
            evidence=(f"GET http://{port_numbers.CONSUL_HTTP}/",),
            fix=(fix,),
            explains=BROKEN_WITHOUT_CONSUL,
        )
    elif port_numbers.CONSUL_HTTP_PORT in conflicting_ports(facts):
        another_consul = step_finding(
            facts, "consul", ("other-consul-running",), BROKEN_WITHOUT_CONSUL
        )
        yield another_consul or port_conflict_finding(facts, port_numbers.CONSUL_HTTP_PORT)
    elif http != "ok":
        # It follows from whatever else keeps Consul from running.
        cause = f"Consul does not answer on {port_numbers.CONSUL_HTTP}: {http}"
        yield failure(
            cause=cause,
            fix=(restart_consul_command(facts),),
            is_transient=was_just_restarted(facts),
        )


def _describe_process(listener: ProcessFacts | None) -> str:
    """Return `nginx (process 12)` for a port's listener, which only root may see."""
    return f"{listener['program']} (process {listener['pid']})" if listener else "some process"


def _why_no_answer(facts: Facts, listener: ProcessFacts) -> tuple[str, Fix]:
    """Return why the listener accepts connections but does not answer, and the fix."""
    program = _describe_process(listener)
    state = listener.get("state")  # see proc(5)
    busy_percent = listener.get("busy_percent", 0)
    if state == "T":
        cause = f"Consul is stopped by a signal: {program} accepts connections but does not answer"
        return cause, safe(f"kill -CONT {int(listener['pid'])}")
    if state == "D":
        cause = f"Consul hangs: {program} waits for a disk"
    elif busy_percent >= 80:
        cause = f"Consul is too busy to answer: {program} uses {busy_percent} % of a CPU"
    else:
        endpoint = port_numbers.CONSUL_HTTP
        cause = f"Consul hangs: {program} accepts connections on {endpoint} but does not answer"
    return cause, restart_consul_command(facts)


# -- ACL tokens

# How long a new token takes to work: the servers have to register it, and Consul caches their
# refusal for 30 s (acl.token_ttl).
TOKEN_ACTIVATION_S = 40.0

# Patterns for Consul's log.
_NO_SERVER_ERROR = r"No cluster leader|No known Consul servers|rpc error getting client"


def _check_acl(facts: Facts) -> Iterator[Finding]:
    """Find tokens that are missing or unknown, so that Consul refuses requests or lists nothing."""
    if not facts[SPEC].get("is_secured"):
        return
    from_step = consul_step_finding(facts, "secrets", paths.CONSUL_TOKENS)
    refusal = from_step or _token_refusal_finding(facts)
    if refusal:
        yield refusal
        return
    # Workers whose tokens Consul has lost: see agent/steps/members.py.
    members = find_step(facts, "members")
    orphaned_workers = members.get("notice")
    if orphaned_workers and members.get("code") not in ("servers-missing", "node-kept"):
        yield warning(
            cause=members.get("detail") or orphaned_workers,
            evidence=(orphaned_workers,),
            fix=(safe(NEW_TOKEN_COMMAND, place="each of those workers"),),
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
        yield warning(cause=cause, evidence=(blocked[-1],), fix=(wake_agent_command(facts),))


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
        fix = restarts(f"mv {paths.NODE_TOKEN} {paths.NODE_TOKEN}.old && {fix.command}")
    elif token_refusal.startswith("4"):
        cause = f"Consul does not know this node's token: {token_refusal}"
    elif consul_agent(facts).get("members") == []:
        cause = "Consul shows this node no members at all: its token allows nothing"
    else:
        return None
    files = f"{paths.CONSUL_TOKENS}; Consul read {paths.CONSUL_KEYS} at its start"
    return failure(
        cause=cause,
        evidence=evidence_lines(files, recovery_refusal, token_refusal),
        fix=(fix,),
        explains=BROKEN_WITHOUT_CONSUL,
    )


CHECKS = (
    Check(
        "consul.config", "consul", "Consul's configuration is the agent's, and valid", _check_config
    ),
    Check("consul.disk", "consul", "Consul can read and write its data", _check_data_directory),
    Check(
        "consul.bind", "consul", "Consul can bind its ports", _check_ports, ("host.net.address",)
    ),
    Check(
        "consul.tls", "consul", "Consul's certificate is valid, and its peers accept it", _check_tls
    ),
    post_startup_check("consul.container", "consul", "Consul runs", _check_running),
    post_startup_check(
        "consul.http", "consul", f"Consul answers on {port_numbers.CONSUL_HTTP}", _check_http
    ),
    post_startup_check(
        "consul.acl", "consul", "Consul knows this node's tokens", _check_acl, ("consul.http",)
    ),
)
