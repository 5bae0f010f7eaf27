"""Checks that a test container resolves a name of the cluster, and reaches another node.

Its interface changes what other probes read, so this container runs only for the self-test
(diagnose/self_test.py), and in `diagnose` while the self-test fails.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource, parse_json_object
from nodeagent.diagnose.engine.facts import REQUIRES_ENGINE, daemon_options, innermost_error
from nodeagent.diagnose.network.peers import known_peers, probe_concurrently
from nodeagent.machine.consul.responses import dns_endpoint
from nodeagent.machine.probes.protocol import NO_NAME, NO_PEER, NetworkTargets
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check
from nodeagent.shared.records.self_test_records import SelfTest

TIMEOUT_S = 11.0  # for the start, a lookup and a connection; below the limit of a slow source
MAX_PEERS = 3  # of which the first that answers the machine itself is chosen


class ContainerNetwork(TypedDict, total=False):
    """What the test container could not do. Empty if it succeeded, or did not run."""

    error: str  # of the Engine, which did not start it
    name: str  # that did not resolve
    peer: str  # ADDRESS:PORT, which it did not reach


def is_self_test_failing(context: Context) -> bool:
    """Whether the last self-test has failed, or the running one is looking for the cause."""
    if context.is_self_test:
        return True
    recorded = SelfTest.parse(
        context.read_text(paths.SELF_TEST) if context.probes.is_root() else ""
    )
    return recorded is not None and bool(recorded.cause)


def choose_targets(context: Context) -> NetworkTargets:
    """Return the name and the node that a container must reach, as far as there are any."""
    spec = context.spec
    if spec is None:
        return NetworkTargets()
    servers = daemon_options(context).get("dns")
    uses_our_dns = isinstance(servers, list) and servers[:1] == [port_numbers.DNS_ADDRESS]
    _, port = port_numbers.consul_ports(spec.consul.port_offset)
    peers = context.cached(known_peers)[:MAX_PEERS]
    answers = probe_concurrently(lambda peer: context.probes.connect(peer, port), peers)
    peer = next((peer for peer in peers if answers[peer] == "connected"), "")
    return NetworkTargets(f"consul.service.{spec.domain}" if uses_our_dns else "", peer, port)


def _run_container(context: Context) -> ContainerNetwork:
    """A failure counts only if the machine itself then succeeds: the other end may be down."""
    if not is_self_test_failing(context):
        return {}
    targets = choose_targets(context)
    run = context.probes.run_container(TIMEOUT_S, targets)
    if run is None:
        return {}
    if run.is_late:
        raise HostError(run.stage, "a container", "no answer in time")
    if run.error:
        return {"error": innermost_error(run.error)}
    if run.exit_code == NO_NAME:
        if not _consul_resolves(context, targets.name):
            raise HostError("resolve", targets.name, "Consul has no answer")
        return {"name": targets.name}
    if run.exit_code == NO_PEER:
        answer = context.probes.connect(targets.peer, targets.port)
        if answer != "connected":
            raise HostError("reach", targets.peer, answer)
        return {"peer": f"{targets.peer}:{targets.port}"}
    return {}  # use.start reports the other exit codes


def _consul_resolves(context: Context, name: str) -> bool:
    address, port = dns_endpoint(parse_json_object(context.read_text(paths.CONSUL_CONFIG)))
    return context.probes.query_dns(address, port, name, "A")[:1].isdigit()


CONTAINER_NETWORK = FactSource("try.container_network", _run_container, is_slow=True)


def _check_network(facts: Facts) -> Iterator[Finding]:
    found = facts.if_collected(CONTAINER_NETWORK, ContainerNetwork())
    look = ("iptables-save", "nft list ruleset", f"cat {paths.DAEMON_JSON}")
    is_any_refused = bool(facts.get("try.container", {}).get("error"))  # see use.start
    if "error" in found and not is_any_refused:
        yield failure(cause=f"no container starts on the default bridge: {found['error']}")
    if "name" in found:
        yield failure(
            cause=f"containers do not resolve {found['name']}, although Consul has that name",
            is_public=True,
            look=(f"ss -lnu 'src {port_numbers.DNS_ADDRESS}'", *look),
            keywords=f"53 {port_numbers.DNS_ADDRESS}",
        )
    if "peer" in found:
        yield failure(
            cause=f"containers do not reach {found['peer']}, although this machine does",
            is_public=True,
            look=look,
            keywords=f"FORWARD DOCKER-USER {paths.DAEMON_JSON}",
        )


CHECKS = (
    post_startup_check(
        "use.network",
        "use",
        "containers resolve names, and reach other nodes",
        _check_network,
        (*REQUIRES_ENGINE, "use.start"),
    ),
)
