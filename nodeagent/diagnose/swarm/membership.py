"""Checks this node's membership in its native Swarm: certificate, address, role and managers."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import TypedDict

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.steps.swarm_mode import SWARM_STATE
from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import DAY_S
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.collect import (
    CLOCK,
    HOST_NAME,
    MODE,
    SPEC,
    STATUS,
    Context,
    FactSource,
    parse_json_object,
)
from nodeagent.diagnose.consul.facts import query_consul, recover_command
from nodeagent.diagnose.engine.data_root import data_root
from nodeagent.diagnose.engine.facts import (
    BROKEN_WITHOUT_SWARM,
    REQUIRES_ENGINE,
    RESTART_ENGINE,
    query_engine,
)
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.diagnose.network.address import INTERFACES, interface_addresses
from nodeagent.diagnose.steps import find_step, step_finding
from nodeagent.machine.docker.responses import local_node_state
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.machine.probes.protocol import Probes
from nodeagent.shared.findings import Check, Facts, Finding, failure, post_startup_check, warning
from nodeagent.shared.fixes import LAPTOP, loses_data, restarts, safe
from nodeagent.shared.records.recovery_records import laptop_command
from nodeagent.shared.records.swarm_records import SwarmKeys

# -- Membership files


class MembershipFiles(TypedDict, total=False):
    """The Engine's files for its Swarm membership, which can be read even while it is down."""

    is_member: bool  # if not, there is no other key
    place: str  # the directory
    address: str  # the advertised address, without a port
    problem: str  # what is damaged
    certificate: list[JsonObject]  # the node's, as in Probes.certificates; or empty


def _swarm_files(context: Context) -> MembershipFiles:
    root = data_root(context)
    directory = f"{root}/swarm"
    state_file = f"{root}/{SWARM_STATE}"
    certificate_file = f"{directory}/certificates/swarm-node.crt"
    key_file = f"{directory}/certificates/swarm-node.key"
    state = context.probes.read(state_file)
    if state is None:
        return {"is_member": False}

    facts: MembershipFiles = {
        "is_member": True,
        "address": "",
        "problem": "",
        "certificate": [],
        "place": directory,
    }
    try:
        advertised = str(json_text.parse(state)["AdvertiseAddr"])  # ip:port
        facts["address"] = advertised.rpartition(":")[0]
    except (ValueError, KeyError, TypeError):
        facts["problem"] = f"{state_file} is not the Engine's JSON"
    if context.exists(paths.ADOPTED):  # its owner may have advertised an address behind a NAT
        facts["address"] = ""
    certificate = context.probes.read(certificate_file)
    if certificate is None:
        facts["problem"] = f"{certificate_file} is not there"
    else:
        try:
            certificates = context.probes.certificates(certificate)
            facts["certificate"] = certificates[:1]  # the first is the node's
        except HostError as error:
            facts["problem"] = f"{certificate_file}: {error.cause}"
    if not context.exists(key_file):
        facts["problem"] = f"{key_file} is not there"
    return facts


SWARM_FILES = FactSource("swarm.files", _swarm_files)


def _is_native(facts: Facts) -> bool:
    return facts[MODE] == "native"


def _certificate_file(facts: Facts) -> str:
    return f"{facts[SWARM_FILES]['place']}/certificates/swarm-node.crt"


def _certificate_subject(facts: Facts) -> dict[str, str]:
    """Return the parts of the node certificate's subject; {} without a certificate.

    O is the Swarm's id, OU the node's role, and CN the node's id.
    """
    certificates = facts[SWARM_FILES].get("certificate")
    if not certificates:
        return {}
    subject = {}
    for part in certificates[0]["subject"].split(","):
        name, _, value = part.partition("=")
        subject[name] = value
    return subject


def _check_files(facts: Facts) -> Iterator[Finding]:
    """Find a damaged Swarm state on disk, and an expired certificate.

    A certificate that is not valid yet is found by host.clock.skew.
    """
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


def _expired_certificate_finding(facts: Facts, days: float) -> Finding:
    """Return the failure for an expired node certificate, with a fix that suits the node's role.

    The agent replaces the certificate, unless it is paused or Consul has no leader. A manager must
    not leave the Swarm: all services are lost with the last manager.
    """
    is_manager = _certificate_subject(facts).get("OU") == "swarm-manager"
    leave = loses_data("docker swarm leave --force", comment="if `date` is right")
    return failure(
        cause=f"its Swarm certificate expired {days:.0f} days ago: it was off for too long",
        evidence=(_certificate_file(facts),),
        fix=() if is_manager else (leave,),
        look=(recover_command(facts),) if is_manager else (),
        explains=(*BROKEN_WITHOUT_SWARM, "unit.docker"),
    )


# -- Address, Swarm id and role

MAX_MANAGERS = 5  # that are probed
CONNECT_TIMEOUT_S = 0.25
SWARM_ROLES = {"server": "manager", "worker": "worker"}  # by the role in the spec


class SwarmView(TypedDict):
    """The Engine's own view of the Swarm, which it reports immediately in any state."""

    state: str
    error: str
    node_id: str
    is_manager: bool
    managers: list[str]  # each ip:port


class SwarmRecordFacts(TypedDict, total=False):
    """Consul's record of the cluster's Swarm; empty without a leader."""

    swarm_id: str
    registered: str  # a classic Swarm's Engines, each ip:port, with spaces between
    primary: str  # the manager that holds the leader lock


