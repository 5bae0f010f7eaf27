"""The step `ports`: writes the files of the firewall, and has its unit load them.

`nodeagent-ports.service` loads the tables before the Engine starts, without the agent;
docs/decisions/0025 has the reasons. They filter published ports (published_ports_firewall.py),
close the cluster's own ports (cluster_firewall.py), note who sends VXLAN through WireGuard's tunnel
(tunnel_probe.py), and drop it from outside. Without any of these, none of the files exists.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Mapping
from dataclasses import field
from importlib import resources
from pathlib import Path

from nodeagent.agent.converge.changes import (
    Change,
    DaemonReload,
    DisableUnit,
    RemoveFile,
    RemoveTree,
    RestartUnit,
    WriteFile,
    WriteSecret,
)
from nodeagent.agent.converge.pending_reload import PendingReload
from nodeagent.agent.converge.plan import Plan, Step, block, change, done
from nodeagent.agent.features.encryption import tunnel_probe
from nodeagent.agent.features.encryption.keys_and_peers import INTERFACE
from nodeagent.agent.features.ports import cluster_firewall, published_ports_firewall
from nodeagent.agent.steps.node import ensure_unit
from nodeagent.core import paths
from nodeagent.core.errors import HostError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Unit
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.encryption_records import TunnelSettings
from nodeagent.shared.reports.port_access import CLOSED_MESSAGE, OPEN_MESSAGE, describe_access
from nodeagent.spec.address import interface_with_address, node_address
from nodeagent.spec.keys import Ports
from nodeagent.spec.spec import NodeSpec

RULES = cluster_firewall.RULES
_SCRIPT = paths.PORTS / "tables.sh"
_UNIT = paths.UNITS / paths.PORTS_UNIT
_DROP_IN = paths.ENGINE_DROP_IN.with_name("nodeagent-ports.conf")
_SOURCES = {_SCRIPT: "tables.sh", _UNIT: paths.PORTS_UNIT, _DROP_IN: "docker.conf"}  # in data/ports


@frozen_dataclass
class PortsState:
    """The step's files and unit, and the values that its rules are made from."""

    files: Mapping[Path, str | None] = field(repr=False)  # the rules may hold the secret knock
    # The files have changed since the unit's last start.
    pending_restart: PendingReload = PendingReload(paths.PORTS_RELOAD_PENDING)
    unit: Unit = Unit("not-found", "inactive")
    journal: tuple[str, ...] = ()
    pending_daemon_reload: PendingReload = PendingReload(paths.PORTS_UNITS_PENDING)
    has_nft: bool = True
    interface: str = ""  # with the cluster address
    nodes: frozenset[str] = frozenset()  # the cluster's addresses
    other_bridges: tuple[str, ...] = ()  # named like the Engine's, but leading to other machines
    senders: cluster_firewall.AllowedSenders | None = None  # where the cluster's ports are closed
    tunnel: TunnelSettings | None = None


def needs_rules(ports: Ports) -> bool:
    return ports.public is not None or ports.is_cluster_closed


def observe(spec: NodeSpec, host: Host) -> PortsState | None:
    """Return None if the spec asks for no rules, and none are left from an earlier spec."""
    pending_restart = PendingReload.observe(host, paths.PORTS_RELOAD_PENDING)
    tunnel = TunnelSettings.parse(host.files.read(paths.WIREGUARD_SETTINGS))
    has_rules = needs_rules(spec.ports) or tunnel is not None
    if not (has_rules or pending_restart.is_pending or host.files.exists(_SCRIPT)):
        return None
    files = {path: host.files.read(path) for path in (*_SOURCES, RULES)}
    unit, journal = ensure_unit.observe_unit(paths.PORTS_UNIT, host)
    if not has_rules:
        return PortsState(files, pending_restart, unit)
    interfaces = host.network.interfaces()
    names = {interface.name for interface in interfaces} | set(host.network.uplinks())
    return PortsState(
        files,
        pending_restart,
        unit,
        journal,
        pending_daemon_reload=PendingReload.observe(host, paths.PORTS_UNITS_PENDING),
        has_nft=host.files.exists(paths.NFT),
        interface=interface_with_address(node_address(spec, host), interfaces),
        nodes=published_ports_firewall.node_addresses(host, files[RULES] or ""),
        other_bridges=tuple(sorted(filter(re.compile(r"br-(?![0-9a-f]{12}$)").match, names))),
        senders=cluster_firewall.observe(spec, host) if spec.ports.is_cluster_closed else None,
        tunnel=tunnel,
    )


