"""Checks that this node is in its cluster's Swarm, native or classic, and takes part in it.

The facts come from diagnose/swarm/facts.py, and the source `swarm.overlay` from
diagnose/swarm/overlay_ping.py. Most checks are about a native Swarm and yield nothing in a classic
one. The last two are only about a classic Swarm.

A native Swarm's node certificate can be read while the Engine is down. Its subject has the Swarm's
id as O, the role as OU and the node's id as CN.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import replace

from nodeagent.agent.steps.classic import swarm_containers
from nodeagent.agent.steps.consul.consul_config import SYSTEM_DOCKER_COMMAND
from nodeagent.core import paths
from nodeagent.core.durations import DAY_S
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.agent.step_findings import find_step, step_finding
from nodeagent.diagnose.common_facts import CLOCK, MODE, SPEC, STATUS
from nodeagent.diagnose.consul.findings import RECOVER_COMMAND
from nodeagent.diagnose.consul.read_api import CONSUL_AGENT
from nodeagent.diagnose.engine.findings import BROKEN_WITHOUT_SWARM, REQUIRES_ENGINE
from nodeagent.diagnose.network.checks import VXLAN_OVERHEAD_BYTES, check_mtu, overlay_mtu_advice
from nodeagent.diagnose.network.facts import INTERFACES, PEERS, Peers, interface_addresses
from nodeagent.diagnose.swarm.facts import (
    SWARM_CONTAINERS,
    SWARM_ENGINE,
    SWARM_FILES,
    SWARM_MANAGERS,
    SWARM_NODES,
    SWARM_RECORD,
)
from nodeagent.diagnose.swarm.overlay_ping import OVERLAY
from nodeagent.machine.consul.responses import majority
from nodeagent.shared import swarm_nodes
from nodeagent.shared.findings import (
    Check,
    Facts,
    Finding,
    failure,
    join_first,
    note,
    post_startup_check,
    warning,
)
from nodeagent.shared.records.drain_records import LEAVE, MANUAL

MAX_NAMES = 4  # of nodes that one finding lists
OPEN_OVERLAY_PORTS = (
    "the provider's firewall has to let UDP 4789 and TCP and UDP 7946 through between all nodes"
)
SWARM_ROLES = {"server": "manager", "worker": "worker"}  # by the role in the spec


def _is_native(facts: Facts) -> bool:
    return facts[MODE] == "native"


def _certificate_file(facts: Facts) -> str:
    return f"{facts[SWARM_FILES]['place']}/certificates/swarm-node.crt"


def _certificate_subject(facts: Facts) -> dict[str, str]:
    """Return the parts of the subject of the node's certificate; {} without one."""
    certificates = facts[SWARM_FILES].get("certificate")
    if not certificates:
        return {}
    subject = {}
    for part in certificates[0]["subject"].split(","):
        name, _, value = part.partition("=")
        subject[name] = value
    return subject


# -- from the Engine's files


def _check_files(facts: Facts) -> Iterator[Finding]:
    """Find a damaged Swarm state on disk, and a node certificate that is not valid now."""
    files = facts[SWARM_FILES]
    now = facts[CLOCK]["now"]
    if not _is_native(facts) or not files["is_member"]:
        return
    if files["problem"]:
        yield failure(
            cause=f"this node's membership is damaged: {files['problem']}",
            evidence=(files["place"],),
            explains=(*BROKEN_WITHOUT_SWARM, "unit.docker"),
        )
    for certificate in files["certificate"]:
        since_end_s = now - certificate["not_after"]
        if since_end_s > 0:
            yield _expired_certificate_finding(facts, days=since_end_s / DAY_S)
        elif certificate["not_before"] > now:
            yield failure(
                cause="this node's Swarm certificate is not valid yet: the clock is behind",
                evidence=(_certificate_file(facts), "timedatectl"),
                fix=("timedatectl set-ntp true",),
                explains=(*BROKEN_WITHOUT_SWARM, "unit.docker"),
            )


def _expired_certificate_finding(facts: Facts, days: float) -> Finding:
    """Return the failure for an expired node certificate, with a fix that suits the node's role.

    Unless the clock is wrong, a worker can leave the Swarm, and the agent joins again. The last
    manager to leave takes all services with it, so a manager must first check that the others have
    a leader.
    """
    is_manager = _certificate_subject(facts).get("OU") == "swarm-manager"
    leave = "docker swarm leave --force  # if `date` is right"
    list_nodes = "docker node ls  # on another manager: have they a leader? see --explain"
    return failure(
        cause=f"its Swarm certificate expired {days:.0f} days ago: it was off for too long",
        evidence=(_certificate_file(facts),),
        fix=() if is_manager else (leave,),
        look=(list_nodes,) if is_manager else (),
        explains=(*BROKEN_WITHOUT_SWARM, "unit.docker"),
    )


