"""Checks that programs resolve names: the cluster's own always, others if they did before."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from functools import partial

from nodeagent.agent.steps.dns import ADDRESS, NSSWITCH, RESOLV_CONF, RESOLVED_UNIT, STUB_SERVERS
from nodeagent.core import paths
from nodeagent.diagnose.agent.step_findings import find_step
from nodeagent.diagnose.engine.findings import RESUME_AND_APPLY
from nodeagent.diagnose.network.dns_servers import RESOLVER
from nodeagent.diagnose.network.names_facts import CLUSTER_NAMES, HOSTS_FILE, ClusterNames
from nodeagent.diagnose.use import external_names_probe, probes_since_baseline
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning

DNS_SOURCES = ("dns", "resolve")  # the sources in nsswitch.conf(5) that lead to Consul


def _check_names(facts: Facts) -> Iterator[Finding]:
    names = facts.if_collected(CLUSTER_NAMES, ClusterNames())
    failed = facts.known(external_names_probe.NAMES) or probes_since_baseline.NO_RESULTS
    if names:
        yield _cluster_name_finding(facts, names, list(failed["failed"]))
        return
    failed = facts.if_collected(external_names_probe.NAMES, probes_since_baseline.NO_RESULTS)
    if failed["failed"]:
        yield _lost_name_finding(facts, failed["failed"])


def _name_server_keywords(facts: Facts) -> str:
    return f"53 {' '.join(facts.known_object(RESOLVER).get('answers', ()))}"


def _lost_name_finding(facts: Facts, errors: dict[str, str]) -> Finding:
    """Return the finding for the first name that resolved in the baseline, and does not now."""
    name, error = next(iter(errors.items()))
    # The machine's own probes come first, so they have all succeeded.
    if name.startswith(external_names_probe.IN_CONTAINER_PREFIX):
        keywords = f"53 {ADDRESS} {paths.DAEMON_JSON}"
        return warning(cause=f"{name} does not resolve any more: {error}", keywords=keywords)
    uses_resolved = facts.known_object(RESOLVER).get("is_resolved")
    return failure(
        cause=f"{name} does not resolve on this machine any more: {error}",
        evidence=(f"getaddrinfo fails for {', '.join(errors)}",),
        look=("resolvectl status" if uses_resolved else f"cat {RESOLV_CONF}",),
        explains=("use.packages",),
        keywords=_name_server_keywords(facts),
    )


def _cluster_name_finding(facts: Facts, names: ClusterNames, lost_names: list[str]) -> Finding:
    """Return the finding for the first place on a lookup's way that keeps it from Consul."""
    wrong = names["wrong"][0]
    name = wrong["name"]
    found = ", ".join(wrong["found"])
    evidence = [f"{name}: Consul says {', '.join(wrong['expected'])}"]
    evidence.append(f"getaddrinfo says {found or wrong['error']}")
    if lost_names:
        evidence.append(f"it also fails for {', '.join(lost_names)}")
    finding = partial(failure, evidence=tuple(evidence), explains=("use.packages",))

    if wrong["is_in_hosts_file"] and found:
        return finding(
            cause=f"{HOSTS_FILE} gives {name} the address {found}, which is not Consul's answer",
            fix=(f"sudoedit {HOSTS_FILE}  # remove {shlex.quote(name)}",),
            explains=(),
        )
    symptom = "the cluster's names do not resolve on this machine"
    # The agent has done its part, and waits: the owner's files will not change by themselves.
    is_awaited = find_step(facts, "names").get("state") == "waiting"
    sources = names["sources"]
    if sources is not None and not _reaches_dns(sources):
        return finding(
            cause=f"names do not resolve on this machine: `hosts: {sources}` in {NSSWITCH} "
            "never asks DNS",
            fix=(f"sudoedit {NSSWITCH}  # hosts: add dns, before any action that returns",),
            is_persistent=is_awaited,
        )
    server = next(iter(names["servers"]), "no server")
    uses_resolved = facts.known_object(RESOLVER).get("is_resolved")
    if server not in (ADDRESS, *STUB_SERVERS) and "resolve" not in (sources or "").split():
        cause = f"{symptom}: {RESOLV_CONF} names {server} first, and not"
        if not uses_resolved:
            return finding(cause=f"{cause} {ADDRESS}", fix=RESUME_AND_APPLY)
        # The file also names systemd-resolved, so the agent leaves it alone.
        stub = STUB_SERVERS[0]
        fix = (f"sudoedit {RESOLV_CONF}  # nameserver {stub} has to come first",)
        return finding(cause=f"{cause} {stub}", fix=fix, is_persistent=is_awaited)
    if server == ADDRESS and not uses_resolved:
        return finding(
            cause=f"{symptom}: queries to {ADDRESS} do not reach Consul",
            look=("ss -lnup 'sport = :53'", "iptables-save | grep -w 53"),
            keywords=_name_server_keywords(facts),
        )
    return finding(
        cause=f"{symptom}: systemd-resolved does not pass on Consul's answers",
        fix=(f"systemctl restart {RESOLVED_UNIT} {paths.DNS_UNIT}",),
        look=("resolvectl status", "systemd-analyze cat-config systemd/resolved.conf"),
        confidence="likely",
        keywords=_name_server_keywords(facts),
    )


def _ends_lookup(source: str, action: str) -> bool:
    """Whether an action ends the lookup of a name that its source does not have.

    The sources of nss-mdns count as unavailable for names outside `.local`.
    """
    pattern = r"(?i)(?<!!)NOTFOUND\s*=\s*return|!(UNAVAIL|SUCCESS|TRYAGAIN)\s*=\s*return"
    return not source.startswith("mdns") and re.search(pattern, action) is not None


def _reaches_dns(sources: str) -> bool:
    previous = ""
    for word in re.findall(r"\[[^\]]*\]|[^\s\[]+", sources):  # a source, or `[ACTIONS]`
        if word in DNS_SOURCES:
            return True
        if _ends_lookup(previous, word):
            return False
        previous = word
    return False


CHECKS = (
    post_startup_check(
        "use.names", "use", "programs resolve the cluster's names, and others", _check_names
    ),
)
