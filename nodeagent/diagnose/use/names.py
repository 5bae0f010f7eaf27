"""Checks that programs resolve the cluster's names, and other names that resolved in the baseline.

The cluster's names are resolved through the C library, and compared with Consul's answer. The other
names are those of registries and package sources, resolved on the machine and in containers.
"""

from __future__ import annotations

import contextlib
import re
import uuid
from collections.abc import Iterator
from functools import partial
from typing import TypedDict

from nodeagent.agent.steps.dns import (
    ADDRESS,
    NSSWITCH,
    RESOLV_CONF,
    RESOLVED_UNIT,
    STUB_SERVERS,
    parse_nameservers,
)
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.diagnose.baseline.baseline import (
    NO_RESULTS,
    PROBE_TIMEOUT_S,
    ProbeResults,
    find_baseline,
    run_due_probes,
)
from nodeagent.diagnose.baseline.rewriters import HOSTS_FILE
from nodeagent.diagnose.collect import Context, FactSource, map_concurrently, parse_json_object
from nodeagent.diagnose.engine.data_root import (
    container_directory,
    container_title,
    read_containers,
    running_containers,
)
from nodeagent.diagnose.engine.facts import RESUME_AND_APPLY
from nodeagent.diagnose.network.dns import RESOLVER, resolve_in_container
from nodeagent.diagnose.steps import find_step
from nodeagent.machine.consul.responses import dns_endpoint
from nodeagent.machine.docker.image_names import DOCKER_HUB_API
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.model import short_hostname
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning
from nodeagent.shared.fixes import restarts, safe

DNS_SOURCES = ("dns", "resolve")  # the sources in nsswitch.conf(5) that lead to Consul
IN_CONTAINER_PREFIX = "in "  # the prefix of DNS probes that run in a container's network


class WrongName(TypedDict):
    """A name that the C library resolves to none of the addresses that Consul has for it."""

    name: str
    expected: list[str]
    found: list[str]
    error: str  # the C library's, if it has found nothing
    is_in_hosts_file: bool


class ClusterNames(TypedDict, total=False):
    """Empty if all names resolve, or if nodeagent does not set up DNS on this node."""

    wrong: list[WrongName]
    sources: str | None  # what follows `hosts:` in nsswitch.conf; None without such a line
    servers: list[str]  # in resolv.conf


# -- Findings


def _check_names(facts: Facts) -> Iterator[Finding]:
    names = facts.if_collected(CLUSTER_NAMES, ClusterNames())
    failed = facts.known(NAMES) or NO_RESULTS
    if names:
        yield _cluster_name_finding(facts, names, list(failed["failed"]))
        return
    failed = facts.if_collected(NAMES, NO_RESULTS)
    if failed["failed"]:
        yield _lost_name_finding(facts, failed["failed"])


def _name_server_keywords(facts: Facts) -> str:
    return f"53 {' '.join(facts.known_object(RESOLVER).get('answers', ()))}"


def _lost_name_finding(facts: Facts, errors: dict[str, str]) -> Finding:
    """Return the finding for the first name that resolved in the baseline, and does not now."""
    name, error = next(iter(errors.items()))
    # The machine's own probes come first, so they have all succeeded.
    if name.startswith(IN_CONTAINER_PREFIX):
        keywords = f"53 {ADDRESS} {paths.DAEMON_JSON}"
        return warning(cause=f"{name} does not resolve any more: {error}", keywords=keywords)
    resolver = facts.known_object(RESOLVER)
    answers = resolver.get("answers", {})
    explains: tuple[str, ...] = ("use.packages",)
    if answers and "answers" not in answers.values():
        error = f"the name server {', '.join(answers)} gives no answer"
        explains += ("host.dns",)
    return failure(
        cause=f"{name} does not resolve on this machine any more: {error}",
        evidence=(f"getaddrinfo fails for {', '.join(errors)}",),
        look=("resolvectl status" if resolver.get("is_resolved") else f"cat {RESOLV_CONF}",),
        explains=explains,
        keywords=_name_server_keywords(facts),
    )


