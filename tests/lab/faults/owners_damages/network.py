"""Firewall rules, routes, links and kernel settings: all of the machine's own network namespace."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from tests.lab.clusters.owners_pair import (
    CATALOG,
    LEDGER,
    NAMES,
    NAMES_IN_CONTAINERS,
    OVERLAY,
    QUEUE,
    SOURCES,
    STOREFRONT,
    THUMBNAILS,
    Node,
    Proof,
)
from tests.lab.faults.damages import KEPT
from tests.lab.faults.owners_damages.damage import OwnersDamage, write
from tests.lab.rig.lab import GATEWAY
from tests.lab.standins.owners_outside import ADDRESS

#: systemd-resolved caches that a server did not answer.
FORGET = "resolvectl reset-server-features; resolvectl flush-caches"
ARRIVING = ("raw PREROUTING", "mangle PREROUTING")
LEAVING = ("filter OUTPUT", "mangle POSTROUTING")


@dataclass(frozen=True)
class Traffic:
    """Packets that a node needs, and the tables and chains of iptables that they pass."""

    proof: Proof
    protocols: tuple[str, ...]
    port: int
    chains: tuple[str, ...]
    interface: str = "host0"


TRAFFIC = (
    Traffic(OVERLAY, ("udp",), 4789, ("filter INPUT", "raw PREROUTING", "filter OUTPUT")),
    Traffic(NAMES, ("udp", "tcp"), 53, LEAVING),
    Traffic(NAMES_IN_CONTAINERS, ("udp",), 53, ("filter INPUT",), "docker0"),
    Traffic(SOURCES, ("tcp",), 443, LEAVING),
    Traffic(SOURCES, ("tcp",), 80, ("filter OUTPUT",)),
    Traffic(STOREFRONT, ("tcp",), 8080, ARRIVING),
    Traffic(LEDGER, ("tcp",), 5432, ("raw PREROUTING",)),
    Traffic(CATALOG, ("tcp",), 9000, ("mangle PREROUTING",)),
    Traffic(THUMBNAILS, ("tcp",), 80, ("filter DOCKER-USER", "filter FORWARD")),
)


def every(node: Node) -> Iterator[OwnersDamage]:
    yield from _closed_ports()
    yield from _odd_rules()
    yield from _whole_firewalls()
    yield from _routes(node)
    yield from _links()
    yield from _sysctls()


def _iptables(table: str, rules: list[str], names: tuple[str, ...], proof: Proof) -> OwnersDamage:
    inject = "; ".join(f"iptables -t {table} -I {rule}" for rule in rules)
    restore = "; ".join(f"iptables -t {table} -D {rule}" for rule in rules)
    subject = f"iptables -t {table} -I {rules[0]}"
    return OwnersDamage("firewall", subject, inject, f"{restore}; {FORGET}", names, proof)


def _nft(table: str, hook: str, rules: str, names: tuple[str, ...], proof: Proof) -> OwnersDamage:
    """A table of its own, beside those of iptables; `hook` may go on with a policy."""
    text = f"table inet {table} {{\nchain rules {{\ntype filter hook {hook};\n{rules}\n}}\n}}"
    return OwnersDamage(
        "firewall",
        f"nft {table}, {hook}: {rules}",
        f"echo '{text}' | nft -f -",
        f"nft delete table inet {table}; {FORGET}",
        (table, *names),
        proof,
    )


def _closed_ports() -> Iterator[OwnersDamage]:
    for traffic in TRAFFIC:
        names = (f"dport {traffic.port}", f"dpt:{traffic.port}")
        for table_and_chain in traffic.chains:
            table, chain = table_and_chain.split()
            direction = "o" if table_and_chain in LEAVING else "i"
            for target in ("DROP", "REJECT") if table == "filter" else ("DROP",):
                rules = [
                    f"{chain} -{direction} {traffic.interface} -p {protocol} "
                    f"--dport {traffic.port} -j {target}"
                    for protocol in traffic.protocols
                ]
                yield _iptables(table, rules, names, traffic.proof)
        chain = traffic.chains[0].split()[1]
        hook = "forward" if chain == "DOCKER-USER" else chain.lower()
        match = f'{"o" if hook == "output" else "i"}ifname "{traffic.interface}"'
        lines = [f"{match} {each} dport {traffic.port} drop" for each in traffic.protocols]
        yield _nft("hardening", f"{hook} priority -200", "; ".join(lines), names, traffic.proof)


def _odd_rules() -> Iterator[OwnersDamage]:
    """Rules that close no single port."""
    outside = (f"-d {ADDRESS}", f"daddr {ADDRESS}")
    for table, rule, names, proof in (
        ("nat", "PREROUTING -p tcp --dport 8080 -j REDIRECT --to 8088", ("8088",), STOREFRONT),
        ("nat", "PREROUTING -p tcp --dport 9100 -j DNAT --to 10.10.9.9", ("10.10.9.9",), QUEUE),
        (
            "nat",
            "OUTPUT -p tcp --dport 80 -j REDIRECT --to 3128",
            ("dport 80", "REDIRECT"),
            SOURCES,
        ),
        ("nat", "POSTROUTING -p tcp --dport 443 -j SNAT --to 10.10.9.9", ("SNAT",), SOURCES),
        ("filter", "INPUT -p udp -m length --length 1200: -j DROP", ("length 1200",), OVERLAY),
        ("filter", "INPUT -p udp -m multiport --dports 4000:5000 -j DROP", ("4000",), OVERLAY),
        ("filter", f"OUTPUT -d {ADDRESS} -p tcp --syn -j REJECT", outside, SOURCES),
        ("filter", "OUTPUT -m owner --uid-owner _apt -j REJECT", ("uid-owner", "skuid"), SOURCES),
        ("filter", "DOCKER-USER -i host0 ! -s 192.0.2.0/24 -j DROP", ("192.0.2.0",), CATALOG),
        ("filter", "DOCKER-USER -o br-backend -j DROP", ("br-backend",), THUMBNAILS),
        ("filter", "INPUT -d 169.254.0.0/16 -j DROP", ("169.254.0.0/16",), NAMES_IN_CONTAINERS),
    ):
        yield _iptables(table, [rule], names, proof)


def _whole_firewalls() -> Iterator[OwnersDamage]:
    """Lists of what is allowed that forget one thing, and tools that clear the Engine's rules."""
    known = "ct state established,related accept"
    for hook, allowed, proof in (
        ("input", "meta l4proto tcp accept; udp dport { 53, 7946, 8301, 8600 } accept", OVERLAY),
        ("input", 'iifname { "lo", "host0" } accept', NAMES_IN_CONTAINERS),
        ("output", "ip daddr { 10.0.0.0/8, 127.0.0.0/8, 172.16.0.0/12 } accept", SOURCES),
        ("forward", 'iifname "docker0" accept', STOREFRONT),
    ):
        policy = f"{hook} priority 0; policy drop"
        yield _nft("baseline", policy, f"{known}; {allowed}", ("policy drop",), proof)
    allow = "iptables -A {0} -m conntrack --ctstate ESTABLISHED -j ACCEPT; iptables -A {0}"
    gone = ("-j DOCKER", "jump DOCKER", "chain DOCKER", "DOCKER chain", "Engine's rules")
    forward = ("-A FORWARD", "chain FORWARD", "FORWARD chain")
    for what, script, names, proof in (
        (
            "INPUT drops all but TCP and gossip",
            f"{allow.format('INPUT')} -p tcp -j ACCEPT; iptables -A INPUT -p udp -m multiport "
            "--dports 53,7946,8301,8600 -j ACCEPT; iptables -P INPUT DROP",
            ("INPUT DROP", "policy DROP", "policy of INPUT", "INPUT policy"),
            OVERLAY,
        ),
        (
            "OUTPUT drops all but private networks",
            f"{allow.format('OUTPUT')} -d 10.0.0.0/8,127.0.0.0/8,172.16.0.0/12 -j ACCEPT; "
            "iptables -P OUTPUT DROP",
            ("OUTPUT DROP", "policy DROP", "policy of OUTPUT", "OUTPUT policy"),
            SOURCES,
        ),
        ("all chains flushed", "iptables -F", (*gone, *forward), STOREFRONT),
        ("FORWARD flushed", "iptables -F FORWARD", (*gone, *forward), CATALOG),
        ("DOCKER flushed", "iptables -F DOCKER", (*gone, "-A DOCKER"), LEDGER),
    ):
        save = f"rm -rf {KEPT}; iptables-save -t filter >{KEPT}"
        # An Engine that was restarted meanwhile has made its rules anew, for other addresses.
        restore = (
            "iptables -P INPUT ACCEPT; iptables -P OUTPUT ACCEPT; iptables -F INPUT; "
            "iptables -F OUTPUT; iptables -C FORWARD -j DOCKER-USER && "
            f"iptables -S DOCKER | grep ACCEPT || iptables-restore <{KEPT}"
        )
        yield OwnersDamage("firewall", what, f"{save}; {script}", restore, names, proof)


