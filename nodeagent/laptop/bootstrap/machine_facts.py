"""The facts that `bootstrap` collects on each machine, and the choice of cluster addresses."""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from ipaddress import IPv4Interface
from pathlib import Path
from typing import get_args

import yaml

from nodeagent.core import file_limits
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import RefusedError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.bootstrap import on_node
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.model import Interface, short_hostname
from nodeagent.spec import document, keys, value_types
from nodeagent.spec.address import (
    address_for_any_subnet,
    find_address,
    interface_with_address,
    is_public,
    subnet_containing,
)
from nodeagent.spec.spec import Role

MAX_PORT = 65535


@frozen_dataclass
class MachineFacts(on_node.Facts):
    """A machine's facts after `validated`, and what follows from them."""

    @property
    def addresses(self) -> list[str]:
        """Its IPv4 addresses, except those in the loopback network."""
        addresses = [interface.address.partition("/")[0] for interface in self.interfaces]
        return [address for address in addresses if not address.startswith("127.")]

    @property
    def is_node(self) -> bool:
        """Whether it is already a node. CheckedShell rejects nodes of other clusters."""
        return bool(self.spec)

    @property
    def role(self) -> Role | None:
        """Its present role; None if it is not a node."""
        word = top_level_value(self.spec, "role").replace("manager", "server")
        return next((role for role in get_args(Role) if role == word), None)

    @property
    def spec_address(self) -> str:
        """The `address` in its spec; "" if it is not a node, or that is invalid."""
        address = top_level_value(self.spec, "address")
        return address if keys.ADDRESS.error_hint(address) is None else ""


FactsByName = Mapping[str, MachineFacts]  # by the names of the targets


def top_level_value(text: str, key: str) -> str:
    """Return a key's single-word value in a spec or in JSON; "" if there is none.

    The spec is not validated, because it may be from a newer release. If it is not even valid YAML,
    the first unindented line that begins with the key is parsed on its own.
    """
    text = text[: file_limits.SPEC.max_bytes]
    words = _top_level_words(text)
    if words is None:
        lines = [line for line in text.splitlines() if line.startswith(key)]
        words = _top_level_words(lines[0]) if lines else None
    return (words or {}).get(key, "")


@functools.lru_cache(maxsize=256)
def _top_level_words(text: str) -> Mapping[str, str] | None:
    """Return the keys whose values are single words; None if the text is not a YAML mapping."""
    try:
        root = document.compose(text)
    except SpecError:
        return None
    if not isinstance(root, yaml.MappingNode):
        return None
    words = {}
    for key, value in root.value:
        is_scalar = isinstance(key, yaml.ScalarNode) and isinstance(value, yaml.ScalarNode)
        if is_scalar and re.fullmatch(r"[\w.:/@-]{1,64}", value.value, re.ASCII):
            words[key.value] = value.value
    return words


def validated(facts: on_node.Facts) -> MachineFacts:
    """Return what a machine has reported, safe to print; raises ValueError if it is impossible."""
    docker = facts.docker
    for word in (facts.processor, docker.package):
        if not re.fullmatch(r"[\w./-]{0,64}", word, re.ASCII):
            raise ValueError(f"{word!r} is not a name")
    if len(facts.python) != 2 or len(facts.linux) != 2:
        raise ValueError("a version does not have two numbers")
    if not 0 <= docker.vxlan_port <= MAX_PORT:
        raise ValueError(f"{docker.vxlan_port} is not a port")
    interfaces = tuple(
        Interface(one_line(each.name[:15]), str(IPv4Interface(each.address)))
        for each in facts.interfaces
    )
    has_private_address = interface_with_address(facts.private_address, interfaces)
    return replace(
        MachineFacts(**vars(facts)),
        interfaces=interfaces,
        private_address=facts.private_address if has_private_address else "",
        hostname=short_hostname(one_line(facts.hostname[:64])),
        docker=replace(docker, version=one_line(docker.version[:64])),
    )


# -- Cluster addresses


def resolve_address(spec_address: str, facts: MachineFacts) -> str:
    """Return the address that a spec's `address` selects; "" if it selects none, or several."""
    if spec_address == value_types.METADATA_PRIVATE:
        return facts.private_address
    return find_address(spec_address, facts.interfaces)


def with_address(target: Target, facts: MachineFacts, spec_address: str) -> Target:
    """Return a machine with its cluster address; raises RefusedError if it has no such address.

    In order of precedence, that is the third word of its line in the list, the address that the
    spec's `address` selects ("" for none), or its login address.
    """
    if spec_address and not target.has_separate_address:
        target = replace(target, address=resolve_address(spec_address, facts) or target.address)
    if target.address not in facts.addresses:
        raise RefusedError(
            f"{target.name} has no address {target.address}: give the one that it has in the "
            f"cluster's network as the third word of its line (it has {_format_addresses(facts)})"
        )
    return target


def check_owners_address(target: Target, facts: MachineFacts, address: str, file: Path) -> None:
    """Raise RefusedError unless the user's `address` selects this machine's cluster address."""
    if resolve_address(address, facts) != target.address:
        raise RefusedError(
            f"`address: {address}` does not uniquely select {target.address} on {target.name}, "
            f"which has {_format_addresses(facts)}: give it one such address, or take `address` "
            f"out of {file}"
        )


def _format_addresses(facts: MachineFacts) -> str:
    return ", ".join(facts.addresses) or "no IPv4 address"


def common_address(targets: Sequence[Target], facts: FactsByName) -> str:
    """Return the value for the spec's `address` that fits most of these machines.

    It should also match machines that are created later from user-data. A machine that it does not
    match gets its own address in its spec.
    """
    first = next(target for target in targets if target.role == "server")
    interfaces = facts[first.name].interfaces
    subnet = subnet_containing(first.address, interfaces)
    subnets = [str(subnet)] if subnet.prefixlen < 32 else []
    wider = address_for_any_subnet(first.address)
    # The next machine from a provider is hardly ever in the public subnet of the first.
    networks = [wider, *subnets] if is_public(first.address) else [*subnets, wider]
    candidates = [*networks, interface_with_address(first.address, interfaces)]
    if resolve_address(value_types.METADATA_PRIVATE, facts[first.name]) == first.address:
        candidates.insert(0, value_types.METADATA_PRIVATE)

    def count_matches(candidate: str) -> int:
        return sum(resolve_address(candidate, facts[each.name]) == each.address for each in targets)

    allowed = [each for each in candidates if keys.ADDRESS.error_hint(each) is None]
    return max(allowed, key=count_matches)  # the first one, if there is a tie
