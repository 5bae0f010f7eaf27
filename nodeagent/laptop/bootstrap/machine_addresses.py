"""Chooses each machine's cluster address for `bootstrap`, and the spec's `address` for all.

The spec's `address` should match all machines, including those that are created later from
user-data. A machine that it does not match gets its own address in its spec.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.bootstrap.machine_facts import FactsByName, MachineFacts
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.spec import keys, value_types
from nodeagent.spec.address import (
    address_for_any_subnet,
    find_address,
    interface_with_address,
    is_public,
    subnet_containing,
)


def resolve(spec_address: str, facts: MachineFacts) -> str:
    """Return the address that a node with this `address` would take; "" for none, or several."""
    if spec_address == value_types.METADATA_PRIVATE:
        return facts.private_address
    return find_address(spec_address, facts.interfaces)


def with_address(target: Target, facts: MachineFacts, spec_address: str) -> Target:
    """Return a machine with its cluster address; raises RefusedError if it has no such address.

    In order of precedence, that is the third word of its line in the list, the address that the
    spec's `address` selects ("" for none), or its login address.
    """
    if spec_address and not target.has_separate_address:
        target = replace(target, address=resolve(spec_address, facts) or target.address)
    if target.address not in facts.addresses:
        raise RefusedError(
            f"{target.name} has no address {target.address}: give the one that it has in the "
            f"cluster's network as the third word of its line (it has {_format_addresses(facts)})"
        )
    return target


def check_owners_address(target: Target, facts: MachineFacts, address: str, file: Path) -> None:
    """Raise RefusedError unless the `address` in the owner's file selects this machine's."""
    if resolve(address, facts) != target.address:
        raise RefusedError(
            f"`address: {address}` does not single out {target.address} on {target.name}, which "
            f"has {_format_addresses(facts)}: give it one such address, or take `address` out "
            f"of {file}"
        )


def _format_addresses(facts: MachineFacts) -> str:
    return ", ".join(facts.addresses) or "no IPv4 address"


def common_address(targets: Sequence[Target], facts: FactsByName) -> str:
    """Return the `address` that fits most of these machines."""
    first = next(target for target in targets if target.role == "server")
    interfaces = facts[first.name].interfaces
    subnet = subnet_containing(first.address, interfaces)
    subnets = [str(subnet)] if subnet.prefixlen < 32 else []
    wider = address_for_any_subnet(first.address)
    # The next machine from a provider is hardly ever in the public subnet of the first.
    networks = [wider, *subnets] if is_public(first.address) else [*subnets, wider]
    candidates = [*networks, interface_with_address(first.address, interfaces)]
    if resolve(value_types.METADATA_PRIVATE, facts[first.name]) == first.address:
        candidates.insert(0, value_types.METADATA_PRIVATE)

    def count_matches(candidate: str) -> int:
        return sum(resolve(candidate, facts[each.name]) == each.address for each in targets)

    allowed = [each for each in candidates if keys.ADDRESS.error_hint(each) is None]
    return max(allowed, key=count_matches)  # the first one, if there is a tie
