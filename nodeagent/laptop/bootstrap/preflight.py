"""Preflight checks, with which `bootstrap` refuses unsuitable machines before it changes any.

Each refusal ends with advice, which tests/unit/laptop/bootstrap/test_bootstrap_advice.py follows.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.advice import Fix
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.laptop.bootstrap.machine_facts import FactsByName, MachineFacts, top_level_value
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.docker.dockerd import MIN_ENGINE_VERSION, major_minor
from nodeagent.machine.release.release_file import python_problem, release_processor
from nodeagent.shared.engine_packages import PACKAGE_BY_SOURCE, SETTING, Source, source_of
from nodeagent.shared.engine_upgrade import UPGRADE_IN_PLACE
from nodeagent.spec.keys import Cluster
from nodeagent.spec.value_types import NODE_NAME_PATTERN

CONSUL_PORTS = (8300, 8301, 8500, 8503, 8600)
MIN_LINUX_FOR_CLOSED_PORTS = (5, 13)  # the first with nftables tables that a process owns


def check_machines(targets: Sequence[Target], facts: FactsByName) -> None:
    """Refuse an old Python, and a machine that is listed twice."""
    for target in targets:
        if problem := python_problem(facts[target.name].python):
            raise RefusedError(f"{target.name} {problem}")
    for one, other in itertools.combinations(targets, 2):
        if facts[one.name] == facts[other.name]:
            raise RefusedError(
                f"{one.name} and {other.name} are the same machine: correct the address of one, "
                "or take it out of the list"
            )


def check_docker(
    targets: Sequence[Target], facts: FactsByName, servers: Collection[str], directory: Path
) -> None:
    """Refuse a new machine whose Docker the agent would reject only after changing the machine.

    `servers` are the cluster addresses of the running servers.
    """
    for target in targets:
        name, docker = target.name, facts[target.name].docker
        if docker.is_snap:
            commands = ("snap stop --disable docker", "apt-get install --yes docker.io")
            fix = " && ".join(map(target.login.command_line, commands))
            raise RefusedError(
                [
                    f"{name} has the docker snap, which takes no options from {paths.DAEMON_JSON}. "
                    "This stops its containers, leaves their data in /var/snap/docker, and "
                    "installs the distribution's Docker:",
                    Fix(fix),
                ]
            )
        if not (docker.is_installed or docker.can_be_installed):
            raise RefusedError(f"{name} has neither Docker nor apt: install Docker Engine there")
        if docker.version and major_minor(docker.version) < MIN_ENGINE_VERSION:
            major, minor = MIN_ENGINE_VERSION
            raise RefusedError(
                [
                    f"{name} has Docker Engine {docker.version}, and needs {major}.{minor} or "
                    "newer. To upgrade it, run this there as root:",
                    Fix(UPGRADE_IN_PLACE),
                ]
            )
        if docker.is_in_swarm and not set(docker.managers) & set(servers):
            adopt = shell_command("nodeagent", "adopt", "NAME" if servers else directory, "MANAGER")
            raise RefusedError(
                [
                    f"{name} is in a Swarm already, and is left as it is. To take that Swarm over "
                    "with its services, name one of its managers:",
                    Fix(adopt),
                    "To take this machine out of it, which stops its tasks, and ends that Swarm "
                    "if it is the last manager:",
                    Fix(target.login.command_line("docker swarm leave --force")),
                ]
            )


def check_consul_ports(name: str, used: Collection[int], cluster: Cluster, location: str) -> None:
    """Refuse a new machine on which Consul could not listen; the fix names `location`."""
    offset = cluster.consul.port_offset or 0
    if taken := set(used).intersection(port + offset for port in CONSUL_PORTS):
        raise RefusedError(
            f"port {min(taken)} is taken on {name}: stop the program that has it, or for a new "
            f"cluster set consul.port_offset to {offset + 1000} and swarm.mode to native in "
            f"{location}"
        )


def describe_changes(
    targets: Sequence[Target],
    facts: FactsByName,
    cluster: Cluster,
    chosen: Mapping[str, Source],
    default: Source,
) -> Iterator[str]:
    """Yield the planned changes to the new machines, grouping machines with the same changes.

    A machine's source of Docker is the one that the user has `chosen` for it, or else `default`.
    """
    names_by_change: dict[str, list[str]] = {}
    for target in targets:
        change = _describe_change(facts[target.name], chosen.get(target.name), default)
        names_by_change.setdefault(change, []).append(target.name)
    for change, names in names_by_change.items():
        yield f"{', '.join(names)}: {change}"
    if cluster.ports.is_cluster_closed:
        yield "The cluster's own ports will answer only its nodes."
    else:
        yield "The cluster's own ports will be open to anyone that your firewall admits."
    if cluster.ports.public is not None:
        yield "Of the ports that containers publish, only those in ports.public will answer others."


def _describe_change(machine: MachineFacts, chosen: Source | None, default: Source) -> str:
    docker = machine.docker
    if not docker.is_installed:
        source = chosen or default
        origin = " in Docker's apt repository" if source == "docker" else ""
        package = PACKAGE_BY_SOURCE[source]
        change = f"will get nodeagent, Consul, and Docker from the package {package}{origin}"
    else:
        words = ["Docker", docker.version, f"({docker.package})" if docker.package else ""]
        change = f"will get nodeagent and Consul; {' '.join(filter(None, words))} "
        if machine.baked:
            change += "restarts only if its image was baked with other options"
        else:
            change += (
                "restarts with new options" if docker.is_running else "starts with new options"
            )
    if docker.containers:
        change += f", and its running containers ({docker.containers}) stop for that"
    if chosen and source_of(docker.package) not in (None, chosen):
        change += f"; the next push replaces {docker.package}, because {SETTING} is {chosen}"
    return f"{change}; ufw gets rules for the cluster" if machine.has_ufw else change


def check_rehearsal(targets: Sequence[Target], facts: FactsByName, *, is_rehearsal: bool) -> None:
    """Refuse to mix nodes of a cluster and of its rehearsal, which share a name and keys."""
    for target in targets:
        spec = facts[target.name].spec
        if spec and is_rehearsal != (top_level_value(spec, "rehearsal").lower() == "true"):
            of_what = "the cluster itself" if is_rehearsal else "a rehearsal"
            raise RefusedError(
                f"{target.name} is a node of {of_what}: list a new machine in its place"
            )


def check_addresses_differ(targets: Sequence[Target]) -> None:
    for one, other in itertools.combinations(targets, 2):
        if one.address == other.address:
            raise RefusedError(
                f"{one.name} and {other.name} both have {one.address}: give each one that only it "
                "has as the third word of its line"
            )


def check_nftables(targets: Sequence[Target], facts: FactsByName, spec_location: str) -> None:
    """Refuse a machine that cannot close the cluster's ports; the fix names `spec_location`."""
    for target in targets:
        machine = facts[target.name]
        if machine.linux < MIN_LINUX_FOR_CLOSED_PORTS:
            major, minor = MIN_LINUX_FOR_CLOSED_PORTS
            lack, fix = f"Linux {major}.{minor} or newer", "create it from a newer image"
        elif not machine.can_have_nft:
            lack, fix = "/usr/sbin/nft", "install the package nftables there"
        else:
            continue
        raise RefusedError(
            f"{target.name} needs {lack} to close the cluster's ports: {fix}, or create a firewall "
            f"and set ports.cluster to open in {spec_location}"
        )