def _check_address(facts: Facts) -> Iterator[Finding]:
    """Find that the Swarm knows this node at an address which the machine no longer has."""
    files = facts[SWARM_FILES]
    address = files.get("address")
    own_addresses = set(interface_addresses(facts[INTERFACES]))
    if not _is_native(facts) or not address or not own_addresses:
        return
    if address not in own_addresses:
        yield failure(
            cause=f"the Swarm knows this node at {address}, which is not one of its addresses",
            evidence=(
                f"{files['place']}/docker-state.json",
                f"ip -4 address: {', '.join(sorted(own_addresses))}",
            ),
            fix=("systemctl restart nodeagent-identity.service nodeagent.service",),
            explains=BROKEN_WITHOUT_SWARM,
        )


def _check_split(facts: Facts) -> Iterator[Finding]:
    """Find that Consul's record, or a manager's certificate, names another Swarm than ours."""
    own_id = _certificate_subject(facts).get("O", "")
    record = facts.known(SWARM_RECORD) or {}
    recorded_id = record.get("swarm_id")
    if not _is_native(facts) or not own_id:
        return
    if recorded_id and recorded_id != own_id:
        yield failure(
            cause=f"this node is in Swarm {own_id}, but its cluster's is {recorded_id}",
            evidence=(f"{_certificate_file(facts)}: O={own_id}", "Consul's KV: swarm/state"),
            look=("nodeagent plan",),
            explains=BROKEN_WITHOUT_SWARM,
        )
        return
    managers = facts.known(SWARM_MANAGERS) or {}
    for manager, (_, subject) in sorted(managers.items()):
        managers_swarm = re.search(r"O=([^,]+)", subject)
        if managers_swarm and managers_swarm[1] != own_id:
            yield failure(
                cause=f"there are two Swarms: {own_id} here, and {managers_swarm[1]} at the "
                f"manager {manager}",
                evidence=(f"the certificate served at {manager}",),
                explains=BROKEN_WITHOUT_SWARM,
            )


def _check_role(facts: Facts) -> Iterator[Finding]:
    """Find that the role in the node's certificate is not the one that the spec gives it."""
    subject = _certificate_subject(facts)
    role = subject.get("OU", "").removeprefix("swarm-")
    nodes_role = facts[SPEC].get("role", "")
    role_by_spec = SWARM_ROLES.get(nodes_role, "")
    if not _is_native(facts) or not role or not role_by_spec:
        return
    if role != role_by_spec:
        yield warning(
            cause=f"this node is a {role} of the Swarm, and the spec makes it a {role_by_spec}",
            evidence=(f"{_certificate_file(facts)}: OU=swarm-{role}",),
            look=("journalctl -b -u nodeagent",),
        )


# -- from the Engine and the managers


def _check_state(facts: Facts) -> Iterator[Finding]:
    """Report the Swarm state that the Engine shows, which it can without Consul or a leader."""
    if not _is_native(facts):
        return
    engine = facts[SWARM_ENGINE]
    state = engine["state"]
    error = engine["error"]
    evidence: tuple[str, ...] = (f"docker info: Swarm {state}",)
    if error:
        evidence = (*evidence, error)
    if state == "inactive" and facts[STATUS].get("ready_s") is None:
        return  # it has never joined, and ag.status reports why
    if state == "locked":
        yield failure(
            cause="the Swarm is locked on this manager: it needs its unlock key after a restart",
            evidence=evidence,
            fix=("docker swarm unlock",),
            explains=BROKEN_WITHOUT_SWARM,
        )
    elif state == "inactive":
        yield failure(
            cause="this node is in no Swarm any more: it was made to leave",
            evidence=evidence,
            fix=("nodeagent apply",),
            explains=BROKEN_WITHOUT_SWARM,
        )
    elif state != "active" or error:
        yield _not_active_finding(facts, state, error, evidence)


def _not_active_finding(facts: Facts, state: str, error: str, evidence: tuple[str, ...]) -> Finding:
    managers = facts.known(SWARM_MANAGERS) or {}
    silent = _silent_managers(managers)
    cause = "this node does not take part in its Swarm"
    if managers:
        cause += f" ({len(managers) - len(silent)} of {len(managers)} managers answer)"
    description = error.rpartition("desc = ")[2]  # gRPC puts its status code before it
    reason = description.partition(". ")[0] or f"its state is {state}"
    return failure(
        cause=shorten(f"{cause}: {reason}".rstrip(" ."), 150),
        evidence=(*evidence, *silent),
        look=(RECOVER_COMMAND,) if "leader" in error else (),
        explains=BROKEN_WITHOUT_SWARM,
    )


def _silent_managers(managers: Mapping[str, list[str]]) -> list[str]:
    """Return `10.10.0.11:2377 (refused)` for each manager to which a connection fails."""
    answers = sorted(managers.items())
    return [f"{manager} ({answer})" for manager, (answer, _) in answers if answer != "connected"]


