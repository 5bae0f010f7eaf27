"""Checks that this node has a WireGuard session with each live node, and takes their packets."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.agent.features import wireguard
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.common_facts import HOST_NAME
from nodeagent.diagnose.consul.cluster.member_lists import alive_members
from nodeagent.shared.findings import Facts, Finding, join_first, post_startup_check
from nodeagent.shared.records.encryption_records import SENDING_PHASES, TunnelSettings

FIRST_HANDSHAKE_S = 20  # after the peers have changed; WireGuard tries every 5 s


class Handshakes(TypedDict, total=False):
    """Empty on a node without a tunnel."""

    is_sending: bool
    silent_peers: list[str]
    are_peers_new: bool
    dropped: list[str]  # senders whose packets come out of the tunnel, and do not reach VXLAN


def _read_handshakes(context: Context) -> Handshakes:
    settings = TunnelSettings.parse(context.read_text(paths.WIREGUARD_SETTINGS))
    peers_file = context.probes.stat(str(paths.WIREGUARD_PEERS))
    if settings is None or peers_file is None:
        return {}
    if not context.exists(f"/sys/class/net/{wireguard.INTERFACE}"):  # the step says why
        return {}
    now = context.probes.clock()["now"]
    printed = context.output("wg", "show", wireguard.INTERFACE, "latest-handshakes")
    peers = context.read_text(paths.WIREGUARD_PEERS)
    return {
        "is_sending": settings.phase in SENDING_PHASES,
        "silent_peers": wireguard.silent_peers(peers, printed, now),
        "are_peers_new": now - peers_file.mtime_s < FIRST_HANDSHAKE_S,
        "dropped": _dropped_senders(context),
    }


def _dropped_senders(context: Context) -> list[str]:
    """Return none if the sets cannot be read: the step `ports` says why."""

    def senders(name: str) -> frozenset[str]:
        return wireguard.addresses_in(context.output(*wireguard.list_set_command(name)))

    try:
        return sorted(senders(wireguard.ARRIVED) - senders(wireguard.PASSED))
    except HostError:
        return []


HANDSHAKES = FactSource("swarm.encryption", _read_handshakes)


def _check_handshakes(facts: Facts) -> Iterator[Finding]:
    handshakes = facts.if_collected(HANDSHAKES, Handshakes())
    if handshakes.get("dropped"):
        yield _dropped_finding(facts, handshakes)
    if not handshakes.get("silent_peers"):
        return
    alive = {member["name"] for member in alive_members(facts)}
    silent = sorted(alive.intersection(handshakes["silent_peers"]))
    if not silent:
        return
    effect = "do not reach each other" if handshakes["is_sending"] else "still talk in the clear"
    yield Finding(
        severity="fail" if handshakes["is_sending"] else "warn",
        cause=f"{facts[HOST_NAME]} has no WireGuard handshake with {join_first(silent, 3)}",
        evidence=(
            f"their containers {effect}",
            f"firewalls have to let UDP {port_numbers.WIREGUARD_PORT} through between all nodes",
        ),
        look=(f"wg show {wireguard.INTERFACE}",),
        explains=("swarm.overlay",),
        is_transient=handshakes["are_peers_new"],
    )


def _dropped_finding(facts: Facts, handshakes: Handshakes) -> Finding:
    senders = join_first(handshakes["dropped"], 3)
    return Finding(
        severity="fail" if handshakes["is_sending"] else "warn",
        cause=f"{facts[HOST_NAME]} drops the packets that come out of WireGuard's tunnel",
        evidence=(
            f"those of {senders} arrived in the last minute, and none passed its firewall",
            wireguard.FIREWALL_ADVICE,
        ),
        look=("nft list ruleset",),
        explains=("swarm.overlay",),
    )


CHECKS = (
    post_startup_check(
        "swarm.encryption", "swarm", "WireGuard reaches all other nodes", _check_handshakes
    ),
)
