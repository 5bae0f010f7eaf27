"""Checks that the machine's id and its host name are those with which the node joined."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, TypedDict

from nodeagent.agent.steps.identity import IdentityRecord
from nodeagent.core import paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import HOST_NAME, IDENTITY, Context, FactSource
from nodeagent.diagnose.host.kernel import KERNEL
from nodeagent.diagnose.network.address import INTERFACES
from nodeagent.diagnose.network.peers import PEERS
from nodeagent.machine.model import short_hostname
from nodeagent.shared.findings import Check, Facts, Finding, failure, warning
from nodeagent.shared.fixes import restarts, safe
from nodeagent.spec.value_types import NODE_NAME_PATTERN


class MachineNames(TypedDict):
    machine_id: str
    product: str
    instance: str
    hostname: str  # for the next boot, hostname(5)


def _machine_names(context: Context) -> MachineNames:
    """Return the machine's own ids and name, and those from its firmware and its provider.

    An unknown value is "". The source `identity` has the values that the node recorded.
    """

    def text(path: object) -> str:
        try:
            return context.read_text(path).strip()
        except HostError:
            return ""

    return {
        "machine_id": text(paths.MACHINE_ID),
        "product": text(paths.PRODUCT_UUID),
        "instance": text(paths.INSTANCE_ID),
        "hostname": text("/etc/hostname"),
    }


MACHINE_NAMES = FactSource("host.identity", _machine_names)


def is_copied_disk(facts: Facts, instance: str) -> bool:
    """Whether the step `identity` treats this disk as a copy from another machine.

    `instance` is the provider's id for this machine. An id that differs from the recorded one does
    not prove a copy, because Proxmox and LXD assign a new id when they rename a machine. If other
    facts are missing, the disk counts as a copy unless it is shown to be this machine's own.
    """
    recorded = _identity_record(facts[IDENTITY])
    cards = facts.known(INTERFACES)
    kernel = facts.known(KERNEL)
    peers = facts.known(PEERS)
    this_machine = replace(
        _identity_record(facts.known(MACHINE_NAMES) or {}),
        instance=instance,
        hostname=short_hostname(facts.known(HOST_NAME) or ""),
        address=cards["address"] if cards else "",
    )
    is_container = kernel is not None and kernel["is_container"]
    answers = peers["asked"].get(recorded.address, {}) if peers else {}  # by port
    is_original_alive = answers.get(str(port_numbers.CONSUL_GOSSIP_PORT)) == "connected"
    return not recorded.is_same_machine(
        this_machine, in_container=is_container, is_original_alive=is_original_alive
    )


def _identity_record(values: Mapping[str, Any]) -> IdentityRecord:
    """Return an identity record with only the fields that distinguish machines."""
    return IdentityRecord(
        cluster="",
        machine_id=str(values.get("machine_id", "")),
        address=str(values.get("address", "")),
        instance=str(values.get("instance", "")),
        product=str(values.get("product", "")),
        hostname=str(values.get("hostname", "")),
    )


def _check_machine_id(facts: Facts) -> Iterator[Finding]:
    """Find a machine without a machine-id, a copied disk, and an id that somebody regenerated.

    The last is only a warning, because the provider's instance id shows that it is the same
    machine. A copy that has its original's machine-id and product UUID is found by the check
    ci.instance.
    """
    current = facts[MACHINE_NAMES]
    recorded = _identity_record(facts[IDENTITY])
    machine_id = current["machine_id"]
    if machine_id in ("", "uninitialized"):
        yield failure(
            cause=f"{paths.MACHINE_ID} is empty: this machine has no identity",
            evidence=(f"{paths.MACHINE_ID}: {machine_id or 'empty'}",),
            fix=(safe("systemd-machine-id-setup"), restarts("systemctl reboot")),
            explains=("ag.*", "unit.agent"),
        )
        return
    if not re.fullmatch("[0-9a-fA-F]{32}", machine_id):
        yield warning(
            cause=f"{paths.MACHINE_ID} holds no id, which has 32 hexadecimal digits",
            evidence=(f"{paths.MACHINE_ID}: {machine_id[:40]}",),
            fix=(
                safe("systemd-machine-id-setup"),
                restarts(f"systemctl restart {paths.AGENT_UNIT}"),
            ),
        )
        return
    has_new_id = machine_id != recorded.machine_id
    is_product_known = current["product"] != "" and recorded.product != ""
    has_new_product = is_product_known and current["product"] != recorded.product
    if not recorded.machine_id or not (has_new_id or has_new_product):
        return
    evidence = (
        f"{paths.MACHINE_ID}: {machine_id}",
        f"{paths.IDENTITY}: {recorded.machine_id}",
    )
    restart = restarts(f"systemctl restart {paths.IDENTITY_UNIT} {paths.AGENT_UNIT}")
    if is_copied_disk(facts, current["instance"]):
        former = f"its product was {recorded.product}"
        if has_new_id:
            former = f"its machine-id was {recorded.machine_id}"
        yield failure(
            cause=f"this disk came from another machine: {former}",
            evidence=evidence,
            fix=(restart,),
            explains=("consul.nodeid", "consul.nodename", "swarm.*", "ag.*"),
        )
    elif has_new_id:
        yield warning(
            cause=f"{paths.MACHINE_ID} was changed: this node was created as {recorded.machine_id}",
            evidence=evidence,
            fix=(restart,),
        )


def _check_hostname(facts: Facts) -> Iterator[Finding]:
    """Compare the host name with the node's name in the cluster, and with /etc/hostname.

    Consul and the Swarm know the node by the name with which it joined.
    """
    hostname = facts[HOST_NAME]
    node_name = str(facts[IDENTITY].get("hostname", ""))
    name = short_hostname(hostname)
    next_name = short_hostname(facts[MACHINE_NAMES]["hostname"])
    if not re.fullmatch(NODE_NAME_PATTERN, name) or name == "localhost":
        yield failure(
            cause=f"the host name {hostname!r} cannot name a node in a cluster",
            evidence=(f"hostname: {hostname}",),
            fix=(safe(shell_command("hostnamectl", "set-hostname", node_name or "NAME")),),
            explains=("ag.*", "consul.nodename"),
        )
    elif node_name and name != node_name:
        yield failure(
            cause=f"the host name was changed: it is {name}, and {node_name} in the cluster",
            evidence=(f"hostname: {hostname}", f"{paths.IDENTITY}: {node_name}"),
            fix=(safe(shell_command("hostnamectl", "set-hostname", node_name)),),
            explains=("ag.*", "consul.config", "consul.nodename"),
        )
    elif next_name not in ("", "localhost", name):
        yield warning(
            cause=f"the host name is {name} now, and {next_name} in /etc/hostname for the "
            "next boot",
            evidence=(f"/etc/hostname: {next_name}",),
            fix=(safe(shell_command("hostnamectl", "set-hostname", name)),),
        )


CHECKS = (
    Check("host.identity.machineid", "host", "the disk is this machine's own", _check_machine_id),
    Check("host.identity.hostname", "host", "the host name is the node's", _check_hostname),
)
