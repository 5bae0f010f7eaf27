"""Checks of the Swarm: this node is in its cluster's one Swarm, of either kind, and does its part.

Facts come from diagnose/facts/swarm.py; the source `swarm.overlay` is in diagnose/facts/overlay.py.
Most checks are about a native Swarm and yield nothing in a classic one; the last two are the other
way round.

What a native Swarm's certificate says of a node is there while the Engine is down. Its subject has
the id of the Swarm as O, the role as OU and the node's id as CN.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial

from nodeagent import paths
from nodeagent.diagnose.checks.consul_common import RECOVER
from nodeagent.diagnose.checks.network import VXLAN_BYTES, create_overlay, narrow_card
from nodeagent.diagnose.facts.network import CARDS, addresses_of
from nodeagent.diagnose.facts.preconditions import CLOCK, MODE, SPEC, STATUS
from nodeagent.diagnose.facts.swarm import (
    SWARM_CONTAINERS,
    SWARM_ENGINE,
    SWARM_FILES,
    SWARM_MANAGERS,
    SWARM_NODES,
    SWARM_RECORD,
)
from nodeagent.diagnose.findings import Check, Facts, Finding, note, settling, warning
from nodeagent.diagnose.step_findings import find_step, step_finding
from nodeagent.machine.consul_api import majority
from nodeagent.machine.model import JsonObject
from nodeagent.steps.classic import membership
from nodeagent.steps.consul.consul_config import SYSTEM_DOCKER
from nodeagent.steps.records.drain_records import ASKED, LEAVE
from nodeagent.steps.swarm import swarm_nodes

DAY_S = 86_400.0
MAX_NAMES = 4  # of nodes that one finding lists
ALL = ("swarm.*", "ag.status")
broken = partial(Finding, explains=ALL)  # this node can do nothing in its Swarm
OPEN = "have the provider's firewall let UDP 4789 and TCP and UDP 7946 through between all nodes"
SWARM_ROLES = {"server": "manager", "worker": "worker"}  # by the role in the spec


def _is_native(facts: Facts) -> bool:
    return facts[MODE] == "native"


def _certificate_file(facts: Facts) -> str:
    return f"{facts[SWARM_FILES]['place']}/certificates/swarm-node.crt"


def _subject(facts: Facts) -> dict[str, str]:
    """Return the parts of the subject of the node's certificate; {} without one."""
    certificates = facts[SWARM_FILES].get("certificate")
    if not certificates:
        return {}
    subject = {}
    for part in certificates[0]["subject"].split(","):
        name, _, value = part.partition("=")
        subject[name] = value
    return subject


# -- by the Engine's files


def _files(facts: Facts) -> Iterator[Finding]:
    files = facts[SWARM_FILES]
    now = facts[CLOCK]["now"]
    if not _is_native(facts) or not files["is_member"]:
        return
    if files["problem"]:
        yield Finding(
            cause=f"this node's membership is damaged: {files['problem']}",
            evidence=(files["place"],),
            explains=(*ALL, "unit.docker"),
        )
    for certificate in files["certificate"]:
        since_end_s = now - certificate["not_after"]
        if since_end_s > 0:
            yield _expired(facts, days=since_end_s / DAY_S)
        elif certificate["not_before"] > now:
            yield Finding(
                cause="this node's Swarm certificate is not valid yet: the clock is behind",
                evidence=(_certificate_file(facts), "timedatectl"),
                fix=("timedatectl set-ntp true",),
                explains=(*ALL, "unit.docker"),
            )


def _expired(facts: Facts, days: float) -> Finding:
    """A worker can leave, and the agent joins again, if it is not the clock that is wrong.

    Of the managers, the last one to leave takes all services along: so first ask whether the others
    have a leader.
    """
    is_manager = _subject(facts).get("OU") == "swarm-manager"
    fix = "docker swarm leave --force  # if `date` is right"
    if is_manager:
        fix = "docker node ls  # on another manager: have they a leader? see --explain"
    return Finding(
        cause=f"its Swarm certificate expired {days:.0f} days ago: it was off for too long",
        evidence=(_certificate_file(facts),),
        fix=(fix,),
        explains=(*ALL, "unit.docker"),
    )


def _address(facts: Facts) -> Iterator[Finding]:
    files = facts[SWARM_FILES]
    address = files.get("address")
    own_addresses = set(addresses_of(facts[CARDS]))
    if not _is_native(facts) or not address or not own_addresses:
        return
    if address not in own_addresses:
        yield broken(
            cause=f"the Swarm knows this node at {address}, which is not one of its addresses",
            evidence=(
                f"{files['place']}/docker-state.json",
                f"ip -4 address: {', '.join(sorted(own_addresses))}",
            ),
            fix=("systemctl restart nodeagent-identity.service nodeagent.service",),
        )


