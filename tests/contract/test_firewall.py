"""`host.net.firewall` on real rules in a network namespace: its findings and its fixes."""

from __future__ import annotations

import contextlib
import json
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.network import firewall
from nodeagent.laptop.bootstrap import firewall_on_node
from nodeagent.machine.probes.local_probes import LocalProbes
from nodeagent.machine.ssh.calls import Call
from nodeagent.machine.ssh.interpreter import Interpreter, server_command
from nodeagent.shared.firewall import drops, rule_sets
from nodeagent.shared.firewall.drops import Dropped
from nodeagent.shared.records.encryption_records import TunnelSettings
from tests.contract.surroundings import needs_root, own_network
from tests.lab.standins import oracle_firewall
from tests.unit.fakes import make_spec

pytestmark = needs_root

PEERS = ("10.10.0.12", "198.51.100.7")  # the second is in another subnet
NETWORK = """
ip link add eth1 up type veth peer name other; ip address add 10.10.0.11/24 dev eth1
ip link add docker0 up type veth peer name container; ip address add 172.17.0.1/16 dev docker0
"""
ALL_PORTS = "tcp 8301, udp 8301, tcp 7946, udp 7946, tcp 8300, tcp 2377, tcp 8310, udp 4789"


class Server(Context):
    mode = "native"
    spec = make_spec(join=f"[{', '.join(PEERS)}]", address="10.10.0.11")


