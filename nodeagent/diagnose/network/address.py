"""Checks that the node's cluster address is on an interface that is up."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network
from typing import TypedDict, cast

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.collect import IDENTITY, SPEC, Context, FactSource
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check
from nodeagent.shared.fixes import LAPTOP, Fix, Fixes, read_only, restarts, safe
from nodeagent.shared.records.recovery_records import laptop_command
from nodeagent.spec.address import NoAddress, cluster_address

BRIDGE_NAMES = ("docker", "br-")  # the prefixes of Docker's bridges
INTERNAL_INTERFACES = (*BRIDGE_NAMES, "veth", "nodeagent")  # made by Docker and nodeagent


class InterfaceFacts(TypedDict):
    """A network interface."""

    addresses: list[str]  # `10.0.0.1/16`
    mtu: int
    is_up: bool
    state: str  # its operstate


class NetworkInterfaces(TypedDict):
    cards: dict[str, InterfaceFacts]
    address: str  # this node's address in the cluster
    problem: str  # why it has none: the spec's `address` matches several addresses, or none


def _interfaces(context: Context) -> NetworkInterfaces:
    interfaces = {}
    for name, interface in context.probes.interfaces().items():
        state = context.probes.read(f"/sys/class/net/{name}/operstate") or "unknown"
        interfaces[name] = cast(InterfaceFacts, {**interface, "state": state.strip()})
    address, problem = read_own_address(context)
    return {"cards": interfaces, "address": address, "problem": problem}


def interface_addresses(interfaces: NetworkInterfaces | None) -> list[str]:
    """Return the addresses of all interfaces, without prefix lengths."""
    cards = interfaces["cards"].values() if interfaces else ()
    return [without_prefix(address) for card in cards for address in card["addresses"]]


def read_own_address(context: Context) -> tuple[str, str]:
    """Return this node's cluster address and "", or else "" and the reason why it has none."""
    if context.spec is None:
        return "", ""
    try:
        address = cluster_address(context.spec.address, context.addresses)
    except NoAddress as error:
        return "", error.cause
    return address, ""


INTERFACES = FactSource("net.cards", _interfaces)


def cluster_address_of(facts: Facts) -> str:
    """Return the cluster address: as the spec selects it now, or else as it was recorded."""
    return facts[INTERFACES]["address"] or _recorded_address(facts)


def _recorded_address(facts: Facts) -> str:
    """Return the address with which this node joined its cluster; "" if it has not."""
    return str(facts[IDENTITY].get("address", ""))


def cluster_interface(facts: Facts) -> tuple[str, InterfaceFacts | None]:
    """Return the name and facts of the interface with the cluster address, or ("", None)."""
    own_address = cluster_address_of(facts)
    for name, interface in facts[INTERFACES]["cards"].items():
        if own_address in map(without_prefix, interface["addresses"]):
            return name, interface
    return "", None


def without_prefix(address: str) -> str:
    """Return `10.10.0.11` of `10.10.0.11/16`."""
    return address.partition("/")[0]


# The kernel removes an interface's routes with its last address.
BROKEN_WITHOUT_ROUTES = ("use.names", "use.packages", "use.ports", "eng.dns")