def diff(spec: NodeSpec, state: PortsState | None) -> Plan:
    if state is None or not (needs_rules(spec.ports) or state.tunnel):
        return undo(spec, state)
    if not state.has_nft:
        key = "ports.cluster" if spec.ports.public is None else "ports.public"
        key = key if needs_rules(spec.ports) else "network.encryption"
        return block(f"{key} needs {paths.NFT}", fix="apt-get install nftables")
    wanted = {**_static_files(), RULES: _rules_file(spec, state)}
    stale = [path for path, text in wanted.items() if state.files[path] != text]
    if stale:
        writes: list[Change] = [WriteFile(path, wanted[path], 0o644) for path in stale]
        if RULES in stale:  # the last of them
            writes[-1] = WriteSecret(RULES, Secret(wanted[RULES]))
        changes = state.pending_restart.after(*writes)
        if stale != [RULES]:
            changes = state.pending_daemon_reload.after(*changes)
        return change(*changes)
    if state.pending_daemon_reload.is_pending:
        return change(*state.pending_daemon_reload.finish(DaemonReload()))
    if state.pending_restart.is_pending and not state.unit.has_failed:  # else systemd restarts it
        restart = RestartUnit(paths.PORTS_UNIT, "its rules changed")
        return change(*state.pending_restart.finish(restart))
    summary = describe_access(spec.ports)
    if state.senders is not None:
        summary += f"; {CLOSED_MESSAGE}"
    return ensure_unit.ensure_running(paths.PORTS_UNIT, state.unit, state.journal) or done(summary)


def undo(_spec: NodeSpec, state: PortsState | None) -> Plan:
    """Remove the tables and then all files.

    The unit removes its tables when it stops and the file with the rules is gone.
    """
    if state is None or not (state.pending_restart.is_pending or any(state.files.values())):
        return done(OPEN_MESSAGE)
    changes: list[Change] = []
    if state.files[_UNIT] is not None and state.files[_SCRIPT] is not None:
        changes += [RemoveFile(_DROP_IN), DaemonReload(), RemoveFile(RULES)]
        changes += [_RemoveTables(), DisableUnit(paths.PORTS_UNIT)]
    changes += [RemoveFile(_DROP_IN), RemoveFile(_UNIT), RemoveTree(paths.PORTS)]
    pending = state.pending_restart
    return change(*pending.after(*changes), *pending.finish(DaemonReload()))


@frozen_dataclass
class _RemoveTables:
    """Restart the unit without its rules, because a stopped unit may have left its table behind.

    The start fails, but only after the table is removed.
    """

    def __str__(self) -> str:
        return "open all ports again"

    def apply(self, host: Host) -> None:
        with contextlib.suppress(HostError):
            RestartUnit(paths.PORTS_UNIT, "").apply(host)


@functools.cache
def _static_files() -> dict[Path, str]:
    """Return the contents of the files that do not depend on the spec, by their paths."""
    directory = resources.files("nodeagent") / "data/ports"
    return {path: (directory / name).read_text("utf-8") for path, name in _SOURCES.items()}


def _rules_file(spec: NodeSpec, state: PortsState) -> str:
    text = "# Written by nodeagent, from `ports` in the spec.\n"
    if spec.ports.public is not None:
        text += published_ports_firewall.rules(
            spec.ports, state.interface, state.nodes, state.other_bridges
        )
    if state.senders is not None:
        text += "".join(f"{line}\n" for line in cluster_firewall.rules(spec, state.senders))
    if state.tunnel is None:
        return text
    port = state.tunnel.vxlan_port
    text += tunnel_probe.rules(port)
    if state.tunnel.phase == "on":
        text += (
            "chain encrypted {\n    type filter hook input priority -12\n"
            f'    udp dport {port} iifname != {{ "{INTERFACE}", "lo" }} drop\n}}\n'
        )
    return text


STEP = Step("ports", requires=("identity",), observe=observe, diff=diff, undo=undo)