def read_swarm_view(context: Context) -> SwarmView:
    swarm = query_engine(context, "/info")["Swarm"]
    managers = swarm["RemoteManagers"] or []
    addresses = [manager["Addr"] for manager in managers]
    return {
        "state": local_node_state(swarm),
        "error": shorten(str(swarm["Error"]), 300),
        "node_id": swarm["NodeID"],
        "is_manager": swarm["ControlAvailable"],
        "managers": sorted(addresses),
    }


def _probe_managers(context: Context) -> dict[str, list[str]]:
    """Return, by each manager's ip:port, the connection's result and its certificate's subject."""
    answers = {}
    managers = read_swarm_view(context)["managers"]
    for manager in managers[:MAX_MANAGERS]:
        try:
            subject = _served_subject(context.probes, manager)
            answers[manager] = ["connected", subject]
        except HostError as error:
            answers[manager] = [error.cause, ""]
    return answers


def _served_subject(probes: Probes, manager: str) -> str:
    address = manager.rpartition(":")[0]
    served = probes.served_certificate(address, port_numbers.SWARM_MANAGER_PORT, CONNECT_TIMEOUT_S)
    certificate = probes.certificates(served)[0]
    return str(certificate["subject"])


def _swarm_record(context: Context) -> SwarmRecordFacts:
    spec = context.spec
    if spec is None:
        return {}
    leader, _ = query_consul(context, "status/leader")
    if not leader:
        return {}
    keys = SwarmKeys.from_spec(spec)
    record_key = keys.state if spec.is_server else keys.worker_entry
    record, _ = query_consul(context, f"kv/{record_key}?raw")
    swarm_id = parse_json_object(record).get("swarm_id", "")
    facts: SwarmRecordFacts = {"swarm_id": str(swarm_id)}
    nodes_key = classic_swarm.NODES_PREFIX.rstrip("/")
    node_keys, _ = query_consul(context, f"kv/{nodes_key}?keys")
    primary, refusal = query_consul(context, f"kv/{classic_swarm.LEADER_KEY}?raw")
    is_primary_known = not refusal or refusal.startswith("404")
    if node_keys is not None and is_primary_known:
        engines = [key.rpartition("/")[2] for key in node_keys]
        facts["registered"] = " ".join(engines)
        facts["primary"] = str(primary or "").strip()
    return facts


SWARM_ENGINE = FactSource("swarm.engine", read_swarm_view)
SWARM_MANAGERS = FactSource("swarm.managers", _probe_managers)
SWARM_RECORD = FactSource("swarm.record", _swarm_record)


def _check_address(facts: Facts) -> Iterator[Finding]:
    """Find that the Swarm knows this node at an address which the machine no longer has."""
    files = facts[SWARM_FILES]
    address = files.get("address")
    own_addresses = set(interface_addresses(facts[INTERFACES]))
    if not _is_native(facts) or not address or not own_addresses:
        return
    if address in own_addresses:
        return
    is_manager = _certificate_subject(facts).get("OU") == "swarm-manager"
    fix = restarts("systemctl restart nodeagent-identity.service nodeagent.service")
    if is_manager:
        cluster = facts.known_object(SPEC).get("cluster", "CLUSTER")
        fix = restarts(laptop_command(cluster), place=LAPTOP)
    yield failure(
        cause=f"the Swarm knows this node at {address}, which is not one of its addresses",
        evidence=(
            f"{files['place']}/docker-state.json",
            f"ip -4 address: {', '.join(sorted(own_addresses))}",
        ),
        fix=(fix,),
        explains=(*BROKEN_WITHOUT_CLUSTER, "host.net.peers"),
        is_persistent=is_manager,  # no restart gives a manager its new address
        layer="host",  # Consul suffers from the new address, too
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
    blocked = step_finding(facts, "swarm", ("worker-is-manager",))
    if blocked is not None:  # with `nodes`, your computer shows a server's finding in its place
        yield replace(blocked, nodes=(short_hostname(facts[HOST_NAME]),))
    elif role != role_by_spec:
        yield warning(
            cause=f"this node is a {role} of the Swarm, and the spec makes it a {role_by_spec}",
            evidence=(f"{_certificate_file(facts)}: OU=swarm-{role}",),
            look=("journalctl -b -u nodeagent",),
        )


# -- Swarm state and managers


def _check_state(facts: Facts) -> Iterator[Finding]:
    """Report the Swarm state that the Engine shows, which needs neither Consul or a leader."""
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
            fix=(safe("docker swarm unlock"),),
            explains=BROKEN_WITHOUT_SWARM,
        )
    elif find_step(facts, "swarm").get("code") == "membership-not-loaded":
        yield failure(
            cause="the Engine is in no Swarm, although its disk has a membership",
            evidence=(*evidence, "it reads its membership only when it starts"),
            fix=RESTART_ENGINE,
            explains=BROKEN_WITHOUT_SWARM,
        )
    elif state == "inactive":
        can_join = find_step(facts, "swarm").get("state") != "blocked"
        yield failure(
            cause="this node is in no Swarm any more: it was made to leave",
            evidence=evidence,
            fix=(restarts("nodeagent apply"),) if can_join else (),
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
        cause=f"{cause}: {reason}".rstrip(" ."),
        evidence=(*evidence, *silent),
        look=(recover_command(facts),) if _is_recovery_advised(facts) else (),
        explains=BROKEN_WITHOUT_SWARM,
    )


def _is_recovery_advised(facts: Facts) -> bool:
    """Whether the agent advises a recovery. It can tell lost managers from restarting ones."""
    return facts[STATUS].get("code") == "recovery-advised"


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


CHECKS = (
    Check("swarm.files", "swarm", "this node's Swarm certificate is valid", _check_files),
    Check(
        "swarm.address",
        "swarm",
        "the Swarm has this node's current address",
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
)
