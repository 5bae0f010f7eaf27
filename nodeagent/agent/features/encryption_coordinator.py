"""Coordinates encryption: maintains the list of WireGuard peers, and advances the cluster's phase.

Every server does this in its step `encryption`, by compare-and-set. Only the servers' specs count,
so a worker cannot turn encryption off. Commands use `wait_for_nodes` to wait for the result.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import replace

from nodeagent.agent.converge.changes import (
    Change,
)
from nodeagent.agent.converge.cluster_changes import DeleteKeys, UpdateRecord
from nodeagent.agent.features import wireguard
from nodeagent.core import json_records, port_numbers
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import safe_line
from nodeagent.machine import polling
from nodeagent.machine.model import ABSENT, Entry
from nodeagent.machine.protocols import Host
from nodeagent.shared.records import kv_keys
from nodeagent.shared.records.encryption_records import (
    PHASES,
    Peer,
    Phase,
    TunnelReport,
    Tunnels,
)
from nodeagent.spec.spec import Spec

POLL_S = 0.5
FIREWALL_TIMEOUT_S = 30.0  # WireGuard retries a handshake every 5 s, and nodes a probe
SWITCH_TIMEOUT_S = 300.0  # for one obstacle; a node may have to install packages


@frozen_dataclass
class ClusterTunnels:
    """The servers' record of the tunnels, and the nodes' reports."""

    key: str
    entry: Entry
    addresses: Mapping[str, str]  # of all nodes in Consul's catalogue, even those that are down
    reports: Mapping[str, TunnelReport]
    alive: frozenset[str]
    servers: frozenset[str]  # the live servers

    @classmethod
    def read(cls, spec: Spec, host: Host) -> ClusterTunnels:
        keys = kv_keys.KvKeys(spec.key_prefix)
        entries, addresses = host.consul.get(keys.prefix), host.consul.nodes()
        reports = {}
        for name in addresses:
            text = entries.get(keys.tunnel_report(name), ABSENT).value
            if report := json_records.parse(TunnelReport, text):
                reports[name] = report
        alive = [member for member in host.consul.members() if member.alive]
        # Any member can claim to be a server in gossip, but only servers can write this key.
        servers = [each.name for each in alive if each.server and keys.server(each.name) in entries]
        return cls(
            keys.tunnels,
            entries.get(keys.tunnels, ABSENT),
            addresses,
            reports,
            frozenset(member.name for member in alive),
            frozenset(servers),
        )

    @property
    def record(self) -> Tunnels | None:
        return Tunnels.parse(self.entry.value)

    @property
    def phase(self) -> Phase:
        return self.record.phase if self.record else "off"

    def report(self, node: str) -> TunnelReport:
        return self.reports.get(node, TunnelReport(False))

    @property
    def goal(self) -> Phase | None:
        """The phase that the servers' specs ask for; None while they differ, as during a push."""
        wishes = {self.report(server).is_wanted for server in self.servers}
        if len(wishes) != 1:
            return None
        return "on" if wishes.pop() else "off"

    @property
    def awaiting_probe(self) -> set[str]:
        return {node for node in self.alive if self.report(node).awaits_probe}

    @property
    def probes_new_nodes(self) -> bool:
        """Whether any server sends probes, and is not waiting for a probe itself."""
        return any(self.report(each).sends_probes for each in self.servers - self.awaiting_probe)

    def obstacle(self) -> tuple[str, str]:
        """Return what blocks the next phase, or "", and advice if a firewall is the cause."""
        record = self.record
        if self.goal is None:
            return "the servers' specs differ in network.encryption", ""
        if record is None:
            return (
                "the Swarm has no manager yet, or is a classic one" if self.goal == "on" else "",
                "",
            )
        is_first_phase = record.phase == "connecting"
        if is_first_phase and self.goal == "off" and not self._is_any_sending():
            return "", ""
        for node in sorted(self.alive):
            report = self.report(node)
            if report.problem and self.goal == "on":
                return f"{node}: {safe_line(report.problem)}", ""
            if node not in self.reports and self.goal == "on":
                return f"{node} has not reported a key; it may be paused, or need an upgrade", ""
            if report.phase not in (record.phase, self.goal if self.goal == "off" else None):
                return f"{node} has not reached the phase {record.phase}", ""
        return self._missing_packets(record) if is_first_phase and self.goal == "on" else ("", "")

    def _is_any_sending(self) -> bool:
        return any(self.report(node).phase in ("sending", "on") for node in self.alive)

    def _missing_packets(self, record: Tunnels) -> tuple[str, str]:
        for node in sorted(self.alive):
            report = self.report(node)
            if node not in record.peers or report.peer_count != len(record.peers):
                return f"{node} does not have all its peers yet", ""
            for peer in sorted(self.alive.intersection(report.silent_peers)):
                port = port_numbers.WIREGUARD_PORT
                text = f"{node} and {peer} have no WireGuard handshake on UDP port {port}"
                return text, "open that port between all nodes in the provider's firewall"
            for peer in sorted(self.alive.intersection(report.unheard_peers)):
                text = f"packets from {peer} do not reach {node} through the tunnel"
                return f"{text} on UDP port {record.vxlan_port}", wireguard.FIREWALL_ADVICE
        return "", ""


