"""Finds each service's image: its digest at the registry, and its volumes on a node.

A registry's description of an image does not include its volumes, so a node has to have the image.
One that may run the service pulls it if necessary, which also shows that it can be pulled.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from nodeagent.core.progress import Progress
from nodeagent.laptop.deploy import images
from nodeagent.laptop.deploy.images import Image, ImageContents, RegistryAnswer
from nodeagent.laptop.deploy.specs import ServiceSpec, StackSpecs
from nodeagent.laptop.deploy.target import DeployTarget, ImageRequest, NodeImages
from nodeagent.machine.docker.image_names import registry_of
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.mounts import anonymous_mounts, is_disposable, volume_name

PULL_ATTEMPTS = 2  # each on another node
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}  # as nodes and as images name them


@dataclass
class ImageLookup:
    """Asks about each image once, so that a second call, under the lock, usually asks nothing."""

    stack: StackSpecs
    logins: Mapping[str, str] = field(repr=False)  # by the registry
    target: DeployTarget
    say: Callable[[str], None]
    timeout_s: float  # for a pull
    _answers: dict[str, RegistryAnswer] = field(default_factory=dict)  # by the image's name
    _examined: dict[tuple[str, str], Image] = field(default_factory=dict)  # by service and image

    def find(self, swarm: SwarmListing) -> dict[str, Image]:
        """Return the images by the service's name; raises HostError."""
        self._ask_registries(swarm)
        found, unknown = {}, {}
        for wanted in self.stack.services:
            present = swarm.by_name.get(wanted.name)
            chosen = images.choose(wanted, present, self._answers.get(_name_of(wanted)))
            image = _judge(wanted, present, chosen)
            image = image or self._examined.get((wanted.name, chosen.reference))
            if image is None:
                unknown[wanted.name] = chosen
            else:
                found[wanted.name] = image
        for name, image in self._examine(unknown, swarm).items():
            found[name] = self._examined[name, image.reference] = image
        return found

    def _ask_registries(self, swarm: SwarmListing) -> None:
        """A login is tested even if the image is fixed, since a refused one must not be stored."""
        logins = {}
        for wanted in self.stack.services:
            name = _name_of(wanted)
            login = self.logins.get(registry_of(name), "")
            is_needed = login or images.needs_lookup(wanted, swarm.by_name.get(wanted.name))
            if is_needed and name not in self._answers:
                logins[name] = login
        if logins:
            self._answers |= self.target.ask_registries(logins)

    # -- Asking the nodes

    def _examine(self, unknown: Mapping[str, Image], swarm: SwarmListing) -> dict[str, Image]:
        """Ask one node about an image that can be pulled, and all about one that cannot."""
        if not unknown:
            return {}
        unlisted = self.target.unlisted(swarm.nodes)
        listed = [node for node in swarm.nodes if node.state == "ready" and node not in unlisted]
        nodes = {}
        for position, (name, image) in enumerate(unknown.items()):
            nodes[name] = _by_preference(self.stack.by_name[name], image, listed, swarm, position)
        first = {name: nodes[name][: 1 if _can_pull(unknown[name]) else None] for name in unknown}
        answers = [self._ask(first, unknown, may_pull=False)]
        for attempt in range(PULL_ATTEMPTS):
            missing = {
                name: nodes[name][attempt : attempt + 1]
                for name, image in unknown.items()
                if _can_pull(image) and not _findings(name, answers)
            }
            answers.append(self._ask(missing, unknown, may_pull=True))
        return {
            name: _with_answers(name, image, swarm.by_name.get(name), answers)
            for name, image in unknown.items()
        }

    def _ask(
        self,
        nodes: Mapping[str, Sequence[SwarmNode]],
        chosen: Mapping[str, Image],
        *,
        may_pull: bool,
    ) -> Mapping[str, NodeImages]:
        requests: dict[str, dict[str, ImageRequest]] = {}
        asked = {}
        for name, own in nodes.items():
            for node in own:
                asked[node.name] = node
                request = self._request(self.stack.by_name[name], chosen[name], may_pull=may_pull)
                requests.setdefault(node.name, {})[name] = request
                if may_pull:
                    self.say(Progress.of(name, f"pulling its image on {node.name}"))
        if not requests:
            return {}
        return self.target.examine_images(list(asked.values()), requests, self.timeout_s)

    def _request(self, wanted: ServiceSpec, image: Image, *, may_pull: bool) -> ImageRequest:
        service, is_accepted = wanted.service, image.answer and image.answer.accepts_login
        login = self.logins.get(registry_of(image.reference), "") if is_accepted else ""
        return ImageRequest(
            image=image.reference,
            login=login,
            may_pull=may_pull,
            has_data=_can_have_data(service),
            mounted=[mount.path for mount in service.template.mounts],
            anonymous=[mount.path for mount in anonymous_mounts(service)],
        )