def _check_address(facts: Facts) -> Iterator[Finding]:
    """Find a cluster address that is lost, ambiguous in the spec, on a dead interface, or new."""
    problem = facts[INTERFACES]["problem"]  # why the spec's `address` selects no address here
    recorded = _recorded_address(facts)
    own_name, own_interface = cluster_interface(facts)
    explains = (*BROKEN_WITHOUT_CLUSTER, "unit.consul", "ag.*", "host.net.*", "host.dns")

    if not own_name:
        lost = _lost_address_finding(facts, (*explains, *BROKEN_WITHOUT_ROUTES))
        if lost is not None:
            yield lost
            return
    if problem:  # the network is unchanged, and restarting it could remove addresses
        yield failure(
            cause=problem,
            evidence=(f"{paths.IDENTITY}: {recorded or 'no address'}",),
            fix=(
                safe(
                    f"sudoedit {paths.SPEC}",
                    comment="address: the one by which the others reach this node",
                ),
            ),
            explains=explains,
        )
    elif own_interface and (not own_interface["is_up"] or own_interface["state"] == "down"):
        yield failure(
            cause=f"{own_name}, the interface of {cluster_address_of(facts)}, is down",
            evidence=(f"/sys/class/net/{own_name}/operstate: {own_interface['state']}",),
            fix=_bring_up_commands([own_name]),
            explains=explains,
        )
    elif recorded and recorded != cluster_address_of(facts):
        address = cluster_address_of(facts)
        yield failure(
            cause=f"the cluster address is {address} now, and this node joined as {recorded}",
            evidence=(f"ip address: {address} on {own_name}", f"{paths.IDENTITY}: {recorded}"),
            fix=(restarts("systemctl restart nodeagent"),),
            explains=BROKEN_WITHOUT_CLUSTER,
        )


def _lost_address_finding(facts: Facts, explains: tuple[str, ...]) -> Finding | None:
    """Return the failure for a cluster address that is lost, or whose network is not up yet.

    Return None if the node has no recorded address and no faulty interface explains the problem.
    """
    problem = facts[INTERFACES]["problem"]
    recorded = _recorded_address(facts)
    interfaces = {
        name: interface
        for name, interface in facts[INTERFACES]["cards"].items()
        if is_external_interface(name)
    }
    down = [name for name in interfaces if interfaces[name]["state"] == "down"]
    without_address = [name for name in interfaces if not interfaces[name]["addresses"]]
    faulty = down or without_address

    if recorded:
        reason = f"{down[0]} is down" if down else "no interface has it"
        cause = f"this node has lost its cluster address {recorded}: {reason}"
    elif problem and faulty:
        cause = problem
    else:
        return None
    evidence = [problem] if problem else []
    evidence += [f"ip address: {name} is down" for name in down]
    evidence += [f"ip address: {name} has no IPv4 address" for name in without_address]
    evidence.append(f"{paths.IDENTITY}: {recorded or 'no address'}")
    if not faulty:
        evidence.append(
            "`networkctl reconfigure` restores the address of the interface that had it"
        )
    return failure(
        cause=cause,
        evidence=tuple(evidence),
        fix=_bring_up_commands(faulty),
        look=() if faulty else _look_for_new_address(facts),
        explains=explains,
    )


def _look_for_new_address(facts: Facts) -> tuple[str | Fix, ...]:
    cluster = facts.known_object(SPEC).get("cluster", "CLUSTER")
    return "ip address", read_only(
        f"{laptop_command(cluster)} --plan", place=LAPTOP, comment="if it has moved"
    )


def _bring_up_commands(interfaces: Sequence[str]) -> Fixes:
    """Return the commands that set these interfaces up and give them their addresses again.

    Other interfaces are not touched. Restarting the network would remove manual changes, and
    perhaps the route over which the operator is logged in.
    """
    commands = []
    for name in interfaces:
        commands.append(safe(shell_command("ip", "link", "set", name, "up")))
        ifup = shell_command("ifup", "--force", name)
        commands.append(
            safe(shell_command("networkctl", "reconfigure", name), comment=f"or {ifup}")
        )
    return tuple(commands)


def is_external_interface(name: str) -> bool:
    """Whether an interface, by its name, may lead to other machines."""
    return name != "lo" and not name.startswith(INTERNAL_INTERFACES)


def parse_network(text: str) -> IPv4Network:
    """Return the network of `10.10.0.0/16`, and of an address in it, `10.10.0.11/16`."""
    return IPv4Network(text, strict=False)


CHECKS = (
    post_startup_check(
        "host.net.address", "host", "the cluster address is on an interface", _check_address
    ),
)