def next_change(cluster: ClusterTunnels, vxlan_port: int) -> Change | None:
    """Return the next change to the record, if any. `vxlan_port` is 0 except on a manager."""
    old, goal = cluster.record, cluster.goal
    if old is None and (goal != "on" or not vxlan_port):
        return None
    if old is None:  # If Consul has lost its data, the servers are in a later phase already.
        phases = [cluster.report(server).phase for server in cluster.servers]
        first: Phase = max(["connecting", *phases], key=PHASES.index)
        generation = max(cluster.report(server).generation for server in cluster.servers)
        new = Tunnels(first, vxlan_port, generation, _peers(cluster, {}))
        return write_record(cluster, new, "have all nodes connect through WireGuard")
    new = replace(old, peers=_peers(cluster, old.peers), vxlan_port=vxlan_port or old.vxlan_port)
    new = replace(new, probes_new_nodes=cluster.probes_new_nodes)
    if new != old:
        return write_record(cluster, new, "update the list of WireGuard's peers")
    if goal in (None, old.phase) or cluster.obstacle()[0]:
        return None
    phase = PHASES[PHASES.index(old.phase) + (1 if goal == "on" else -1)]
    if phase == "off":
        return DeleteKeys((cluster.key,), "have all nodes remove WireGuard's interface")
    return write_record(cluster, replace(old, phase=phase), f"take encryption to the phase {phase}")


def write_record(cluster: ClusterTunnels, record: Tunnels, reason: str) -> Change:
    text = json.dumps(kv_keys.to_json(record))
    return UpdateRecord(cluster.key, text, cluster.entry.index, reason)


def _peers(cluster: ClusterTunnels, present: Mapping[str, Peer]) -> dict[str, Peer]:
    """Return the valid peers, each with a unique key and address.

    Root on a worker can report another node's key or address. A live peer that is already in the
    record keeps both.
    """
    offered = {
        name: Peer(cluster.addresses[name], report.public_key)
        for name, report in cluster.reports.items()
        if kv_keys.is_name(name)
    }

    def rank(name: str) -> tuple[bool, bool, str]:
        return name not in cluster.alive, present.get(name) != offered[name], name

    peers = {}
    taken: set[str] = set()
    for name in sorted(offered, key=rank):
        peer = offered[name]
        if wireguard.is_valid(peer) and taken.isdisjoint((peer.address, peer.public_key)):
            peers[name] = peer
            taken |= {peer.address, peer.public_key}
    return dict(sorted(peers.items()))


def wait_until_switched(spec: Spec, host: Host) -> Phase:
    """Wait until all live nodes are in the phase that this server's spec asks for, and return it.

    Raises RefusedError on a timeout.
    """
    goal: Phase = "on" if spec.network.is_encrypted else "off"

    def obstacle(cluster: ClusterTunnels) -> tuple[str, str]:
        is_there = all(cluster.report(node).phase == goal for node in cluster.alive)
        if cluster.phase == goal and is_there:
            return "", ""
        text, advice = cluster.obstacle()
        return text or "the nodes to take the next step", advice

    wait_for_nodes(spec, host, obstacle, f"encryption is not turned {goal}")
    return goal


def wait_for_nodes(
    spec: Spec, host: Host, obstacle: Callable[[ClusterTunnels], tuple[str, str]], failure: str
) -> None:
    """Wait until `obstacle` returns no text.

    Raises RefusedError on a timeout, which is shorter if `obstacle` returns firewall advice.
    `failure` begins the message for any other obstacle.
    """
    last_text, since_s = "", 0.0
    for waited_s in polling.attempts(host.clock, interval_s=POLL_S):
        try:
            text, advice = obstacle(ClusterTunnels.read(spec, host))
        except HostError as error:
            text, advice = str(error), ""
        if not text:
            return
        if text != last_text:
            last_text, since_s = text, waited_s
        if advice and waited_s - since_s > FIREWALL_TIMEOUT_S:
            raise RefusedError(
                f"{text}, so nothing is switched. {advice[0].upper()}{advice[1:]}; the nodes then "
                "continue automatically"
            )
        if waited_s - since_s > SWITCH_TIMEOUT_S or waited_s > 3 * SWITCH_TIMEOUT_S:
            raise RefusedError(f"{failure}: {text}. The nodes continue once that is fixed")