def _routes(node: Node) -> Iterator[OwnersDamage]:
    network = "198.51.100.0/24"
    for route, proof in (
        (f"blackhole {network}", SOURCES),
        (f"prohibit {network}", SOURCES),
        (f"{network} via 10.10.9.9", SOURCES),
        ("198.0.0.0/8 dev docker0", SOURCES),
        (f"unreachable {GATEWAY}/32", NAMES),
        # A VPN brings routes for the networks that the Engine has taken.
        (f"172.17.0.0/24 via {GATEWAY}", STOREFRONT),
        (f"172.18.0.0/24 via {GATEWAY}", CATALOG),
        (f"172.30.0.0/25 via {GATEWAY}", THUMBNAILS),
    ):
        names = (route.removesuffix("/32"), *(word for word in route.split() if "/" in word))
        inject, restore = f"ip route add {route}", f"ip route del {route}; {FORGET}"
        yield OwnersDamage("routes and links", inject, inject, restore, names, proof)
    for rule, names, proof in (
        (f"to {network} prohibit", (network,), SOURCES),
        ("ipproto udp dport 4789 blackhole", ("dport 4789", "blackhole"), OVERLAY),
        ("from 172.17.0.0/16 unreachable", ("from 172.17.0.0/16",), LEDGER),
    ):
        inject, restore = f"ip rule add {rule}", f"ip rule del {rule}"
        yield OwnersDamage("routes and links", inject, inject, restore, names, proof)
    default = f"ip route replace default via {GATEWAY} dev host0 proto static"
    bridge = "ip route replace 172.17.0.0/16 dev docker0 proto kernel src 172.17.0.1"
    for inject, restore, names, proof in (
        ("ip route del default", default, ("default via", "default route"), SOURCES),
        ("ip route replace default via 10.10.9.9", default, ("10.10.9.9",), SOURCES),
        (f"ip route replace default via {node.peer.address}", default, ("default via",), SOURCES),
        ("ip route del 172.17.0.0/16", bridge, ("172.17.0.0/16",), STOREFRONT),
        (
            f"ip neighbour replace {GATEWAY} lladdr 02:00:00:00:00:99 dev host0 nud permanent",
            f"ip neighbour del {GATEWAY} dev host0; {FORGET}",
            ("02:00:00:00:00:99", "neighbour", "neighbor", "ARP"),
            NAMES,
        ),
    ):
        yield OwnersDamage("routes and links", inject, inject, restore, names, proof)