def _split(facts: Facts) -> Iterator[Finding]:
    own_id = _subject(facts).get("O", "")
    record = facts.known(SWARM_RECORD) or {}
    recorded_id = record.get("swarm_id")
    if not _is_native(facts) or not own_id:
        return
    if recorded_id and recorded_id != own_id:
        yield broken(
            cause=f"this node is in Swarm {own_id}, but its cluster's is {recorded_id}",
            evidence=(f"{_certificate_file(facts)}: O={own_id}", "Consul's KV: swarm/state"),
            fix=("nodeagent plan",),
        )
        return
    managers = facts.known(SWARM_MANAGERS) or {}
    for manager, (_, subject) in sorted(managers.items()):
        managers_swarm = re.search(r"O=([^,]+)", subject)
        if managers_swarm and managers_swarm[1] != own_id:
            yield broken(
                cause=f"there are two Swarms: {own_id} here, and {managers_swarm[1]} at the "
                f"manager {manager}",
                evidence=(f"the certificate served at {manager}",),
            )


def _role(facts: Facts) -> Iterator[Finding]:
    subject = _subject(facts)
    role = subject.get("OU", "").removeprefix("swarm-")
    nodes_role = facts[SPEC].get("role", "")
    role_by_spec = SWARM_ROLES.get(nodes_role, "")
    if not _is_native(facts) or not role or not role_by_spec:
        return
    if role != role_by_spec:
        yield warning(
            cause=f"this node is a {role} of the Swarm, and the spec makes it a {role_by_spec}",
            evidence=(f"{_certificate_file(facts)}: OU=swarm-{role}",),
            fix=("journalctl -b -u nodeagent",),
        )


# -- by the Engine and the managers


def _state(facts: Facts) -> Iterator[Finding]:
    """Report what the Engine says of its Swarm, which it does without Consul or a leader."""
    if not _is_native(facts):
        return
    engine = facts[SWARM_ENGINE]
    state = engine["state"]
    error = engine["error"]
    evidence: tuple[str, ...] = (f"docker info: Swarm {state}",)
    if error:
        evidence = (*evidence, error)
    if state == "inactive" and facts[STATUS].get("ready_s") is None:
        return  # it was in none yet, and ag.status has the reason
    if state == "locked":
        yield broken(
            cause="the Swarm is locked on this manager: it needs its unlock key after a restart",
            evidence=evidence,
            fix=("docker swarm unlock",),
        )
    elif state == "inactive":
        yield broken(
            cause="this node is in no Swarm any more: it was made to leave",
            evidence=evidence,
            fix=("nodeagent apply",),
        )
    elif state != "active" or error:
        yield _not_active(facts, state, error, evidence)


def _not_active(facts: Facts, state: str, error: str, evidence: tuple[str, ...]) -> Finding:
    managers = facts.known(SWARM_MANAGERS) or {}
    silent = _silent_managers(managers)
    cause = "this node does not take part in its Swarm"
    if managers:
        cause += f" ({len(managers) - len(silent)} of {len(managers)} managers answer)"
    own_words = error.rpartition("desc = ")[2]  # gRPC has its codes before them
    reason = own_words.partition(". ")[0] or f"its state is {state}"
    return broken(
        cause=f"{cause}: {reason}"[:150].rstrip(" ."),
        evidence=(*evidence, *silent),
        fix=(RECOVER,) if "leader" in error else (),
    )


def _silent_managers(managers: Mapping[str, list[str]]) -> list[str]:
    """Return `10.10.0.11:2377 (refused)` for each manager to which a connection fails."""
    answers = sorted(managers.items())
    return [f"{manager} ({answer})" for manager, (answer, _) in answers if answer != "connected"]


def _managers(facts: Facts) -> Iterator[Finding]:
    managers = facts[SWARM_MANAGERS]
    silent = _silent_managers(managers)
    if not _is_native(facts) or not silent:
        return
    is_alone = len(silent) == len(managers)
    count = f"{len(silent)} of {len(managers)}"
    yield Finding(
        cause=f"{count} of the Swarm's managers do not answer: {silent[0]}",
        evidence=tuple(silent),
        severity="fail" if is_alone else "warn",
        explains=("ag.status", "swarm.nodes") if is_alone else ("swarm.nodes",),
    )


def _nodes(facts: Facts) -> Iterator[Finding]:
    nodes = facts[SWARM_NODES]
    own_id = facts[SWARM_ENGINE]["node_id"]
    is_being_updated = find_step(facts, "updates").get("state") == "waiting"
    for node in nodes:
        is_spared = node["id"] == own_id and node["availability"] != "active"
        held_for = node.get("held_for", "")
        if is_spared and not is_being_updated and held_for in ("", ASKED, LEAVE):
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


def _zones(facts: Facts) -> Iterator[Finding]:
    """By the label `zone`. A cluster in one zone has nothing left when that goes: it is told so."""
    nodes = facts[SWARM_NODES]
    zones = {node.get("zone", "") for node in nodes} - {""}
    managers = [node for node in nodes if node["role"] == "manager"]
    for zone in sorted(zones):
        inside = [node["name"] for node in managers if node.get("zone") == zone]
        if len(managers) - len(inside) >= majority(len(managers)):
            continue
        report = warning if len(zones) > 1 and len(managers) >= 3 else note
        yield report(
            cause=f"the loss of zone {zone} would end the quorum: it has {len(inside)} of "
            f"{len(managers)} servers",
            evidence=(f"zone={zone}: {', '.join(inside)}",),
        )