@pytest.fixture(autouse=True)
def _network(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    for module in (drops, rule_sets):
        monkeypatch.setattr(module, "SAVED_IPTABLES", str(tmp_path / "rules.v4"))
        monkeypatch.setattr(module, "SAVED_NFTABLES", str(tmp_path / "nftables.conf"))
    monkeypatch.setattr(firewall, "is_self_test_failing", lambda _: False)
    monkeypatch.setattr(firewall, "daemon_options", lambda _: {"dns": ["169.254.53.53"]})
    with own_network():
        sh(NETWORK)
        yield


def sh(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def nft(rules: str, hook: str = "input", policy: str = "accept", table: str = "own") -> str:
    chain = f"chain c {{ type filter hook {hook} priority 0; policy {policy}; {rules}; }}"
    return f"echo 'table inet {table} {{\n{chain}\n}}' | nft -f -\n"


def probe() -> list[Dropped]:
    found = firewall.DROPPED.read(Server(LocalProbes()))
    assert "error" not in found
    return found.get("dropped", [])


@pytest.mark.parametrize(
    "rules",
    [
        nft("ip6 saddr != fd00::/8 drop"),
        nft("udp dport != { 53, 4789, 7946, 8301 } ct state new drop"),
        nft("tcp dport > 8310 ct state new drop"),
        nft(
            'iif { "lo", "eth1" } accept; iifname "docker0" accept; iif "other" drop', policy="drop"
        ),
        "iptables -A INPUT -p tcp -m recent --rcheck --name x --rsource -j DROP",
        "iptables -t nat -A POSTROUTING -j SNAT --to 10.10.0.99; iptables -A INPUT -p 47 -j DROP",
    ],
)
def test_nothing_is_found_while_packets_pass(rules: str) -> None:
    sh(rules)
    assert probe() == []
    sh("iptables -I INPUT -p tcp --dport 2377 -j DROP")
    assert [each["ports"] for each in probe()] == [["tcp 2377"]], "the rules were not copied"


ESTABLISHED = "ct state established accept"


@pytest.mark.parametrize(
    ("rules", "expected", "evidence"),
    [
        (
            "iptables -A INPUT -p udp --dport 4789 -j REJECT",
            ["udp 4789 from 10.10.0.12"],
            "iptables -A INPUT -p udp -m udp --dport 4789 -j REJECT",
        ),
        (
            "iptables -A INPUT -m state --state ESTABLISHED -j ACCEPT; iptables -P INPUT DROP\n"
            "iptables -A INPUT -i lo -j ACCEPT",
            [f"{ALL_PORTS} from 10.10.0.12", "udp 53 dns 172.17.255.254"],
            "iptables -P INPUT DROP",
        ),
        (
            "iptables -A OUTPUT -p udp --dport 8301 -j DROP",
            ["udp 8301 to 10.10.0.12"],
            "iptables -A OUTPUT",
        ),
        (
            nft(
                f"{ESTABLISHED}; ip saddr 10.10.0.0/24 accept; iifname {{ lo, docker0 }} accept",
                policy="drop",
            ),
            [f"{ALL_PORTS} from 198.51.100.7"],
            "inet own",
        ),
        (
            nft("tcp dport 8310 drop") + "iptables -A INPUT -p tcp --dport 8310 -j DROP",
            ["tcp 8310 from 10.10.0.12"],
            "inet own",
        ),
        (
            "iptables -A INPUT -p tcp -m recent --rcheck --name x --rsource -j DROP\n"
            + nft("udp dport 7946 drop").replace("inet own", "ip filter"),
            ["udp 7946 from 10.10.0.12"],
            "ip filter",
        ),
    ],
    ids=["a-rule", "a-policy", "outgoing", "another-subnet", "in-two-tables", "in-iptables-table"],
)
def test_what_is_dropped_is_named_and_the_fix_admits_only_the_peers(
    rules: str, expected: list[str], evidence: str
) -> None:
    sh(rules)
    found = probe()
    assert [f"{', '.join(x['ports'])} {x['direction']} {x['peer']}" for x in found] == expected
    assert evidence in " ".join([*found[0]["rules"], *found[0]["tables"]])
    assert all(peer in line and "/" not in line for peer in PEERS for line in found[0]["fix"])
    sh("\n".join(line for each in found for line in each["fix"]))
    assert probe() == []


def test_packets_from_the_tunnel_are_tried_on_its_interface(monkeypatch) -> None:
    tunnel = TunnelSettings("on", 4789, 8310, "10.10.0.11", 1420, "")
    monkeypatch.setattr(firewall, "read_sending_tunnel", lambda _: tunnel)
    sh(nft('iifname "nodeagent-wg" drop'))
    [dropped] = probe()
    assert (dropped["direction"], dropped["ports"]) == (firewall.TUNNEL, ["udp 4789"])
    sh("\n".join(dropped["fix"]))
    assert probe() == []


def test_a_rule_is_quoted_with_its_table() -> None:
    sh("iptables -t raw -A PREROUTING -p udp --dport 4789 -j DROP")
    assert probe()[0]["rules"][0].startswith("iptables -t raw -A PREROUTING")


def test_there_is_no_fix_that_would_not_work() -> None:
    sh(nft("udp dport 4789 drop", hook="prerouting") + "iptables -A INPUT -p 47 -j DROP")
    assert [(each["ports"], each["fix"]) for each in probe()] == [(["udp 4789"], [])]


# -- Containers' packets, and rules that are loaded at boot

NFTABLES_CONF = """flush ruleset
table inet filter {
\tchain input { type filter hook input priority 0; udp dport 53 drop; }
\tchain forward { type filter hook forward priority 0; policy drop; }
}"""
DOCKER_USER = """*filter
:FORWARD ACCEPT [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A DOCKER-USER -j DROP
COMMIT
"""


@pytest.mark.parametrize(
    ("name", "text", "load", "directions"),
    [
        ("rules.v4", oracle_firewall.RULES, "iptables-restore", ["dns", "own-dns"]),
        ("rules.v4", DOCKER_USER, "iptables-restore", ["forwarded"]),
        ("nftables.conf", NFTABLES_CONF, "nft -f", ["dns", "own-dns", "forwarded"]),
    ],
    ids=["oracle", "docker-user", "nftables"],
)
def test_a_fix_works_at_once_and_after_the_saved_rules_are_loaded_again(
    name, text, load, directions, tmp_path, monkeypatch
) -> None:
    is_oracle = text == oracle_firewall.RULES  # the Engine puts its rules before that REJECT
    monkeypatch.setattr(firewall, "is_self_test_failing", lambda _: not is_oracle)
    file = tmp_path / name
    file.write_text(text)
    sh(f"{load} {file}")
    found = probe()
    assert [each["direction"] for each in found] == directions
    assert all(each["is_fix_saved"] for each in found)
    sh("\n".join(line for each in found for line in each["fix"]))
    assert probe() == []
    sh(f"nft flush ruleset; {load} {file}")
    assert probe() == []
    assert len(file.read_text().splitlines()) > len(text.splitlines())


def test_the_answers_to_the_machines_own_queries_have_to_pass_too() -> None:
    for protocol in ("tcp", "udp"):
        sh(f"iptables -A OUTPUT -p {protocol} --dport 53 -j ACCEPT")
    sh("iptables -A OUTPUT -d 169.254.0.0/16 -j REJECT")
    assert [each["direction"] for each in probe()] == ["own-dns"]


def test_a_file_that_lacks_the_chain_is_not_edited(tmp_path) -> None:
    """It would no longer load, and the machine would boot without a firewall."""
    (tmp_path / "nftables.conf").write_text(NFTABLES_CONF)
    sh(nft("udp dport 4789 drop", table="filter"))
    [dropped] = probe()
    assert [line.split()[0] for line in dropped["fix"]] == ["nft"] * 2
    assert "no known file has these rules" in drops.evidence(dropped)[-1]


def before_installation(*, uses_our_dns=True):
    call = Call.of(firewall_on_node.find_blocked, "10.10.0.11", uses_our_dns, 8301)
    python, deadline = Interpreter(list(server_command())), time.monotonic() + 120
    with contextlib.closing(python.ssh):
        python.start(call, deadline, deadline, is_stream=False)
        return json.loads(python.result(deadline).output)


def test_bootstrap_finds_the_same_on_a_machine_without_nodeagent_or_docker(tmp_path) -> None:
    sh("ip link delete docker0")
    (tmp_path / "oracle").write_text(oracle_firewall.RULES)
    sh(f"iptables-restore {tmp_path}/oracle")
    assert before_installation(uses_our_dns=False) is None
    sh(nft("counter", hook="forward", policy="drop"))
    found = before_installation()
    assert "containers' DNS queries" in found["cause"]
    assert "connections to other machines" in found["cause"]
    sh("\n".join(line for line in found["fix"] if not line.startswith("sed")))
    assert before_installation() is None