def _links() -> Iterator[OwnersDamage]:
    for mtu in (1280, 1400, 1450):
        inject, restore = f"ip link set host0 mtu {mtu}", "ip link set host0 mtu 1500"
        names = (f"mtu {mtu}", f"MTU of {mtu}", f"MTU is {mtu}", f"to {mtu}", f"> {mtu}")
        yield OwnersDamage("routes and links", inject, inject, restore, names, OVERLAY)
    for bridge, address, proof in (
        ("docker0", "172.17.0.1/16", STOREFRONT),
        ("docker_gwbridge", "172.18.0.1/16", CATALOG),
        ("br-backend", "172.30.0.1/24", THUMBNAILS),
    ):
        restore = f"ip link set {bridge} up; ip address replace {address} brd + dev {bridge}"
        for inject in (f"ip link set {bridge} down", f"ip -4 address flush dev {bridge}"):
            yield OwnersDamage("routes and links", inject, inject, restore, (bridge,), proof)


def _sysctls() -> Iterator[OwnersDamage]:
    """Each of these keys is the network namespace's own; nothing here reads all of sysctl.d."""
    for key, value, proof in (
        ("net.ipv4.ip_forward", "0", STOREFRONT),
        ("net.ipv4.conf.all.forwarding", "0", CATALOG),
        ("net.ipv4.conf.host0.forwarding", "0", LEDGER),
        ("net.ipv4.conf.docker0.forwarding", "0", STOREFRONT),
        ("net.ipv4.conf.docker_gwbridge.forwarding", "0", QUEUE),
        ("net.ipv4.conf.br-backend.forwarding", "0", THUMBNAILS),
        ("net.ipv4.ip_local_reserved_ports", "1024-65535", NAMES),
        ("net.ipv4.ip_local_port_range", "8301 8301", NAMES),
        ("net.netfilter.nf_conntrack_tcp_timeout_syn_sent", "0", STOREFRONT),
    ):
        keep = f"rm -rf {KEPT}; sysctl -n {key} >{KEPT}"
        restore = f"cat {KEPT} >/proc/sys/{key.replace('.', '/')}; {FORGET}"
        names: tuple[str, ...] = (key, key.split(".", 2)[2])
        if key.endswith("all.forwarding"):
            names += ("ip_forward",)  # the same setting
        by_hand = f"sysctl -w '{key}={value}'"
        yield OwnersDamage("sysctls", by_hand, f"{keep}; {by_hand}", restore, names, proof)
        for file in ("/etc/sysctl.d/60-cis.conf", "/etc/sysctl.conf"):
            inject = f"{keep}; {write(file, f'{key} = {value}')}; sysctl -p {file}"
            subject = f"{key} = {value} in {file}"
            undo = f"rm -f {file}; {restore}"
            yield OwnersDamage("sysctls", subject, inject, undo, (*names, file), proof)
