"""Checks that a public address exposes neither the cluster's ports nor the containers' traffic.

New clusters have both settings (laptop/protection.py). This finds running clusters that lack one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from typing import TypedDict

from nodeagent.agent.features.ports import closed_ports
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import SPEC, Context, FactSource
from nodeagent.diagnose.network.address import INTERNAL_INTERFACES, read_own_address, without_prefix
from nodeagent.diagnose.network.firewall import network_setup, read_sending_tunnel
from nodeagent.machine.probes.protocol import Packet
from nodeagent.shared.findings import Check, Facts, Finding, note, warning
from nodeagent.shared.firewall import drops, rule_sets
from nodeagent.shared.fixes import LAPTOP, Fixes, safe
from nodeagent.spec.address import is_public
from nodeagent.spec.spec import Spec, why_cannot_close_ports, why_cannot_encrypt

OUTSIDER = "203.0.113.254"  # from RFC 5737; it sends packets only within a copy of the firewall


class ExposureFacts(TypedDict, total=False):
    open_at: str  # a public address on which no local rule drops `open_ports`
    open_ports: list[str]  # such as `udp 4789`
    is_open_by_choice: bool  # the spec has `ports.cluster: open`
    can_close: bool
    plain_text_at: str  # the public cluster address, if `network.encryption` is omitted
    can_encrypt: bool


def _check_exposure(facts: Facts) -> Iterator[Finding]:
    exposure = facts.if_collected(EXPOSURE, ExposureFacts())
    if "open_at" in exposure:
        yield _open_ports_finding(facts, exposure)
    if "plain_text_at" in exposure:
        value = "wireguard" if exposure.get("can_encrypt") else "off"
        yield warning(
            cause=f"containers' traffic leaves {exposure['plain_text_at']} unencrypted",
            evidence=("that address is public; `network.encryption: off` accepts this",),
            fix=_set_and_push(facts, "network.encryption", value),
        )


def _open_ports_finding(facts: Facts, exposure: ExposureFacts) -> Finding:
    cause = f"the cluster's ports are unfiltered on the public address {exposure['open_at']}"
    evidence = f"no rule on this node drops {', '.join(exposure.get('open_ports', ()))}"
    if exposure.get("is_open_by_choice"):
        return note(cause=cause, evidence=(evidence, "the spec has `ports.cluster: open`"))
    value = "closed" if exposure.get("can_close") else "open"
    return warning(
        cause=cause,
        evidence=(evidence, "`ports.cluster: open` is for nodes behind a provider's firewall"),
        fix=_set_and_push(facts, "ports.cluster", value),
    )


def _set_and_push(facts: Facts, key: str, value: str) -> Fixes:
    """Return the advice to change a setting. By default, the directory has the cluster's name."""
    name = facts[SPEC].get("cluster", "")
    push = shell_command("nodeagent", "push", name)
    file = shell_command(f"{name}/cluster.yaml")
    condition = {"open": " if a firewall protects them", "off": " if you accept that"}
    comment = f"set {key} to {value}{condition.get(value, '')}"
    return safe(f"${{EDITOR:-vi}} {file}", place=LAPTOP, comment=comment), safe(push, place=LAPTOP)


def _exposure(context: Context) -> ExposureFacts:
    spec = context.spec
    if spec is None:
        return {}
    exposure = ExposureFacts() if spec.ports.is_cluster_closed else _open_ports(context, spec)
    address, _ = read_own_address(context)
    is_undecided = spec.network.encryption is None and read_sending_tunnel(context) is None
    if address and is_public(address) and is_undecided:
        exposure["plain_text_at"] = address
        exposure["can_encrypt"] = not why_cannot_encrypt(spec) and context.mode != "classic"
    return exposure


def _open_ports(context: Context, spec: Spec) -> ExposureFacts:
    """Return the first public address on which this machine's firewall admits an outsider."""
    for interface in context.addresses:
        address = without_prefix(interface.address)
        if not is_public(address) or interface.name.startswith(("lo", *INTERNAL_INTERFACES)):
            continue
        if admitted := _admitted_packets(context, spec, address):
            return {
                "open_at": address,
                "open_ports": [f"{packet.protocol} {packet.port}" for packet in admitted],
                "is_open_by_choice": spec.ports.cluster == "open",
                "can_close": not why_cannot_close_ports(spec),
            }
    return {}


def _admitted_packets(context: Context, spec: Spec, address: str) -> list[Packet]:
    """Return an outsider's packets that pass the firewall; all of them if it cannot be copied."""
    packets = []
    for protocol, ports in closed_ports(spec).items():
        packets += [Packet(protocol, port, OUTSIDER, address) for port in ports]
    rules = context.cached(rule_sets.rules_by_loader)
    if not any(map(drops.can_drop, rules.values())):
        return packets
    setup = replace(network_setup(context, address), rules=drops.without_nat(rules))
    dropped: frozenset[Packet] = frozenset()
    with contextlib.suppress(HostError):
        dropped = context.probes.probe_packets(setup, packets, ()).dropped
    return [packet for packet in packets if packet not in dropped]


EXPOSURE = FactSource("net.exposure", _exposure, is_slow=True)

CHECKS = (
    Check(
        "host.net.exposure",
        "host",
        "no public address exposes the cluster's ports or traffic",
        _check_exposure,
    ),
)
