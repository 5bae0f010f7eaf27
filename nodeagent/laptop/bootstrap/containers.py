"""Checks that containers will work on new machines, and that they do once the nodes are ready."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nodeagent.core import port_numbers
from nodeagent.core.advice import Line
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.wrap_text import columns, fix_columns, wrap_paragraph
from nodeagent.laptop.bootstrap import firewall_on_node
from nodeagent.laptop.bootstrap.machine_facts import FactsByName
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.messages import failure_cause, relayed_output
from nodeagent.laptop.ssh.parallel import READY_TIMEOUT_S, in_parallel
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.machine.ssh.remote_programs import run_nodeagent
from nodeagent.shared.findings import Check, matches_any
from nodeagent.shared.records.self_test_records import SelfTest
from nodeagent.spec.keys import Cluster

# The check of `diagnose` that finds the same on a node, and that the spec can mute.
FIREWALL_CHECK = Check("host.net.firewall", "host", "", lambda _facts: ())


def check_firewalls(
    shell: CheckedShell, cluster: Cluster, targets: Sequence[Target], facts: FactsByName
) -> None:
    """Raise RefusedError if the firewall of a new machine would block its containers.

    A firewall that cannot be examined is left to the self-test.
    """
    if matches_any(FIREWALL_CHECK, cluster.diagnose.mute):
        return
    own_servers = (cluster.engine.options or {}).get("dns")
    uses_our_dns = not own_servers or port_numbers.DNS_ADDRESS in own_servers
    _, gossip_port = port_numbers.consul_ports(cluster.consul.port_offset)
    failures = {}

    def examine(target: Target) -> None:
        node = shell.node(target)
        found = node.call(firewall_on_node.find_blocked, target.address, uses_our_dns, gossip_port)
        if found is not None and found.cause:
            failures[target.name] = found

    in_parallel(examine, [target for target in targets if facts[target.name].has_firewall])
    if failures:
        heading = "nothing was installed, because containers would not work:"
        on_purpose = f"If that is intended, add {FIREWALL_CHECK.id} to diagnose.mute instead."
        raise RefusedError([*_describe(heading, targets, failures), on_purpose])


def check_self_tests(shell: CheckedShell, targets: Sequence[Target]) -> None:
    """Wait for the self-test of these ready nodes; raises RefusedError if one fails.

    A node that has failed before is tested again.
    """
    failures = {}

    def wait_for(target: Target) -> None:
        node = shell.node(target, timeout_s=READY_TIMEOUT_S)
        answer = node.call(run_nodeagent, ("self-test", "--json"))
        result = SelfTest.parse(answer.output)
        if result is None:
            hint = "the node is installed; run this again"
            raise HostError("test a container on", target.name, failure_cause(answer), hint)
        if result.cause:
            failures[target.name] = result

    in_parallel(wait_for, targets)
    if failures:
        heading = "the nodes are installed, but their containers do not work:"
        raise RefusedError(_describe(heading, targets, failures))


def _describe(
    heading: str, targets: Sequence[Target], failures: Mapping[str, SelfTest]
) -> list[Line]:
    """Return the failures in the order of the machines; those with the same one are grouped."""
    names_by_failure: dict[SelfTest, list[str]] = {}
    for target in targets:
        if failure := failures.get(target.name):
            alike = SelfTest(cause=failure.cause, evidence=failure.evidence, fix=failure.fix)
            names_by_failure.setdefault(alike, []).append(target.name)
    lines: list[Line] = [heading]
    for failure, names in names_by_failure.items():
        lines += wrap_paragraph(one_line(f"{', '.join(names)}: {failure.cause}"), columns())
        lines += map(relayed_output, failure.details(columns(), fix_columns() or columns()))
        if not failure.fix:
            lines.append("  `nodeagent diagnose` on that machine shows more. Fix the cause.")
    return [*lines, "Then run this again."]
