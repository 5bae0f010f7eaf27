"""Resolves the cluster's own names through the C library, and compares the result with Consul's."""

from __future__ import annotations

import re
from functools import partial
from typing import TypedDict

from nodeagent.agent.steps.dns import NSSWITCH, RESOLV_CONF, parse_nameservers
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource, map_concurrently, parse_json_object
from nodeagent.machine.consul.responses import dns_endpoint
from nodeagent.machine.model import short_hostname

HOSTS_FILE = "/etc/hosts"
TIMEOUT_S = 6.0
MAX_NAMES = 6
# Consul answers with three addresses of a service, chosen at random, so answers are added up.
ATTEMPTS = 3
_ADDRESS = re.compile(r"(?<!\S)\d+(?:\.\d+){3}(?!\S)")


class WrongName(TypedDict):
    """A name that the C library resolves to none of the addresses that Consul has for it."""

    name: str
    expected: list[str]
    found: list[str]
    error: str  # the C library's, if it has found nothing
    is_in_hosts_file: bool


class ClusterNames(TypedDict, total=False):
    """Nothing if all names resolve, or if nodeagent does not set up DNS on this node."""

    wrong: list[WrongName]
    sources: str | None  # what follows `hosts:` in nsswitch.conf; None without such a line
    servers: list[str]  # in resolv.conf


def _compare_names(context: Context) -> ClusterNames:
    if context.spec is None or not context.exists(paths.DNS_ENVIRONMENT):
        return {}
    domain = context.spec.domain
    in_hosts_file = re.sub(r"#.*", "", context.read_text(HOSTS_FILE)).lower().split()
    names = [f"consul.service.{domain}"]
    own_name = f"{short_hostname(context.probes.hostname())}.node.{domain}".lower()
    if own_name not in in_hosts_file:  # as the machine's full name, it may rightly be 127.0.1.1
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
