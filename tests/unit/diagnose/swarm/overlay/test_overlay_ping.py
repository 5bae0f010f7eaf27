"""How far packets of overlay networks get, by what a server of the lab had in its namespaces."""

from __future__ import annotations

import json
import re
import urllib.parse
from dataclasses import dataclass
from typing import Any

import pytest

from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.facts import SOCKET
from nodeagent.diagnose.swarm.overlay import MAX_TARGETS, _probe_overlays
from nodeagent.machine.probes.protocol import COMMAND_TIMEOUT_S, HttpResponse, Stat
from nodeagent.machine.swarm.overlay import NAMESPACES
from tests.unit.diagnose.probes import FakeProbes

NODE = "10.10.6.21"
# This node's namespaces that are in a network, each with an address there and the MTU.
OWN_ENDS = {
    "655600ce18e4": ("10.0.1.2", 24, 1450),
    "ingress_sbox": ("10.0.0.2", 24, 1450),
    "lb_0du7vxlyj": ("10.0.1.3", 24, 1450),
    "default": ("10.10.6.11", 8, 1500),
}
# Overlay networks' own namespaces, each with the addresses that are on the other node.
OTHER_ENDS = {"1-0du7vxlyjo": ("10.0.1.4", "10.0.1.5"), "1-he2tvbjnac": ("10.0.0.3",)}

NO_PINGS = {"nodes": [], "left_out": 0, "is_encrypted": False, "has_ipsec": False}


def interface_json(address: str, bits: int, mtu: int) -> str:
    return json.dumps([{"mtu": mtu, "addr_info": [{"local": address, "prefixlen": bits}]}])


def mac(address: str) -> str:
    return "02:42:" + ":".join(f"{int(part):02x}" for part in address.split("."))


