"""Checks that this node's certificate in a native Swarm is valid.

The certificate and the Engine's other files can be read while the Engine is down. Its subject has
the Swarm's id as O, the role as OU and the node's id as CN.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.agent.steps.swarm_mode import SWARM_STATE
from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import DAY_S
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.common_facts import CLOCK, MODE
from nodeagent.diagnose.engine.find_data_root import data_root
from nodeagent.diagnose.engine.findings import BROKEN_WITHOUT_SWARM
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Check, Facts, Finding, failure


class SwarmFiles(TypedDict, total=False):
    """What the Engine keeps on disk of its membership in a native Swarm."""

    is_member: bool  # if not, there is no other key
    place: str  # the directory
    address: str  # the advertised address, without a port
    problem: str  # what is damaged
    certificate: list[JsonObject]  # the node's or none, as Probes.certificates has it


def _swarm_files(context: Context) -> SwarmFiles:
    root = data_root(context)
    directory = f"{root}/swarm"
    state_file = f"{root}/{SWARM_STATE}"
    certificate_file = f"{directory}/certificates/swarm-node.crt"
    key_file = f"{directory}/certificates/swarm-node.key"
    state = context.probes.read(state_file)
    if state is None:
        return {"is_member": False}

    facts: SwarmFiles = {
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


def is_native(facts: Facts) -> bool:
    return facts[MODE] == "native"


def certificate_file(facts: Facts) -> str:
    return f"{facts[SWARM_FILES]['place']}/certificates/swarm-node.crt"


def certificate_subject(facts: Facts) -> dict[str, str]:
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
    """Find a damaged Swarm state on disk, and an expired certificate.

    One that is not valid yet is found by host.clock.skew.
    """
    files = facts[SWARM_FILES]
    now = facts[CLOCK]["now"]
    if not is_native(facts) or not files["is_member"]:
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

    Unless the clock is wrong, a worker can leave the Swarm, and the agent joins again. The last
    manager to leave takes all services with it, so a manager must first check that the others have
    a leader.
    """
    is_manager = certificate_subject(facts).get("OU") == "swarm-manager"
    leave = "docker swarm leave --force  # if `date` is right"
    list_nodes = "docker node ls  # on another manager: have they a leader? see --explain"
    return failure(
        cause=f"its Swarm certificate expired {days:.0f} days ago: it was off for too long",
        evidence=(certificate_file(facts),),
        fix=() if is_manager else (leave,),
        look=(list_nodes,) if is_manager else (),
        explains=(*BROKEN_WITHOUT_SWARM, "unit.docker"),
    )


CHECKS = (Check("swarm.files", "swarm", "this node's Swarm certificate is valid", _check_files),)
