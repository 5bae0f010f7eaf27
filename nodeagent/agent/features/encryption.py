"""The step `encryption`: sets up the WireGuard tunnel that the servers' record describes.

The agent only writes files. nodeagent-wireguard.service creates the tunnel from them, including at
boot, before the Engine starts. The step `ports` adds the rule that drops overlay traffic from
outside the tunnel. On a server, this step also runs `encryption_coordinator.py`, which writes the
record.

docs/decisions.md#encryption explains the design.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import field, replace
from importlib import resources
from pathlib import Path

from nodeagent.agent.converge import units
from nodeagent.agent.converge.changes import (
    Change,
    DaemonReload,
    DisableUnit,
    RemoveFile,
    RemoveTree,
    RestartUnit,
    StartTransientUnit,
    WriteFile,
)
from nodeagent.agent.converge.cluster_changes import DeleteKeys, UpdateRecord
from nodeagent.agent.converge.markers import PendingReload
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.agent.features import ports, wireguard
from nodeagent.agent.features.encryption_coordinator import ClusterTunnels, next_change
from nodeagent.agent.steps import mtu, swarm_mode
from nodeagent.core import json_records, json_text, paths, port_numbers
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries, Unit
from nodeagent.machine.process import subprocesses
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.records.encryption_records import (
    MESSAGES,
    SENDING_PHASES,
    TunnelReport,
    Tunnels,
    TunnelSettings,
)
from nodeagent.shared.records.kv_keys import KvKeys, readable_entries
from nodeagent.spec.address import is_public, node_address
from nodeagent.spec.spec import NodeSpec

PACKAGES = {"wg": "wireguard-tools", "nft": "nftables"}  # by the program that each provides
_SCRIPT = paths.WIREGUARD / "tunnel.sh"
_UNIT = paths.UNITS / paths.WIREGUARD_UNIT
_FILES = (_SCRIPT, _UNIT, paths.WIREGUARD_PEERS, paths.WIREGUARD_SETTINGS)
_RULE_PRIORITIES = {90, 91}  # as in the script
_MAX_SILENT_PEERS = 20  # in a report
_INSTALL = StartTransientUnit(
    paths.WIREGUARD_PACKAGES_UNIT,
    "install wireguard-tools and nftables",
    (str(paths.LAUNCHER), "install-wireguard"),
    ("Restart=on-failure", "RestartSec=60"),
)


@frozen_dataclass
class TunnelState:
    """The state of the tunnel in the kernel, and of the unit that creates it."""

    unit: Unit
    journal: tuple[str, ...]
    pending_restart: PendingReload
    is_intact: bool  # the interface is up and configured, and any routing rules exist
    silent_peers: tuple[str, ...] | None  # peers without a handshake; None: not needed now
    heard: frozenset[str] = frozenset()  # the addresses whose packets recently passed the firewall


@frozen_dataclass
class EncryptionState:
    """The observed state. If encryption is off, only `node`, `files` and `entries` are set."""

    node: str
    files: Mapping[Path, str | None]
    entries: Entries
    address: str = ""
    mtu: int = 0
    public_keys: Mapping[int, str] = field(default_factory=dict)
    installer: Unit | None = None  # None: the packages are installed
    problem: str = ""  # why this node cannot take part
    is_new: bool = False  # it has not been in a Swarm yet
    kernel: TunnelState | None = None
    firewall_plan: Plan = Plan()
    cluster: ClusterTunnels | None = None  # on a server
    vxlan_port: int = 0  # on a manager


def observe(spec: NodeSpec, host: Host) -> EncryptionState:
    files = host.files
    state = EncryptionState(
        host.network.hostname(), read_files(files), readable_entries(spec, host)
    )
    if not spec.network.is_encrypted and _record(spec, state) is None:
        return state
    has_packages = files.exists(paths.WG) and files.exists(paths.NFT)
    state = replace(
        state,
        address=node_address(spec, host),
        mtu=mtu.interface_mtu(spec, host) - mtu.WIREGUARD_OVERHEAD_BYTES,
        public_keys=wireguard.public_keys(files),
        installer=None if has_packages else host.systemd.unit(paths.WIREGUARD_PACKAGES_UNIT),
        is_new=not files.exists(paths.SWARM_MODE),
        firewall_plan=ports.diff(spec, ports.observe(spec, host)),
    )
    state = replace(
        state, problem=_data_path_problem(host, state), kernel=_observe_tunnel(host, state)
    )
    if spec.is_server:
        info = host.engine.info() if host.systemd.unit(paths.ENGINE_UNIT).is_active else None
        vxlan_port = info.swarm.data_path_port if info else 0
        state = replace(state, cluster=ClusterTunnels.read(spec, host), vxlan_port=vxlan_port)
    _send_probes(host, state, _record(spec, state))
    return state


def _send_probes(host: Host, state: EncryptionState, record: Tunnels | None) -> None:
    """Send probes: to all peers while connecting, and later from servers to new nodes."""
    if record is None or state.kernel is None or not state.kernel.is_intact:
        return
    names = set(record.peers)
    if record.phase != "connecting":
        names &= state.cluster.awaiting_probe if state.cluster else set()
    peers = [record.peers[name] for name in sorted(names - {state.node})]
    if addresses := [peer.address for peer in peers if wireguard.is_valid(peer)]:
        host.network.send_probes(state.address, wireguard.INTERFACE, addresses, record.vxlan_port)


def read_files(files: Files) -> dict[Path, str | None]:
    return {path: files.read(path) for path in _FILES}


def _data_path_problem(host: Host, state: EncryptionState) -> str:
    """Return a problem if an adopted Engine uses another address for its overlay networks.

    No peer would accept packets from that address.
    """
    if not host.files.exists(paths.ADOPTED):
        return ""
    text = host.files.read(swarm_mode.data_root(host) / "swarm/docker-state.json")
    joined = json_text.parse(text or "{}")
    address = joined.get("DataPathAddr") or joined.get("AdvertiseAddr", "").partition(":")[0]
    if address in ("", state.address):
        return ""
    return f"its overlay networks use {address}, and not its cluster address"


def _observe_tunnel(host: Host, state: EncryptionState) -> TunnelState:
    settings = TunnelSettings.parse(state.files[paths.WIREGUARD_SETTINGS])
    flags = host.files.read(Path("/sys/class/net", wireguard.INTERFACE, "flags")) or "0"
    rp_filter = host.files.read(Path("/proc/sys/net/ipv4/conf", wireguard.INTERFACE, "rp_filter"))
    is_up = bool(int(flags, 16) & 1) and rp_filter == "2\n"
    priorities = {rule.priority for rule in host.network.rules()}
    is_sending = settings is not None and settings.phase in SENDING_PHASES
    silent_peers = None
    heard: frozenset[str] = frozenset()
    if is_up and (state.is_new or not is_sending):
        peers = state.files[paths.WIREGUARD_PEERS] or ""
        handshakes = host.network.show("wg", "show", wireguard.INTERFACE, "latest-handshakes")
        silent_peers = tuple(wireguard.silent_peers(peers, handshakes, host.clock.now()))
        if settings is not None and state.firewall_plan.is_done:
            listing = host.network.show(*wireguard.list_set_command(wireguard.PASSED))
            heard = wireguard.addresses_in(listing)
    return TunnelState(
        *units.observe_unit(paths.WIREGUARD_UNIT, host),
        PendingReload.observe(host, paths.WIREGUARD_PENDING),
        is_intact=is_up and (not is_sending or priorities >= _RULE_PRIORITIES),
        silent_peers=silent_peers,
        heard=heard,
    )


def _record(spec: NodeSpec, state: EncryptionState) -> Tunnels | None:
    return Tunnels.parse(state.entries.get(KvKeys(spec.key_prefix).tunnels, ABSENT).value)


def diff(spec: NodeSpec, state: EncryptionState) -> Plan:
    record = _record(spec, state)
    key = KvKeys(spec.key_prefix).tunnel_report(state.node)
    reported = state.entries.get(key, ABSENT)
    if state.kernel is None:
        changes = removal(state.files)
        if reported.value:
            changes.append(DeleteKeys((key,), "report that this node has no tunnel"))
        return change(*changes) if changes else done(MESSAGES["off"])
    plan, report = _plan_tunnel(spec, state, state.kernel, record)
    if plan.changes:
        return plan
    if reported.value != json_records.dump(report):
        reason = "report this node's WireGuard key and phase to the servers"
        return change(UpdateRecord(key, json_records.dump(report), reported.index, reason))
    if state.cluster and (write := next_change(state.cluster, state.vxlan_port)):
        return change(write)
    if record is not None and record.phase in SENDING_PHASES:
        if not plan.is_done:
            return plan
        if state.is_new:
            return wait_before_joining(state, state.kernel, record)
        if record.phase == "on" and not (state.cluster and state.cluster.goal == "off"):
            is_probing = bool(state.cluster and state.cluster.awaiting_probe)
            return done(MESSAGES["on"], is_pending=is_probing)
    return _plan_while_switching(spec, state, record, report)


def _plan_while_switching(
    spec: NodeSpec, state: EncryptionState, record: Tunnels | None, report: TunnelReport
) -> Plan:
    obstacle = state.cluster.obstacle()[0] if state.cluster else report.problem
    notice = MESSAGES[record.phase if record else "connecting"]
    notice = f"{notice}: {obstacle}" if obstacle else notice
    if would_join_unencrypted(spec, state, record):
        awaited = "encryption, before joining on a public address"
        return wait(awaited, private=f" ({notice})", poll_s=0.5)
    return done(notice, notice=notice, is_pending=True)


def would_join_unencrypted(spec: NodeSpec, state: EncryptionState, record: Tunnels | None) -> bool:
    """Whether a new node's tasks would send plain text from a public address, as after a restore.

    Only a manager can write the record, so the servers go ahead until it exists.
    """
    if not (state.is_new and spec.network.is_encrypted and is_public(state.address)):
        return False
    if record is None:
        return not spec.is_server
    return record.phase not in SENDING_PHASES and not state.vxlan_port


def _plan_tunnel(
    spec: NodeSpec, state: EncryptionState, kernel: TunnelState, record: Tunnels | None
) -> tuple[Plan, TunnelReport]:
    """Return the next plan for the tunnel, and the report to publish if the plan has no changes.

    Without a record the tunnel is left unchanged, because Consul may have lost its data.
    """
    report = TunnelReport(spec.network.is_encrypted, problem=state.problem, sends_probes=True)
    if state.installer is not None:
        if state.installer.active == "inactive":
            return change(_INSTALL), report
        awaited = f"apt to install {' and '.join(PACKAGES.values())}"
        problem = f"it waits for {awaited}; see journalctl -u {_INSTALL.unit}"
        return wait(awaited), replace(report, problem=problem)
    generation = max([record.generation if record else 0, *state.public_keys])
    if generation not in state.public_keys:
        return change(wireguard.CreateKey(generation)), report
    report = replace(report, public_key=state.public_keys[generation], generation=generation)
    plan = _plan_files(state, kernel, record) if record else None
    settings = TunnelSettings.parse(state.files[paths.WIREGUARD_SETTINGS])
    if plan is None and settings is not None:
        plan = _plan_kernel(state, kernel)
    if plan is not None:
        return plan, replace(report, problem=plan.blocked or state.problem)
    if record is not None and record.phase == "connecting" and kernel.silent_peers is not None:
        answering = sorted(record.peers.keys() - {state.node, *kernel.silent_peers})
        unheard = [name for name in answering if record.peers[name].address not in kernel.heard]
        report = replace(
            report,
            peer_count=len(record.peers),
            silent_peers=kernel.silent_peers[:_MAX_SILENT_PEERS],
            unheard_peers=tuple(unheard[:_MAX_SILENT_PEERS]),
        )
    report = replace(report, awaits_probe=state.is_new and not kernel.heard)
    return done(""), replace(report, phase=settings.phase if settings else "off")


def _plan_files(state: EncryptionState, kernel: TunnelState, record: Tunnels) -> Plan | None:
    """Write the tunnel's files, and remove old keys; None if there is nothing to do.

    During a rotation, a node switches to its new key only when the record contains that key, so
    that its peers switch at the same time.
    """
    own = record.peers.get(state.node)
    in_record = [
        number for number, key in state.public_keys.items() if own and key == own.public_key
    ]
    generation = max(in_record or state.public_keys)
    settings = TunnelSettings(
        record.phase,
        record.vxlan_port,
        port_numbers.WIREGUARD_PORT,
        state.address,
        state.mtu,
        str(wireguard.private_key_file(generation)),
    )
    others = {name: peer for name, peer in record.peers.items() if name != state.node}
    wanted = {
        **_static_files(),
        paths.WIREGUARD_PEERS: wireguard.peers_file(others),
        paths.WIREGUARD_SETTINGS: json_records.dump(settings) + "\n",
    }
    writes: list[Change] = [
        WriteFile(path, text, 0o644) for path, text in wanted.items() if state.files[path] != text
    ]
    if state.files[_UNIT] != wanted[_UNIT] or not kernel.unit.exists:
        writes.append(DaemonReload())
    if writes:
        return change(*kernel.pending_restart.after(*writes))
    for former in state.public_keys.keys() - {generation, max(state.public_keys)}:
        file = wireguard.private_key_file(former)
        return change(RemoveFile(file), RemoveFile(file.with_suffix(".pub")))
    return None


def _plan_kernel(state: EncryptionState, kernel: TunnelState) -> Plan | None:
    if start := units.ensure_running(paths.WIREGUARD_UNIT, kernel.unit, kernel.journal):
        return start
    if kernel.pending_restart.is_pending or not kernel.is_intact:
        restart = RestartUnit(paths.WIREGUARD_UNIT, "the tunnel differs from its files")
        return change(*kernel.pending_restart.finish(restart))
    return None if state.firewall_plan.is_done else state.firewall_plan


def wait_before_joining(state: EncryptionState, kernel: TunnelState, record: Tunnels) -> Plan:
    """Keep a new node out of the Swarm until its tunnel works, or its tasks would be unreachable.

    A server counts only live peers: after a restore, all the others may be lost machines.
    """
    if state.node not in record.peers:
        return wait("the servers to make this node a WireGuard peer", poll_s=0.2)
    others = record.peers.keys() - {state.node}
    if state.cluster is not None:
        others &= state.cluster.alive
    if others and others.issubset(kernel.silent_peers or ()):
        port = port_numbers.WIREGUARD_PORT
        return wait(f"a WireGuard handshake with any other node, on UDP port {port}")
    if record.probes_new_nodes and not kernel.heard:
        awaited = f"a server's packet through the tunnel, on UDP port {record.vxlan_port}"
        return wait(f"{awaited}; if none comes, {wireguard.FIREWALL_ADVICE}")
    return done(MESSAGES[record.phase])


def removal(files: Mapping[Path, str | None]) -> list[Change]:
    """Return the changes that remove the tunnel. `reset` also applies them, without Consul.

    The script is removed last, so that the next round can finish an interrupted removal.
    """
    if not any(files.values()):
        return []
    changes: list[Change] = [RemoveFile(paths.WIREGUARD_SETTINGS)]
    if files[_UNIT] is not None:
        changes += [DaemonReload(), DisableUnit(paths.WIREGUARD_UNIT), RemoveFile(_UNIT)]
    if files[_SCRIPT] is not None:
        changes.append(RemoveTunnel())
    return [*changes, DaemonReload(), RemoveTree(paths.WIREGUARD_KEYS), RemoveTree(paths.WIREGUARD)]


@frozen_dataclass
class RemoveTunnel:
    """Remove the interface and its routing rules, from outside the agent's sandbox."""

    def __str__(self) -> str:
        return f"remove the interface {wireguard.INTERFACE} and its routing rules"

    def apply(self, host: Host) -> None:
        command = subprocesses.systemd_run_command("sh", str(_SCRIPT), "down", options=("--wait",))
        host.systemd.execute(*command)


@functools.cache
def _static_files() -> dict[Path, str]:
    directory = resources.files("nodeagent") / "data/encryption"
    return {path: (directory / path.name).read_text("utf-8") for path in (_SCRIPT, _UNIT)}


STEP = Step("encryption", requires=("access", "ports"), observe=observe, diff=diff)