@dataclass
class FakeNetwork(FakeProbes):
    """A network that takes packets of up to `most` bytes; the `silent` addresses answer no ping."""

    most: int = 1450
    silent: tuple[str, ...] = ()

    def run(self, *command: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        found = re.match(r"ping .* -s (\d+) (\S+) ", command[-1])
        if command[0] == "nsenter" and command[1].endswith("0a0a0a0a0a0a"):
            raise CommandFailed("nsenter", 1, "reassociate to namespace 'ns/net' failed")
        if found is None:
            return super().run(*command, timeout_s=timeout_s)
        assert command[1].endswith(("_sbox", "lb_0du7vxlyj")), "a container may have a firewall"
        is_lost = int(found[1]) + 28 > self.most or found[2] in self.silent
        return f"2 packets transmitted, {0 if is_lost else 2} received, …"


def fake_network(
    node_by_end: dict[str, dict[str, str]] | None = None, **values: Any
) -> FakeNetwork:
    """`node_by_end`: by namespace, the node of each address."""
    node_by_end = node_by_end or {
        namespace: dict.fromkeys(ends, NODE) for namespace, ends in OTHER_ENDS.items()
    }
    commands: dict[tuple[str, ...], str] = {}
    for namespace, ends in node_by_end.items():
        at = ("nsenter", f"--net={NAMESPACES}/{namespace}")
        fdb_entries = [
            {"mac": mac(end), "ifname": "vxlan0", "dst": node} for end, node in ends.items()
        ]
        fdb_entries.append({"mac": "a2:c1:67:6a:78:01", "ifname": "veth0"})
        commands[(*at, "bridge")] = json.dumps(fdb_entries)
        commands[(*at, "ip")] = json.dumps([{"dst": end, "lladdr": mac(end)} for end in ends])
    for namespace, found in OWN_ENDS.items():
        commands["nsenter", f"--net={NAMESPACES}/{namespace}", "ip"] = interface_json(*found)
    gone = {f"{NAMESPACES}/0a0a0a0a0a0a": ""}
    return FakeNetwork(
        files={f"{NAMESPACES}/{namespace}": "" for namespace in (*OWN_ENDS, *node_by_end)} | gone,
        stats={str(NAMESPACES): Stat(0o755, 0, 0, 0, is_directory=True)},
        commands=commands,
        connections={
            (node, 7946): "connected" for ends in node_by_end.values() for node in ends.values()
        },
        **values,
    )


def overlay_facts(probes: FakeProbes, *, is_deep: bool = False) -> Any:
    return _probe_overlays(Context(probes, is_deep=is_deep))


@pytest.mark.parametrize(
    ("values", "most"),
    [
        ({}, {"10.0.0.3": 1450, "10.0.1.4": 1450}),
        ({"most": 1420}, {"10.0.0.3": 1410, "10.0.1.4": 1410}),
        ({"most": 600}, {"10.0.0.3": 500, "10.0.1.4": 500}),
        ({"most": 0}, {"10.0.0.3": 0, "10.0.1.4": 0}),
        ({"silent": ("10.0.1.4",)}, {"10.0.0.3": 1450, "10.0.1.5": 1450}),
        ({"silent": ("10.0.1.4", "10.0.1.5")}, {"10.0.0.3": 1450, "10.0.1.4": 0}),
    ],
    ids=["healthy", "narrow", "narrower-than-any", "dropped", "a-container-is-gone", "one-network"],
)
def test_pings_find_the_biggest_packet_that_each_network_carries(
    values: dict[str, Any], most: dict[str, int]
) -> None:
    nodes = [{"node": NODE, "address": end, "mtu": 1450, "most": most[end]} for end in most]
    assert overlay_facts(fake_network(**values)) == {**NO_PINGS, "nodes": nodes}


@pytest.mark.parametrize("is_deep", [False, True])
def test_the_namespaces_of_engine_29_10_are_found(is_deep: bool) -> None:
    probes = fake_network({"overlay/0-he2tvbjnacp5w1xq3kzr8m7dy": {"10.0.0.3": NODE}})
    probes.stats[f"{NAMESPACES}/overlay"] = Stat(0o755, 0, 0, 0, is_directory=True)
    [pinged] = overlay_facts(probes, is_deep=is_deep)["nodes"]
    assert (pinged["address"], pinged["most"]) == ("10.0.0.3", 1450)


def with_engine(probes: FakeNetwork, peers: int) -> FakeNetwork:
    """Give the node an Engine whose network `ingress` has this many nodes."""
    probes.commands["systemctl", "show"] = "Id=docker.service\nActiveState=active"
    network = {"Id": "he2", "Name": "ingress", "Ingress": True}
    overlays = urllib.parse.quote(json.dumps({"driver": ["overlay"]}))
    bodies = {
        "/version": {},
        f"/networks?filters={overlays}": [network],
        "/networks/he2": {**network, "Peers": [{"IP": NODE}] * peers},
    }
    probes.answers = {SOCKET + path: HttpResponse(200, {}, body) for path, body in bodies.items()}
    return probes


def test_namespaces_in_an_unknown_place_do_not_pass_for_a_healthy_network() -> None:
    probes = fake_network({"elsewhere/0-he2tvbjnac": {"10.0.0.3": NODE}})
    with pytest.raises(HostError, match="find the other nodes of network ingress"):
        overlay_facts(with_engine(probes, peers=2))
    assert overlay_facts(with_engine(probes, peers=1)) == NO_PINGS, "it is the only node"


def test_a_missing_program_does_not_pass_for_a_namespace_that_is_gone() -> None:
    class NoBridge(FakeNetwork):
        def run(self, *command: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
            if "bridge" in command:
                raise CommandFailed("nsenter", 127, "nsenter: failed to execute bridge")
            return super().run(*command, timeout_s=timeout_s)

    with pytest.raises(HostError, match="failed to execute bridge"):
        overlay_facts(NoBridge(**vars(fake_network())))


@pytest.mark.parametrize("options", [{}, {"encrypted": ""}])
def test_ipsec_is_a_possible_cause_only_if_a_network_uses_it(
    options: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    networks = [{"Options": None}, {"Options": options}]
    monkeypatch.setattr("nodeagent.diagnose.swarm.overlay.try_engine_query", lambda *_: networks)
    assert overlay_facts(fake_network(most=0))["has_ipsec"] == bool(options)


def test_a_container_that_ends_while_it_is_pinged_is_not_judged() -> None:
    class JobEnds(FakeNetwork):
        def run(self, *command: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
            if command[-1].startswith("ping"):
                self.commands["nsenter", f"--net={NAMESPACES}/1-0du7vxlyjo", "bridge"] = "[]"
            return super().run(*command, timeout_s=timeout_s)

    probes = JobEnds(**vars(fake_network(silent=("10.0.1.4", "10.0.1.5"))))
    assert [each["address"] for each in overlay_facts(probes)["nodes"]] == ["10.0.0.3"]


def test_a_node_that_is_off_is_not_judged() -> None:
    probes = fake_network(most=0)
    probes.connections.clear()
    assert overlay_facts(probes) == overlay_facts(FakeProbes()) == NO_PINGS


@pytest.mark.parametrize(("is_deep", "tried"), [(False, MAX_TARGETS), (True, 50)])
def test_only_a_limited_number_of_nodes_is_pinged(is_deep: bool, tried: int) -> None:
    ends = {f"10.0.0.{number}": f"10.10.7.{number}" for number in range(10, 60)}
    found = overlay_facts(fake_network({"1-he2tvbjnac": ends}), is_deep=is_deep)
    assert (len(found["nodes"]), found["left_out"]) == (tried, 50 - tried)


def test_a_machine_without_ping_is_not_taken_for_a_firewall() -> None:
    class NoPing(FakeNetwork):
        def run(self, *command: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
            if command[-1].startswith("ping"):
                raise HostError("run", "nsenter", "sh: 1: ping: not found")
            return super().run(*command, timeout_s=timeout_s)

    probes = fake_network()
    assert overlay_facts(NoPing(**vars(probes))) == {}, "which is said as not checked"
    with pytest.raises(HostError, match="ping: not found"):
        overlay_facts(NoPing(**vars(probes)), is_deep=True)
