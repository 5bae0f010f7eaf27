"""The facts that `bootstrap` collects on each machine, and the choice of cluster addresses."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from ipaddress import IPv4Interface
from pathlib import Path
from typing import get_args

import yaml

from nodeagent.core import file_limits, json_records, json_text
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, RefusedError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.bootstrap import on_node
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.model import Interface, short_hostname
from nodeagent.machine.ssh.remote_script import script_for
from nodeagent.spec import document, keys, value_types
from nodeagent.spec.address import (
    address_for_any_subnet,
    find_address,
    interface_with_address,
    is_public,
    subnet_containing,
)
from nodeagent.spec.spec import Role

INSPECT_SCRIPT = script_for(on_node.machine_facts)
MAX_PORT = 65535


@frozen_dataclass
class DockerFacts:
    """The state of a machine's Docker Engine before the installation."""

    is_installed: bool = False
    can_be_installed: bool = True
    version: str = ""  # "": unknown
    package: str = ""  # "": not from a known package
    is_snap: bool = False
    is_running: bool = False
    containers: int = 0  # running containers
    container_names: tuple[str, ...] = ()  # of those, without a Swarm's tasks; () on a Swarm's node
    auto_removed: tuple[str, ...] = ()  # of those, the ones that were started with --rm
    has_stopped: bool = False  # an earlier run has recorded containers, and not started them yet
    is_in_swarm: bool = False
    managers: tuple[str, ...] = ()  # the addresses of that Swarm's managers
    vxlan_port: int = 0  # that Swarm's; only a manager knows it


@frozen_dataclass
class MachineFacts:
    """What must be known about a machine before anything is changed on it."""

    interfaces: tuple[Interface, ...]
    private_address: str  # from the provider's metadata; "" unless the machine has that address
    processor: str  # as `uname -m` has it
    python: tuple[int, int]
    linux: tuple[int, int]
    can_have_nft: bool  # it has nft, or apt to install it
    hostname: str  # in the form that names a node, regardless of the list; may be invalid
    baked: str  # the text of paths.BAKED; "": it is not from a baked image
    spec: str = field(repr=False)  # the text of paths.SPEC; "": it is not a node
    lacks_packages: bool = False  # nodeagent is installed, but apt did not finish successfully
    has_wireguard: bool = False  # in its kernel
    has_ufw: bool = False  # and it is on
    # These change from one moment to the next, so they do not tell two machines apart.
    ports: frozenset[int] = field(default=frozenset(), compare=False)  # on which something listens
    has_firewall: bool = field(default=False, compare=False)  # a local rule can drop packets
    is_booting: bool = field(default=False, compare=False)  # cloud-init has not ended
    is_unused: bool = field(default=False, compare=False)  # nodeagent has no data of a Swarm there
    docker: DockerFacts = field(default=DockerFacts(), compare=False)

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


def parse_facts(name: str, output: str) -> MachineFacts:
    """Parse the output of `INSPECT_SCRIPT`; raises HostError if it is anything else."""
    try:
        answer = json_text.parse(output)
        interfaces = tuple(
            Interface(
                one_line(_expect_string(interface_name)[:15]),
                str(IPv4Interface(_expect_string(address))),
            )
            for interface_name, address in answer["interfaces"]
        )
        private_address = _expect_string(answer["private_address"])
        return MachineFacts(
            interfaces=interfaces,
            private_address=private_address
            if interface_with_address(private_address, interfaces)
            else "",
            processor=_expect_name(answer["processor"]),
            python=_major_and_minor(answer["python"]),
            linux=_major_and_minor(answer["linux"]),
            can_have_nft=answer["can_have_nft"] is True,
            hostname=short_hostname(one_line(_expect_string(answer["hostname"])[:64])),
            baked=_expect_string(answer["baked"]),
            spec=_expect_string(answer["spec"]),
            lacks_packages=answer.get("lacks_packages") is True,
            has_wireguard=answer.get("has_wireguard") is True,
            has_ufw=answer.get("has_ufw") is True,
            has_firewall=answer.get("has_firewall") is True,
            ports=frozenset(map(int, answer.get("ports", ()))),
            is_booting=answer.get("is_booting") is True,
            is_unused=answer.get("is_unused") is True,
            docker=_parse_docker(answer.get("docker", {})),
        )
    except (ValueError, TypeError, KeyError) as error:
        raise HostError("inspect", name, f"unclear answer: {output[:200]}") from error


def _parse_docker(answer: object) -> DockerFacts:
    docker = json_records.parse(DockerFacts, json.dumps(answer))
    if docker is None or not 0 <= docker.vxlan_port <= MAX_PORT:
        raise ValueError("no facts of Docker")
    return replace(
        docker, version=one_line(docker.version[:64]), package=_expect_name(docker.package)
    )


def _major_and_minor(numbers: Sequence[str | int]) -> tuple[int, int]:
    major, minor = numbers
    return int(major), int(minor)


def _expect_string(value: object) -> str:
    """Return a string unchanged; raises TypeError for anything else."""
    if not isinstance(value, str):
        raise TypeError("not a text")
    return value


def _expect_name(text: str) -> str:
    """Return a short, simple name unchanged; raises ValueError for anything else."""
    if not re.fullmatch(r"[\w./-]{0,64}", text, re.ASCII):
        raise ValueError("not a word")
    return text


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
