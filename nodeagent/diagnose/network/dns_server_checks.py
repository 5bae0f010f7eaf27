"""Checks that names resolve on this machine, and that queries for Consul's domain reach Consul.

It uses the fact `net.dns`. docs/services.md says which server is asked for which name.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from nodeagent.agent.steps.node.dns import RESOLV_CONF
from nodeagent.core import paths
from nodeagent.diagnose.agent.step_findings import step_findings
from nodeagent.diagnose.network.facts import PEERS, RESOLVER, ResolverFacts
from nodeagent.shared.findings import Facts, Finding, Severity, failure, post_startup_check

# The files by which the step `dns` routes queries to Consul.
CONSUL_DNS_FILES = (paths.UNITS / paths.DNS_UNIT, Path(RESOLV_CONF))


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
    fix = "echo nameserver 1.1.1.1 >> /etc/resolv.conf"
    if dns["is_resolved"] or dns["is_dangling"]:
        fix = "ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf"
    return failure(
        cause=f"/etc/resolv.conf {problem}: no name can be resolved here",
        evidence=("ls -l /etc/resolv.conf",),
        fix=(fix,),
        explains=("consul.dns", "eng.dns", "ag.status", "use.names"),
    )


def _dead_servers_finding(facts: Facts, answers: Mapping[str, str]) -> Finding:
    """Return the finding for dead name servers; `answers` has each one's error, such as `timeout`.

    That is a failure only where all are dead and the node needs names to find its cluster.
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


CHECKS = (post_startup_check("host.dns", "host", "names resolve, Consul's too", _check_dns),)