# -- the way between containers


def _overlay(facts: Facts) -> Iterator[Finding]:
    """Judge two ports that only containers need: without them the Swarm has all nodes ready."""
    blocked = _nodes_without_gossip(facts["net.peers"])
    if blocked:
        yield _parted(blocked, "do not find each other: TCP 7946 is dropped on the way", OPEN)
        return
    overlay = facts["swarm.overlay"]
    if not overlay:
        yield note(
            cause="not checked: whether containers reach those on other nodes",
            fix=("nodeagent diagnose --deep",),
        )
        return
    if overlay["left_out"]:
        yield note(
            cause=f"not checked: whether containers reach those on {overlay['left_out']} more "
            "nodes",
        )
    pings_by_size: dict[int, dict[str, str]] = {}
    for node in overlay.get("nodes", ()):
        most_bytes = node["most"]  # of a packet that reaches it; 0: none does
        if most_bytes < node["mtu"]:
            name = node["node"]
            pings = pings_by_size.setdefault(most_bytes, {})
            pings[name] = f"ping {node['address']}, on {name}"
    for most_bytes, pings in sorted(pings_by_size.items()):
        if most_bytes:
            effect = f"lose packets of more than {most_bytes} bytes"
            finding = _parted(pings, effect, create_overlay(most_bytes + VXLAN_BYTES))
            is_foreseen = any(narrow_card(facts))  # and common: that check says what to do
            yield replace(finding, severity="warn") if is_foreseen else finding
        else:
            effect = "do not reach each other: VXLAN (UDP 4789) is dropped on the way"
            yield _parted(pings, effect, OPEN)


def _nodes_without_gossip(peers: JsonObject) -> dict[str, str]:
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


def _parted(evidence: dict[str, str], effect: str, fix: str) -> Finding:
    """`evidence` is by node; `effect` says what containers here and there cannot do."""
    nodes = list(evidence)
    names = ", ".join(nodes[:3])
    if len(nodes) > 3:
        names += f" and {len(nodes) - 3} more"
    return Finding(
        cause=f"containers here and on {names} {effect}",
        evidence=tuple(evidence.values())[:MAX_NAMES],
        fix=(fix,),
        confidence="likely",
    )


# -- a classic Swarm


def _containers(facts: Facts) -> Iterator[Finding]:
    """The step `swarm` starts them; one that a signal has stopped runs, for its Engine."""
    for name, container in sorted(facts[SWARM_CONTAINERS].items()):
        if container.get("process") == "T":
            yield broken(
                cause=f"{name} is stopped by a signal: it exists but does not answer",
                evidence=(f"/proc/{container['pid']}/stat: state T",),
                fix=(f"kill -CONT {int(container['pid'])}",),
            )
    not_running = step_finding(facts, "swarm", ("container-not-running",), ALL, is_broken=True)
    if not_running:
        yield not_running


def _registered(facts: Facts) -> Iterator[Finding]:
    record = facts[SWARM_RECORD]
    own_address = facts["net.cards"]["address"]
    if facts[MODE] != "classic" or "registered" not in record:
        return
    engines = record["registered"].split()  # ip:port of each
    own_engines = [engine for engine in engines if engine.startswith(f"{own_address}:")]
    if own_address and not own_engines:
        yield Finding(
            cause="this Engine is not registered in Consul: no manager of the Swarm sees it",
            evidence=(f"docker/swarm/nodes: {', '.join(engines) or 'nothing'}",),
            fix=(f"{SYSTEM_DOCKER} restart {membership.JOIN}",),
        )
    if not record.get("primary"):
        yield Finding(
            cause="the Swarm has no primary manager: nobody has its lock in Consul",
            evidence=("docker/swarm/leader is empty",),
            fix=(f"{SYSTEM_DOCKER} restart {membership.MANAGER}",),
        )


LIVE = ("unit.docker", "eng.socket")  # the checks without which the Engine cannot be asked
CHECKS = (
    Check("swarm.files", "swarm", "this node's Swarm certificate is valid", _files),
    Check("swarm.address", "swarm", "the Swarm knows its address", _address, ("host.net.address",)),
    Check("swarm.split", "swarm", "there is one Swarm", _split),
    settling("swarm.role", "swarm", "this node has the role of its spec", _role),
    settling("swarm.state", "swarm", "this node takes part in its Swarm", _state, LIVE),
    settling("swarm.managers", "swarm", "the Swarm's managers answer", _managers, LIVE),
    settling("swarm.nodes", "swarm", "all nodes are ready", _nodes, LIVE),
    Check("swarm.zones", "swarm", "the quorum outlasts the loss of a zone", _zones),
    settling("swarm.overlay", "swarm", "containers reach other nodes", _overlay, LIVE),
    settling("swarm.containers", "swarm", "a classic Swarm's containers run", _containers),
    settling("swarm.registered", "swarm", "a classic Swarm lists this node", _registered),
)