def _cluster_name_finding(facts: Facts, names: ClusterNames, lost_names: list[str]) -> Finding:
    """Return the finding for the first place at which a lookup fails to reach Consul."""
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
            fix=(safe(f"sudoedit {HOSTS_FILE}", comment=f"remove {shell_command(name)}"),),
            explains=(),
        )
    symptom = "the cluster's names do not resolve on this machine"
    # The agent has done its part, and waits for the owner to correct their own files.
    is_awaited = find_step(facts, "names").get("state") == "waiting"
    sources = names["sources"]
    if sources is not None and not _reaches_dns(sources):
        return finding(
            cause=f"names do not resolve on this machine: `hosts: {sources}` in {NSSWITCH} "
            "never asks DNS",
            fix=(
                safe(
                    f"sudoedit {NSSWITCH}", comment="hosts: add dns, before any action that returns"
                ),
            ),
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
        fix = (safe(f"sudoedit {RESOLV_CONF}", comment=f"nameserver {stub} has to come first"),)
        return finding(cause=f"{cause} {stub}", fix=fix, is_persistent=is_awaited)
    if server == ADDRESS and not uses_resolved:
        return finding(
            cause=f"{symptom}: queries to {ADDRESS} do not reach Consul",
            look=("ss -lnup 'sport = :53'", "iptables-save | grep -w 53"),
            keywords=_name_server_keywords(facts),
        )
    return finding(
        cause=f"{symptom}: systemd-resolved does not pass on Consul's answers",
        fix=(restarts(f"systemctl restart {RESOLVED_UNIT} {paths.DNS_UNIT}"),),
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


# -- The cluster's names

TIMEOUT_S = 6.0
MAX_NAMES = 6
# Consul answers with three addresses of a service, chosen at random, so answers are combined.
ATTEMPTS = 3
_ADDRESS = re.compile(r"(?<!\S)\d+(?:\.\d+){3}(?!\S)")


def _compare_names(context: Context) -> ClusterNames:
    if context.spec is None or not context.exists(paths.DNS_ENVIRONMENT):
        return {}
    domain = context.spec.domain
    in_hosts_file = re.sub(r"#.*", "", context.read_text(HOSTS_FILE)).lower().split()
    names = [f"consul.service.{domain}"]
    own_name = f"{short_hostname(context.probes.hostname())}.node.{domain}".lower()
    if (
        own_name not in in_hosts_file
    ):  # as the machine's full name, it may legitimately be 127.0.1.1
        names.append(own_name)
    names += [name for name in in_hosts_file if name.endswith(f".{domain}") and name != own_name]
    names = list(dict.fromkeys(names))[:MAX_NAMES]

    limit_s = TIMEOUT_S * context.probes.timeout_factor
    results = map_concurrently(partial(_compare_name, context), names, limit_s)
    wrong = []
    for name in names:
        result = results[name] if name in results else _late_name(context, name, limit_s)
        if result is not None:
            result["is_in_hosts_file"] = name in in_hosts_file
            wrong.append(result)
    if not wrong:
        return {}
    hosts_line = re.search(r"(?m)^hosts:([^#\n]*)", context.read_text(NSSWITCH))
    return {
        "wrong": wrong,
        "sources": hosts_line[1].strip() if hosts_line else None,
        "servers": list(parse_nameservers(context.read_text(RESOLV_CONF))),
    }


def _compare_name(context: Context, name: str) -> WrongName | None:
    """Return how a name is wrong. None unless Consul answers before and after each lookup."""
    expected = _ask_consul(context, name)
    if not expected:
        return None
    found: set[str] = set()
    error = ""
    for _ in range(ATTEMPTS):
        try:
            found.update(context.probes.addresses(name))
        except HostError as failure:
            error = failure.cause
        if found & expected:
            return None
        answer = _ask_consul(context, name)
        expected |= answer
        if not answer or found & expected:
            return None
    return _wrong_name(name, expected, found, error)


def _late_name(context: Context, name: str, limit_s: float) -> WrongName | None:
    expected = _ask_consul(context, name)
    if not expected:
        return None
    return _wrong_name(name, expected, set(), f"no answer within {limit_s:g} s")


def _wrong_name(name: str, expected: set[str], found: set[str], error: str) -> WrongName:
    return WrongName(
        name=name,
        expected=sorted(expected),
        found=sorted(found),
        error=error,
        is_in_hosts_file=False,
    )


def _ask_consul(context: Context, name: str) -> set[str]:
    """Return a name's addresses; none if Consul does not answer, which other checks report."""
    if not re.fullmatch(r"([\w-]{1,63}\.){1,8}[\w-]{1,63}", name, re.ASCII) or len(name) > 253:
        return set()
    address, port = dns_endpoint(parse_json_object(context.read_text(paths.CONSUL_CONFIG)))
    return set(_ADDRESS.findall(context.probes.query_dns(address, port, name, "A")))


CLUSTER_NAMES = FactSource("try.cluster_names", _compare_names, is_slow=True)


# -- Registries and package sources

ANY_NAME = "any name below "  # a random name is in no cache; "no such name" is an answer
NO_SUCH_NAME = ("Name or service not known", "No address associated with hostname")
SOURCE_LISTS = ("/etc/apt/sources.list", "/etc/apt/sources.list.d/*", "/etc/apt/mirrors/*")
MAX_NETWORKS = 3  # in each of which one container looks up a name


def _needed_hosts(context: Context) -> set[str]:
    """Return the host names that this machine needs: of package sources and of registries."""
    hosts = {DOCKER_HUB_API}
    for pattern in (*SOURCE_LISTS, str(paths.DAEMON_JSON)):
        for path in context.probes.glob(pattern):
            text = re.sub(r"(?m)^\s*#.*", "", context.read_text(path))
            hosts.update(re.findall(r"://(?:[^/@\s]*@)?([\w.-]+\.[a-z][\w-]*)\b", text))
    for container in context.cached(read_containers):
        hosts.update(re.findall(r"^([\w.-]+\.[a-z][\w-]*)(?::\d+)?/", container["image"]))
    return hosts


def _probe_names(context: Context) -> ProbeResults:
    """Resolve the needed host names, random names below them, and one name as containers do."""
    hosts = _needed_hosts(context)
    names = sorted(hosts) + [f"{ANY_NAME}{host}" for host in sorted(hosts)[:3]]
    container_by_probe = _one_container_per_network(
        context, min(hosts - {DOCKER_HUB_API}, default=DOCKER_HUB_API)
    )
    names += container_by_probe

    def resolve(name: str) -> str | None:
        if name in container_by_probe:
            return _resolve_in_container(context, container_by_probe[name], name.split()[-1])
        for _ in range(2):
            resolver_error = context.probes.resolve(
                name.replace(ANY_NAME, f"x{uuid.uuid4().hex[:12]}.")
            )
            if not resolver_error or (name.startswith(ANY_NAME) and resolver_error in NO_SUCH_NAME):
                return ""
        return resolver_error

    def run_all(due: list[str]) -> dict[str, str]:
        limit_s = PROBE_TIMEOUT_S * context.probes.timeout_factor
        errors = map_concurrently(resolve, due, limit_s)
        late = [name for name in due if name not in errors]
        errors |= dict.fromkeys(late, f"no answer within {limit_s:g} s")
        return {name: error for name in due if (error := errors[name]) is not None}

    return run_due_probes(context, names, run_all)


def _one_container_per_network(context: Context, host: str) -> dict[str, StoredContainer]:
    """Return one container per network, by probe name; preferably one from the baseline."""
    candidates = {
        f"{IN_CONTAINER_PREFIX}{container_title(each)}, {host}": each
        for each in running_containers(context)
    }
    by_networks: dict[str, str] = {}
    for name in sorted(
        candidates, key=lambda name: (name not in context.cached(find_baseline).passed_probes, name)
    ):
        networks = " ".join(candidates[name]["networks"])
        if networks not in ("", "host", "none"):
            by_networks.setdefault(networks, name)
    return {name: candidates[name] for name in list(by_networks.values())[:MAX_NETWORKS]}


def _resolve_in_container(context: Context, container: StoredContainer, host: str) -> str | None:
    """Resolve a name with a container's network and resolv.conf; return the error, or "".

    Returns None if nothing was found out, as when the container has exited meanwhile.
    """
    file = f"{container_directory(context, container['id'])}/resolv.conf"
    try:
        if resolve_in_container(
            context, container["id"], container["pid"], host, services="dns", attempts=3
        ):
            return ""
    except HostError:
        with contextlib.suppress(HostError):
            if context.read_text(f"/proc/{container['pid']}/cmdline"):
                servers = parse_nameservers(context.read_text(file))
                return f"no address from {', '.join(servers) or 'any server'}"
    return None


NAMES = FactSource("try.names", _probe_names, is_slow=True)


CHECKS = (
    post_startup_check(
        "use.names", "use", "programs resolve the cluster's names, and others", _check_names
    ),
)
