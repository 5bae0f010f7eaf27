"""WireGuard on a node: its keys, its list of peers, and the probe through the tunnel.

The steps `encryption` and `ports` and `diagnose` share this module.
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

# -- Keys and peers

INTERFACE = "nodeagent-wg"
KEEPALIVE_S = 25  # so that handshakes need no traffic, and stateful firewalls stay open
MAX_HANDSHAKE_AGE_S = 190  # WireGuard renews a session after 120 s, and drops it after 180
_PUBLIC_KEY = re.compile(r"[0-9a-f]{64}")
# The public key is written last, and so marks the pair as complete. wg is given only pipes: from
# Ubuntu 25.04 on, AppArmor denies it all files outside /etc/wireguard, even inherited ones.
_CREATE_KEY_SCRIPT = """set -e; umask 077; mkdir -p "${1%/*}"
key=$(wg genkey); public=$(echo "$key" | wg pubkey)
echo "$key" >"$1.key"; echo "$public" >"$1.new"; sync "$1.key" "$1.new"; mv "$1.new" "$1.pub"
"""


@frozen_dataclass
class CreateKey:
    """Create a key pair with wg(8). nodeagent never reads the private key."""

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
    """Return the names of the peers in `peers_text` that have no recent handshake.

    `handshakes` is the output of `wg show INTERFACE latest-handshakes`.
    """
    last = dict(re.findall(r"^(\S+)\t(\d+)$", handshakes, re.MULTILINE))
    peers = re.findall(r"^\[Peer\] # (\S+)\nPublicKey = (\S+)$", peers_text, re.MULTILINE)
    return [name for name, key in peers if now - int(last.get(key, 0)) > MAX_HANDSHAKE_AGE_S]


# -- Probes through the tunnel

TABLE = "nodeagent_held"  # data/ports/tables.sh keeps it when a firewall reloads
ARRIVED, PASSED = "tunnel_arrived", "tunnel_passed"  # its sets
FIREWALL_ADVICE = f"let the nodes' firewalls accept the packets of the interface {INTERFACE}"
# Fragments are reassembled at -400, and firewalls begin with iptables' table `raw`, at -300.
_HOOKS = {ARRIVED: "prerouting priority -399", PASSED: "input priority 2147483647"}


def probe_rules(vxlan_port: int) -> str:
    """Return the nftables sets and chains that record whose packets reach the VXLAN port.

    A handshake does not prove that they do: a firewall that filters by interface can admit
    WireGuard's own packets, and drop those that come out of the tunnel. The kernel owns the VXLAN
    port, so no program can listen there. Instead, two rules record the senders of probes and of
    real VXLAN packets: one before any firewall's rules, and one after all of them.

    The rules go into the table of the step `ports`, and drop nothing.
    """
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
    """Return the sender addresses in the output of `list_set_command`."""
    return frozenset(re.findall(r"\d+\.\d+\.\d+\.\d+", listing))
