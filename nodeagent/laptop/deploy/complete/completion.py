"""The third stage of `deploy`: adds to a stack's specs what its images and mounts imply."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.redaction import redact
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.complete.anonymous_volumes import with_named_volumes
from nodeagent.laptop.deploy.complete.images import Image
from nodeagent.laptop.deploy.complete.local_volumes import check_local_volumes
from nodeagent.laptop.deploy.refusal import (
    FREE_SPACE,
    Refusal,
    describe_full_disk,
    how_to_pull,
    refusal_error,
)
from nodeagent.laptop.deploy.specs import (
    MANAGER_CONSTRAINT,
    ServiceSpec,
    StackSpecs,
    mounts_engine_socket,
)
from nodeagent.machine.docker.image_names import registry_of
from nodeagent.machine.swarm.nodes import parse_constraints
from nodeagent.machine.swarm.services import short_image, with_constraints
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.mounts import has_data


def complete(
    stack: StackSpecs,
    chosen: Mapping[str, Image],
    swarm: SwarmListing,
    command: Sequence[str],
    *,
    is_rollback: bool,
) -> StackSpecs:
    """Return the stack that is planned; raises RefusedError if an image cannot be used as it is."""
    advice = how_to_pull(command, is_rollback=is_rollback)
    refusals = [*_refuse_images(stack, chosen), *_refuse_withdrawn(stack, chosen, swarm, advice)]
    stack, undecided = with_named_volumes(stack, chosen, swarm, is_rollback=is_rollback)
    volume_notes, unchosen = check_local_volumes(stack, chosen, swarm)
    if refusals or undecided or unchosen:
        raise refusal_error(stack.name, [*refusals, *undecided, *unchosen])
    services, notes = [], [*stack.notes, *volume_notes]
    for wanted in stack.services:
        present = swarm.by_name.get(wanted.name)
        has_it = present is not None and MANAGER_CONSTRAINT in present.template.constraints
        if not _needs_manager(wanted, swarm) or (is_rollback and not has_it):
            services.append(wanted)
            continue
        constraints = [*wanted.service.template.constraints, MANAGER_CONSTRAINT]
        services.append(replace(wanted, spec=with_constraints(wanted.service, constraints)))
        if not has_it:
            notes.append(f"{wanted.name} runs on a manager, because it mounts Docker's socket.")
    return replace(stack, services=services, notes=notes)


def _needs_manager(wanted: ServiceSpec, swarm: SwarmListing) -> bool:
    """A worker's Engine knows only its own containers. The file's constraints may choose one."""
    service = wanted.service
    if service.is_global or not mounts_engine_socket(service):
        return False
    if any(each.key == "node.role" for each in parse_constraints(service.template)):
        return False
    allowed = [node for node in swarm.nodes if not pins.unmet_constraints(service, node)]
    return any(node.role == "manager" for node in allowed)


def _refuse_withdrawn(
    stack: StackSpecs, chosen: Mapping[str, Image], swarm: SwarmListing, advice: Sequence[Line]
) -> Iterator[Refusal]:
    """A service with data is placed on a node that has the image. Others may start anywhere."""
    for wanted in (each for each in stack.services if chosen[each.name].is_withdrawn):
        image, service = chosen[wanted.name], wanted.service
        allowed = [node.name for node in swarm.nodes if not pins.unmet_constraints(service, node)]
        lacking = [] if has_data(service) else [name for name in allowed if name in image.lacking]
        full = [name for name in image.full_disks if image.obstacle or name in lacking]
        if full:
            reference = short_image(image.reference)
            message = describe_full_disk(reference, full[0], image.full_disks[full[0]])
            yield Refusal(wanted.problem(message), [FREE_SPACE])
        elif image.obstacle or lacking:
            message = (
                f"it would keep the image {short_image(image.reference)}, which its registry no "
                f"longer has, and neither does {lacking[0] if lacking else 'any node'}"
            )
            yield Refusal(wanted.problem(message), advice)


def _refuse_images(stack: StackSpecs, chosen: Mapping[str, Image]) -> Iterator[Refusal]:
    reported = set()
    for wanted in stack.services:
        image, name = chosen[wanted.name], images.name_of(wanted)
        if not image.obstacle or image.is_withdrawn or name in reported:
            continue
        reported.add(name)
        registry, words = registry_of(name), redact(image.obstacle[:500]).rstrip(".\n")
        advice: list[Line] = [
            "Deploy again when that is fixed, or load the image on the listed nodes."
        ]
        if image.full_disks:
            message, advice = describe_full_disk(name, *min(image.full_disks.items())), [FREE_SPACE]
        elif image.answer and image.answer.is_refused:
            message = f"{registry} refuses the image {name}: {words}"
            advice = ["Check its name and its tag. If it is private, log in again:"]
            advice.append(Fix(shell_command("docker", "login", registry)))
        elif image.answer and image.answer.found is None:
            message = f"no node has the image {name}, and {registry} does not answer: {words}"
        else:
            message = f"no node could pull the image {name}: {words}"
        yield Refusal(wanted.problem(message), advice)
