"""WireGuard on a node: its keys, its peers, and the probe through the tunnel.

The step `encryption` decides, and this is what it shares with the step `ports` and `diagnose`.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from pathlib import Path

from nodeagent.core import paths, port_numbers
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.records.encryption_records import Peer
from nodeagent.spec.address import IPV4

# -- A node's WireGuard keys, and the list of its peers in the form that wg(8) reads and prints.

INTERFACE = "nodeagent-wg"
KEEPALIVE_S = 25  # so that handshakes need no traffic, and stateful firewalls stay open
MAX_HANDSHAKE_AGE_S = 190  # WireGuard renews a session after 120 s, and drops it after 180
_PUBLIC_KEY = re.compile(r"[0-9a-f]{64}")
# The public key is written last, and shows that the pair is whole. wg gets only pipes: from Ubuntu
# 25.04 on, AppArmor denies it all files outside /etc/wireguard, also those that it inherits.
_CREATE_KEY_SCRIPT = """set -e; umask 077; mkdir -p "${1%/*}"
key=$(wg genkey); public=$(echo "$key" | wg pubkey)
echo "$key" >"$1.key"; echo "$public" >"$1.new"; sync "$1.key" "$1.new"; mv "$1.new" "$1.pub"
"""


@frozen_dataclass
class CreateKey:
    """Have wg(8) create a key pair. The private key is never read by nodeagent."""

    generation: int

    def __str__(self) -> str:
        return "create a key for WireGuard"

    def apply(self, host: Host) -> None:
        stem = paths.WIREGUARD_KEYS / str(self.generation)
        host.systemd.execute("sh", "-c", _CREATE_KEY_SCRIPT, "sh", str(stem))


def private_key_file(generation: int) -> Path:
    return paths.WIREGUARD_KEYS / f"{generation}.key"


def public_keys(files: Files) -> dict[int, str]:
    """Return this node's public keys in hexadecimal, by their generations."""
    keys = {}
    for name in files.names(paths.WIREGUARD_KEYS):
        text = (files.read(paths.WIREGUARD_KEYS / name) or "") if name.endswith(".pub") else ""
        if re.fullmatch(r"\d+\.pub", name) and re.fullmatch(r"[A-Za-z0-9+/]{43}=\n", text):
            keys[int(name.removesuffix(".pub"))] = base64.b64decode(text).hex()
    return keys


def is_valid(peer: Peer) -> bool:
    return bool(IPV4.fullmatch(peer.address) and _PUBLIC_KEY.fullmatch(peer.public_key))


def peers_file(peers: Mapping[str, Peer]) -> str:
    """Return the text of paths.WIREGUARD_PEERS. Each peer may send only from its own address."""
    sections = []
    for name, peer in sorted(peers.items()):
        if is_valid(peer):
            sections.append(
                f"[Peer] # {name}\n"
                f"PublicKey = {base64.b64encode(bytes.fromhex(peer.public_key)).decode()}\n"
                f"Endpoint = {peer.address}:{port_numbers.WIREGUARD_PORT}\n"
                f"AllowedIPs = {peer.address}/32\n"
                f"PersistentKeepalive = {KEEPALIVE_S}\n"
            )
    return "".join(sections)


def silent_peers(peers_text: str, handshakes: str, now: float) -> list[str]:
    """Return the names in a file of peers that have no session.

    `handshakes` is what `wg show INTERFACE latest-handshakes` prints.
    """
    last = dict(re.findall(r"^(\S+)\t(\d+)$", handshakes, re.MULTILINE))
    peers = re.findall(r"^\[Peer\] # (\S+)\nPublicKey = (\S+)$", peers_text, re.MULTILINE)
    return [name for name, key in peers if now - int(last.get(key, 0)) > MAX_HANDSHAKE_AGE_S]


# -- Finds out whether packets through the tunnel reach VXLAN's port; a handshake does not show
# that.
#
# A firewall that admits by interface lets WireGuard's own packets in, and drops those that come out
# of the tunnel. The kernel has VXLAN's port, so no program can listen there. Instead two rules note
# the senders: one before any firewall's rules, and one after them all. VXLAN's packets count too.

TABLE = "nodeagent_held"  # which data/ports/tables.sh keeps through a firewall's reload
ARRIVED, PASSED = "tunnel_arrived", "tunnel_passed"  # its sets
FIREWALL_ADVICE = f"let the nodes' firewalls accept the packets of the interface {INTERFACE}"
# -400 puts fragments together, and firewalls begin with iptables' table `raw`, at -300.
_HOOKS = {ARRIVED: "prerouting priority -399", PASSED: "input priority 2147483647"}


def probe_rules(vxlan_port: int) -> str:
    """Return the sets and chains for the table of the step `ports`. They drop nothing."""
    text = ""
    for name, hook in _HOOKS.items():
        text += (
            f"set {name} {{ type ipv4_addr; flags dynamic, timeout; timeout 60s; size 65535; }}\n"
            f"chain {name} {{\n    type filter hook {hook}\n"
            f'    iifname "{INTERFACE}" udp dport {vxlan_port} update @{name} {{ ip saddr }}\n}}\n'
        )
    return text


def list_set_command(name: str) -> tuple[str, ...]:
    return ("nft", "list", "set", "inet", TABLE, name)


def addresses_in(listing: str) -> frozenset[str]:
    """Return the senders in what `list_set_command` has printed."""
    return frozenset(re.findall(r"\d+\.\d+\.\d+\.\d+", listing))