def check_host_names(new_targets: Sequence[Target], facts: FactsByName) -> None:
    """Refuse duplicate or invalid host names, with which a node would never become ready.

    The user has to change them, because /etc/hosts, mail and certificates may depend on them.
    """
    counts = Counter(machine.hostname for machine in facts.values())
    node_names = {machine.hostname for machine in facts.values() if machine.is_node}
    problems = []
    commands = []
    for target in new_targets:
        hostname = facts[target.name].hostname
        if hostname == target.name.lower() and hostname not in node_names:
            continue  # the other machines with this name have to be renamed
        if counts[hostname] == 1 and re.fullmatch(NODE_NAME_PATTERN, hostname):
            continue
        problems.append(f"{target.name} is called {hostname!r}")
        name = "NAME" if target.name.lower() in node_names else target.name
        commands.append(
            target.login.command_line(shell_command("hostnamectl", "set-hostname", name))
        )
    if problems:
        raise RefusedError(
            f"{', '.join(problems)}, and each node needs a host name of its own, of letters, "
            f"digits and dashes:",
            " && ".join(commands),
        )


def check_processors(targets: Sequence[Target], facts: FactsByName, server: Target | None) -> None:
    """Refuse mixed architectures: all machines get the same binary, from here or from a server."""
    first = server or min(targets, key=lambda each: each.role)
    processor = facts[first.name].processor
    others = [target.name for target in targets if facts[target.name].processor != processor]
    if others:
        raise RefusedError(
            f"{first.name} has a different architecture ({processor}) from {', '.join(others)}, "
            "and bootstrap gives all machines the same binary: take those out of the list, and "
            "install them by hand"
        )


def check_processor(name: str, processor: str, program: Path) -> None:
    """Refuse a machine if the release file is for another architecture."""
    if release_processor(program) not in ("", processor):
        raise RefusedError(
            f"{name} has a different architecture ({processor}) from {program.name}: "
            "specify the matching file with --program"
        )


def check_wireguard(
    cluster: Cluster, targets: Sequence[Target], facts: FactsByName, spec_location: str
) -> None:
    """Refuse a machine that cannot encrypt as the cluster does; the fix names `spec_location`."""
    if not cluster.network.is_encrypted:
        return
    for target in targets:
        if lack := _missing_for_wireguard(facts[target.name]):
            raise RefusedError(
                f"{target.name} {lack}: create it from another image. To send the containers' "
                f"traffic unencrypted instead, set network.encryption to off in {spec_location}"
            )


def _missing_for_wireguard(machine: MachineFacts) -> str:
    if not machine.has_wireguard:
        return "has no WireGuard in its kernel"
    if machine.linux < MIN_LINUX_FOR_CLOSED_PORTS:
        return "has a Linux before {}.{}".format(*MIN_LINUX_FOR_CLOSED_PORTS)
    return "" if machine.can_have_nft else "has neither nftables nor apt"