def _name_of(wanted: ServiceSpec) -> str:
    return images.normalized(wanted.service.template.image)


def _can_pull(image: Image) -> bool:
    """Without an answer, the registry was not asked, because the service already has the image."""
    return image.answer.found is not None if image.answer else "@" in image.reference


def _can_have_data(service: SwarmService) -> bool:
    return not (service.is_job or is_disposable(service))


def _judge(wanted: ServiceSpec, present: SwarmService | None, image: Image) -> Image | None:
    """Return the image with all that has to be known about it; None if a node has to be asked."""
    is_kept = present is not None and present.template.image == image.reference
    is_from_registry = is_kept and "@" in image.reference
    answer = image.answer
    if is_from_registry and answer and answer.is_refused and images.needs_lookup(wanted, present):
        return replace(image, obstacle=answer.error)
    if not _can_have_data(wanted.service) and (is_kept or _can_pull(image)):
        return image
    declared = images.declared_volumes(present) if present and is_kept else None
    if present is None or declared is None:
        return None
    # An earlier deployment has checked that the image has no files where it has named a volume.
    sources = {mount.source for mount in present.template.mounts}
    names = {
        volume_name(present.name, each.path) for each in anonymous_mounts(wanted.service, declared)
    }
    return replace(image, contents=ImageContents(declared)) if names <= sources else None


def _by_preference(
    wanted: ServiceSpec,
    image: Image,
    nodes: Sequence[SwarmNode],
    swarm: SwarmListing,
    position: int,
) -> list[SwarmNode]:
    """Begin with the nodes that will probably need the image. New services take turns."""
    present = swarm.by_name.get(wanted.name)
    running_on = swarm.nodes_of(present) if present else []
    architectures = {platform.get("Architecture") for platform in image.platforms}

    def rank(node: SwarmNode) -> tuple[bool, ...]:
        own = node.description.platform.architecture
        return (
            bool(architectures) and architectures.isdisjoint(["", _ARCHITECTURES.get(own, own)]),
            node not in running_on,
            bool(pins.unmet_constraints(wanted.service, node)) or node.availability != "active",
        )

    in_turn = sorted(nodes, key=lambda node: (node.role != "worker", node.name))
    first = position % max(len(in_turn), 1)
    return sorted([*in_turn[first:], *in_turn[:first]], key=rank)


def _findings(name: str, answers: Sequence[Mapping[str, NodeImages]]) -> list[ImageContents]:
    return [each.found[name] for turn in answers for each in turn.values() if name in each.found]


def _with_answers(
    name: str,
    image: Image,
    present: SwarmService | None,
    answers: Sequence[Mapping[str, NodeImages]],
) -> Image:
    """Nodes may have different images with one tag, so their volumes are combined."""
    is_kept = present is not None and present.template.image == image.reference
    found = _findings(name, answers)
    if found:
        volumes = tuple(sorted({path for each in found for path in each.volumes}))
        filled = tuple(sorted({path for each in found for path in each.filled}))
        lacking = [node for node, each in answers[0].items() if name not in each.found]
        lacking = [] if _can_pull(image) else lacking
        return replace(image, contents=ImageContents(volumes, filled), lacking=lacking)
    if is_kept and not (image.answer and image.answer.is_refused):
        return image
    errors = [each.errors.get(name, "") for turn in answers for each in turn.values()]
    errors.insert(0, image.answer.error if image.answer else "")
    return replace(image, obstacle=next(filter(None, errors), "no listed node has answered"))
