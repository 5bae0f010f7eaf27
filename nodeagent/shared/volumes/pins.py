"""The constraint that pins a service to its volume, and the other constraints that may conflict."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.machine.swarm.nodes import NODE_LABELS, Constraint, SwarmNode, parse_constraints
from nodeagent.machine.swarm.services import SwarmService, data_name
from nodeagent.shared.backups import holds
from nodeagent.shared.backups.backup_volumes import named_volumes, single_volumes
from nodeagent.shared.records.volume_records import LOCATION_PREFIX, location_constraint
from nodeagent.shared.volumes.mounts import is_concurrent, local_mounts

MAX_CHOICES = 5  # nodes that are offered
LIMIT_OPTION = "--replicas-max-per-node=1"


def is_among(pin: str, constraints: Iterable[str]) -> bool:
    """Whether a pin is one of these constraints, which the owner may have written with spaces."""
    return not missing([pin], constraints)


def missing(wanted: Iterable[str], constraints: Iterable[str]) -> list[str]:
    """Return the wanted pins that are not among these constraints."""
    present = {each.replace(" ", "") for each in constraints}
    return [pin for pin in wanted if pin not in present]


def has_pin(service: SwarmService, volume: str) -> bool:
    names = [volume, *(each for each in spelled_sources(service) if data_name(each) == volume)]
    return any(is_among(location_constraint(it), service.template.constraints) for it in names)


def spelled_sources(service: SwarmService) -> list[str]:
    """Return the paths with extra slashes or dots, of which 0.7.0 made labels as they were."""
    spelled = [(mount.source.rstrip("/"), mount.data_name) for mount in service.template.mounts]
    return [source for source, name in spelled if source != name]


def lacks_limit(service: SwarmService) -> bool:
    """Whether a pinned service still needs `max_replicas_per_node: 1`.

    The pin puts all of its tasks on one node, so that scaling it up would start a second writer.
    With `start-first`, the limit would keep the new task of every update pending.
    """
    has_limit = service.template.max_replicas_per_node > 0
    return is_sole_writer(service) and not has_limit and service.update_order != "start-first"


def is_sole_writer(service: SwarmService) -> bool:
    """Whether a service has replicas that write to local data, and must not do so together."""
    is_writer = any(not mount.is_read_only for mount in local_mounts(service))
    return service.is_replicated and is_writer and not is_concurrent(service)


def suitable_nodes(services: Sequence[SwarmService], nodes: Iterable[SwarmNode]) -> list[str]:
    """Return the ready nodes on which all these services could run, if they were not held."""
    return sorted(
        node.name
        for node in nodes
        if node.state == "ready" and not any(commands_to_admit(each, node) for each in services)
    )


def unmet_constraints(service: SwarmService, node: SwarmNode) -> list[Constraint]:
    """Return the owner's constraints that a node would not meet even if it had the volumes."""
    names = (*named_volumes(service), *spelled_sources(service))
    ours = {holds.constraint(service.name), *map(location_constraint, names)}
    return [
        each
        for each in parse_constraints(service.template)
        if not each.is_met_by(node) and each.text.replace(" ", "") not in ours
    ]


def pin_command(service: SwarmService, unmet: Iterable[Constraint], pin: str, *options: str) -> str:
    """Return the command that replaces these constraints with `pin`, which may be ""."""
    words = [word for each in unmet for word in ("--constraint-rm", each.text)]
    if pin and pin not in service.template.constraints:
        words += ["--constraint-add", pin]
    if pin and lacks_limit(service):
        words.append(LIMIT_OPTION)
    return update_command(service.name, *words, *options)


def update_command(service: str, *options: str) -> str:
    return shell_command("docker", "service", "update", "--detach", *options, service)


def one_writer_options(service: SwarmService) -> list[str]:
    """Return the options of `docker service update` that leave a service one task on its node."""
    options = ["--update-order=stop-first"] if service.update_order == "start-first" else []
    return options if service.is_global else [*options, "--replicas=1", LIMIT_OPTION]


def commands_to_gather(service: SwarmService, unmet: Iterable[Constraint], pin: str) -> list[str]:
    """Return the commands that bring all tasks of a service to its volume, without two writers.

    When it is scaled down, the Swarm may stop the task on the volume and start another one there at
    the same time. So replicas that must not share the volume all stop first.
    """
    if service.replicas <= 1 or not is_sole_writer(service):
        return [pin_command(service, unmet, pin)]
    name = service.name
    states = shell_command("docker", "service", "ps", "--format", "{{.CurrentState}}", name)
    return [
        shell_command("docker", "service", "scale", "--detach", f"{name}=0"),
        f"while {states} | grep -qE '^(Running|Starting)'; do sleep 1; done",
        pin_command(service, unmet, pin, "--replicas=1"),
    ]


def stack_file_advice(service: str, replaced: Sequence[str], pin: str) -> str:
    change = f"replace the constraint {' and '.join(replaced)} with" if replaced else "add"
    return one_line(f"in the stack file of {service}, {change} this constraint: {pin}")


def commands_to_admit(service: SwarmService, node: SwarmNode) -> list[str]:
    """Return the commands that allow a service to run on the node with its volumes.

    The pin of another service's volume is no obstacle, because that volume comes along.
    """
    commands, others = [], []
    for each in unmet_constraints(service, node):
        if each.key.startswith(f"{NODE_LABELS}{LOCATION_PREFIX}") and each.wants_equal:
            continue
        if each.key.startswith(NODE_LABELS) and each.wants_equal:
            label = f"{each.key.removeprefix(NODE_LABELS)}={each.value}"
            commands.append(_update_node(node, "--label-add", label))
        else:
            others.append(each)
    if others:
        pin = "".join(map(location_constraint, single_volumes(service)[:1]))
        commands.append(pin_command(service, others, pin))
    if node.availability != "active":
        commands.append(_update_node(node, "--availability", "active"))
    return commands


def _update_node(node: SwarmNode, *options: str) -> str:
    return shell_command("docker", "node", "update", *options, node.reference)