def _check_managers(facts: Facts) -> Iterator[Finding]:
    """Find managers that accept no connection: a failure if none does, otherwise a warning."""
    managers = facts[SWARM_MANAGERS]
    silent = _silent_managers(managers)
    if not _is_native(facts) or not silent:
        return
    are_all_silent = len(silent) == len(managers)
    count = f"{len(silent)} of {len(managers)}"
    yield Finding(
        cause=f"{count} of the Swarm's managers do not answer: {silent[0]}",
        evidence=tuple(silent),
        severity="fail" if are_all_silent else "warn",
        explains=("ag.status", "swarm.nodes") if are_all_silent else ("swarm.nodes",),
    )


def _check_nodes(facts: Facts) -> Iterator[Finding]:
    """Find that this node takes no tasks, that others are down, or an even number of managers."""
    nodes = facts[SWARM_NODES]
    own_id = facts[SWARM_ENGINE]["node_id"]
    is_being_updated = find_step(facts, "updates").get("state") == "waiting"
    for node in nodes:
        is_drained_or_paused = node["id"] == own_id and node["availability"] != "active"
        held_for = node.get("held_for", "")
        if is_drained_or_paused and not is_being_updated and held_for in ("", MANUAL, LEAVE):
            fix = f"docker node update --availability active {shlex.quote(own_id)}"
            yield warning(
                cause=f"this node takes no new tasks: its availability is {node['availability']}",
                evidence=("docker node ls",),
                fix=(f"{'nodeagent drain --back' if held_for else fix}  # if it is to work",),
            )
    down = [node for node in nodes if swarm_nodes.is_missing(node["state"])]
    if down:
        named = down[:MAX_NAMES]
        names = [f"{node['name']} ({node['state']})" for node in named]
        lines = [f"docker node ls: {node['name']} {node['state']}" for node in named]
        yield warning(
            cause=f"{len(down)} of {len(nodes)} nodes of the Swarm are not ready: "
            f"{', '.join(names)}",
            evidence=tuple(lines),
        )
    roles = [node["role"] for node in nodes]
    managers = roles.count("manager")
    if managers > 1 and managers % 2 == 0:
        yield note(
            cause=f"the Swarm has {managers} managers: {managers - 1} are as safe, "
            f"{managers + 1} are safer",
        )


def _check_zones(facts: Facts) -> Iterator[Finding]:
    """Find a zone, by the label `zone`, whose loss would end the quorum.

    That is only a note if the cluster is in a single zone, or has fewer than three managers.
    """
    nodes = facts[SWARM_NODES]
    zones = {node.get("zone", "") for node in nodes} - {""}
    managers = [node for node in nodes if node["role"] == "manager"]
    for zone in sorted(zones):
        inside = [node["name"] for node in managers if node.get("zone") == zone]
        if len(managers) - len(inside) >= majority(len(managers)):
            continue
        is_avoidable = len(zones) > 1 and len(managers) >= 3
        yield Finding(
            cause=f"the loss of zone {zone} would end the quorum: it has {len(inside)} of "
            f"{len(managers)} servers",
            evidence=(f"zone={zone}: {', '.join(inside)}",),
            severity="warn" if is_avoidable else "info",
        )


# -- overlay networks


def _check_overlay(facts: Facts) -> Iterator[Finding]:
    """Find blocked overlay traffic (ports 7946 and 4789), with which all nodes still look ready."""
    blocked = _nodes_without_gossip(facts[PEERS])
    if blocked:
        effect = "do not find each other: TCP 7946 is dropped on the way"
        yield _overlay_failure(facts, blocked, effect, OPEN_OVERLAY_PORTS)
        return
    overlay = facts[OVERLAY]
    if not overlay:
        yield note(
            cause="not checked: whether containers reach those on other nodes",
            look=("nodeagent diagnose --deep",),
        )
        return
    if overlay["left_out"]:
        yield note(
            cause=f"not checked: whether containers reach those on {overlay['left_out']} more "
            "nodes",
        )
    pings_by_size: dict[int, dict[str, str]] = {}
    for node in overlay.get("nodes", ()):
        max_bytes = node["most"]  # of a packet that reaches it; 0: none does
        if max_bytes < node["mtu"]:
            name = node["node"]
            pings = pings_by_size.setdefault(max_bytes, {})
            pings[name] = f"ping {node['address']}, on {name}"
    for max_bytes, pings in sorted(pings_by_size.items()):
        if max_bytes:
            effect = f"lose packets of more than {max_bytes} bytes"
            finding = _overlay_failure(
                facts, pings, effect, overlay_mtu_advice(max_bytes + VXLAN_OVERHEAD_BYTES)
            )
            is_known_mtu_problem = any(check_mtu(facts))  # host.net.mtu reports it
            yield replace(finding, severity="warn") if is_known_mtu_problem else finding
        else:
            effect = "do not reach each other: VXLAN (UDP 4789) is dropped on the way"
            yield _overlay_failure(facts, pings, effect, OPEN_OVERLAY_PORTS)


