"""Checks that names resolve on this machine, and that queries for Consul's domain reach Consul.

docs/network.md#service-discovery describes which server is queried for which name.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TypedDict

from nodeagent.agent.steps.dns import (
    ADDRESS,
    MAX_SERVERS,
    NSSWITCH,
    RESOLV_CONF,
    STUB_RESOLV_CONF,
    STUB_SERVERS,
    is_resolved_configured,
    parse_nameservers,
)
from nodeagent.core import paths
from nodeagent.diagnose.collect import Context, FactSource, retry_on_timeout
from nodeagent.diagnose.engine.data_root import container_directory
from nodeagent.diagnose.network.peers import PEERS, probe_concurrently
from nodeagent.diagnose.steps import step_findings
from nodeagent.machine.probes.protocol import Probes
from nodeagent.shared.findings import Facts, Finding, Severity, failure, post_startup_check
from nodeagent.shared.fixes import safe

UPSTREAM_RESOLV_CONF = "/run/systemd/resolve/resolv.conf"  # systemd-resolved's upstream servers

# The files by which the step `dns` routes queries to Consul.
CONSUL_DNS_FILES = (paths.UNITS / paths.DNS_UNIT, Path(RESOLV_CONF))


class ResolverFacts(TypedDict):
    """The name servers that this machine uses, and whether they answer."""

    has_file: bool  # resolv.conf
    is_dangling: bool
    servers: list[str]  # those in resolv.conf
    is_resolved: bool  # programs ask systemd-resolved
    # For each of the owner's servers, even behind systemd-resolved: `answers`, or the error.
    answers: dict[str, str]


def _resolver_facts(context: Context) -> ResolverFacts:
    probes = context.probes
    resolv_conf = probes.read(str(RESOLV_CONF))
    servers = parse_nameservers(resolv_conf)
    is_resolved = is_resolved_configured(
        has_stub=context.exists(STUB_RESOLV_CONF),
        resolv_conf=resolv_conf,
        nsswitch=probes.read(str(NSSWITCH)),
    )
    upstreams = servers
    if is_resolved:
        upstreams = parse_nameservers(probes.read(UPSTREAM_RESOLV_CONF))
    return {
        "has_file": resolv_conf is not None,
        "is_dangling": resolv_conf is None and bool(probes.glob(str(RESOLV_CONF))),
        "servers": list(servers),
        "is_resolved": is_resolved,
        "answers": probe_concurrently(
            partial(_probe_dns_server, probes), _servers_to_query(upstreams)
        ),
    }


def _servers_to_query(servers: Iterable[str]) -> list[str]:
    """Return the owner's name servers to query, at most as many as the resolver uses.

    A server with a zone (`fe80::1%eth0`) is skipped: it can only be reached through its interface.
    """
    not_owners = (ADDRESS, *STUB_SERVERS)
    owners_servers = [server for server in servers if server not in not_owners]
    without_zone = [server for server in owners_servers if "%" not in server]
    return without_zone[:MAX_SERVERS]


def _probe_dns_server(probes: Probes, server: str) -> str:
    """Query the root's NS records; return `answers` for any response, else why there was none."""
    answer = retry_on_timeout(probes.query_dns, server, 53, ".", "NS")
    if answer in ("timeout", "refused", "unreachable") or answer.startswith("[Errno"):
        return answer
    return "answers"


RESOLVER = FactSource("net.dns", _resolver_facts)


def _check_dns(facts: Facts) -> Iterator[Finding]:
    """Report the first fault on a query's path: no server, a dead one, or no route to Consul."""
    dns = facts[RESOLVER]
    dead_servers = {}
    for server, answer in dns["answers"].items():
        if answer != "answers":
            dead_servers[server] = answer
    if not dns["has_file"] or not dns["servers"]:
        yield _no_server_finding(dns)
    elif dead_servers:
        yield _dead_servers_finding(facts, dead_servers)
    else:
        yield from step_findings(
            facts, "dns", CONSUL_DNS_FILES, ("eng.dns", "consul.dns", "use.names")
        )


def _no_server_finding(dns: ResolverFacts) -> Finding:
    """Return the failure for a resolv.conf without a server, with which no name resolves."""
    if dns["has_file"]:
        problem = "names no server"
    elif dns["is_dangling"]:
        problem = "is a link that leads nowhere"
    else:
        problem = "is missing"
    fix = safe("sudoedit /etc/resolv.conf", comment="add a line for a nameserver")
    if dns["is_resolved"] or dns["is_dangling"]:
        fix = safe("ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf")
    return failure(
        cause=f"/etc/resolv.conf {problem}: no name can be resolved here",
        evidence=("ls -l /etc/resolv.conf",),
        fix=(fix,),
        explains=("consul.dns", "eng.dns", "ag.status", "use.names"),
    )


def _dead_servers_finding(facts: Facts, answers: Mapping[str, str]) -> Finding:
    """Return the finding for dead name servers; `answers` has each one's error, such as `timeout`.

    It is a failure only if all servers are dead and the node needs DNS to find its cluster.
    """
    dns = facts[RESOLVER]
    server, answer = next(iter(answers.items()))
    problem = f"cannot be asked ({answer})"
    if answer == "timeout":
        problem = "gives no answer"
    look = "resolvectl dns" if dns["is_resolved"] else "cat /etc/resolv.conf"
    cause = f"the name server {server} {problem}, which makes every lookup slow"
    severity: Severity = "warn"
    if len(answers) == len(dns["answers"]):
        cause = f"the name server {', '.join(answers)} {problem}"
        if len(answers) == 1:
            cause += ", and there is no other"
        if facts[PEERS]["joins_by_name"]:
            severity = "fail"
    return Finding(
        cause=cause,
        evidence=(f"DNS {server}:53 `. NS`: {answer}",),
        look=(look,),
        severity=severity,
    )


# -- Lookups inside a container

TIMEOUT_S = 4.0  # an attempt waits for 1 s
# $1 is a container's directory, $2 its process, $3 the name, $4 the attempts, $5 the services.
_SCRIPT = """
mount --bind "$1/resolv.conf" /etc/resolv.conf && mount --bind "$1/hosts" /etc/hosts || exit 0
export RES_OPTIONS="timeout:1 attempts:$4"
exec nsenter --target "$2" --net getent -s "hosts:$5" ahostsv4 "$3"
"""


def resolve_in_container(
    context: Context, container_id: str, pid: int, name: str, *, services: str, attempts: int
) -> list[str]:
    """Return a name's IPv4 addresses; [] if the container's files cannot be used.

    `services` are the sources as in nsswitch.conf(5). Raises HostError. For a name without an
    address, the error is CommandFailed with getent(1)'s exit status 2.
    """
    directory = container_directory(context, container_id)
    script = ("sh", "-c", _SCRIPT, "sh", directory, str(pid), name, str(attempts), services)
    output = context.probes.run("unshare", "--mount", *script, timeout_s=TIMEOUT_S)
    return sorted({line.split()[0] for line in output.splitlines() if line.strip()})


CHECKS = (post_startup_check("host.dns", "host", "names resolve, Consul's too", _check_dns),)