def _nodes_without_gossip(peers: Peers) -> dict[str, str]:
    """Return the nodes that answer on Consul's port and not on the overlay networks' (7946)."""
    blocked = {}
    engines = peers.get("engines", {})
    for node, answer in engines.items():
        if answer != "timeout":
            continue
        consul_answer = peers["asked"][node].get(str(paths.CONSUL_GOSSIP_PORT))
        if consul_answer == "connected":
            blocked[node] = f"connect {node}: 7946 timeout, {paths.CONSUL_GOSSIP_PORT} connected"
    return blocked


def _overlay_failure(facts: Facts, evidence: dict[str, str], effect: str, advice: str) -> Finding:
    """Return the failure for containers that are cut off from those on other nodes.

    `evidence` has a line for each one's address. `effect` completes "containers here and on NODES".
    """
    members = facts.known_object(CONSUL_AGENT).get("members") or ()
    titles = {each["address"]: f"{each['name']} ({each['address']})" for each in members}
    names = join_first([titles.get(address, address) for address in evidence], 3)
    return failure(
        cause=f"containers here and on {names} {effect}",
        evidence=(*list(evidence.values())[:MAX_NAMES], advice),
        confidence="likely",
    )


# -- a classic Swarm


def _check_containers(facts: Facts) -> Iterator[Finding]:
    """Find containers of a classic Swarm that do not run, or that a signal has stopped.

    The step `swarm` reports the former. It cannot see the latter, which the Engine shows as
    running.
    """
    for name, container in sorted(facts[SWARM_CONTAINERS].items()):
        if container.get("process") == "T":
            yield failure(
                cause=f"{name} is stopped by a signal: it exists but does not answer",
                evidence=(f"/proc/{container['pid']}/stat: state T",),
                fix=(f"kill -CONT {int(container['pid'])}",),
                explains=BROKEN_WITHOUT_SWARM,
            )
    not_running = step_finding(
        facts, "swarm", ("container-not-running",), BROKEN_WITHOUT_SWARM, is_broken=True
    )
    if not_running:
        yield not_running


def _check_registration(facts: Facts) -> Iterator[Finding]:
    """Find that a classic Swarm's keys in Consul lack this Engine, or a primary manager."""
    record = facts[SWARM_RECORD]
    own_address = facts[INTERFACES]["address"]
    if facts[MODE] != "classic" or "registered" not in record:
        return
    engines = record["registered"].split()  # ip:port of each
    own_engines = [engine for engine in engines if engine.startswith(f"{own_address}:")]
    if own_address and not own_engines:
        yield failure(
            cause="this Engine is not registered in Consul: no manager of the Swarm sees it",
            evidence=(f"docker/swarm/nodes: {', '.join(engines) or 'nothing'}",),
            fix=(f"{SYSTEM_DOCKER_COMMAND} restart {swarm_containers.JOIN_CONTAINER}",),
        )
    if not record.get("primary"):
        yield failure(
            cause="the Swarm has no primary manager: nobody has its lock in Consul",
            evidence=("docker/swarm/leader is empty",),
            fix=(f"{SYSTEM_DOCKER_COMMAND} restart {swarm_containers.MANAGER_CONTAINER}",),
        )


CHECKS = (
    Check("swarm.files", "swarm", "this node's Swarm certificate is valid", _check_files),
    Check(
        "swarm.address",
        "swarm",
        "the Swarm knows its address",
        _check_address,
        ("host.net.address",),
    ),
    Check("swarm.split", "swarm", "there is one Swarm", _check_split),
    post_startup_check("swarm.role", "swarm", "this node has the role of its spec", _check_role),
    post_startup_check(
        "swarm.state", "swarm", "this node takes part in its Swarm", _check_state, REQUIRES_ENGINE
    ),
    post_startup_check(
        "swarm.managers", "swarm", "the Swarm's managers answer", _check_managers, REQUIRES_ENGINE
    ),
    post_startup_check(
        "swarm.nodes", "swarm", "all nodes are ready", _check_nodes, REQUIRES_ENGINE
    ),
    Check("swarm.zones", "swarm", "the quorum survives the loss of a zone", _check_zones),
    post_startup_check(
        "swarm.overlay", "swarm", "containers reach other nodes", _check_overlay, REQUIRES_ENGINE
    ),
    post_startup_check(
        "swarm.containers", "swarm", "a classic Swarm's containers run", _check_containers
    ),
    post_startup_check(
        "swarm.registered", "swarm", "a classic Swarm lists this node", _check_registration
    ),
)
