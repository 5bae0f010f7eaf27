"""Finds each service's image: its digest at the registry, and its volumes on a node.

A registry's description of an image does not include its volumes, so a node has to have the image.
One that may run the service pulls it if necessary, which also shows that it can be pulled.

An image that declares a volume is usually a database. Its service keeps the digest that the tag has
had so far, so that a deployment of something else neither restarts nor upgrades it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from nodeagent.core.progress import Progress
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.complete.images import Image
from nodeagent.laptop.deploy.complete.kept_images import EarlierImage, EarlierImages
from nodeagent.laptop.deploy.complete.local_volumes import mounts_all
from nodeagent.laptop.deploy.on_node import RegistryAnswer
from nodeagent.laptop.deploy.specs import ServiceSpec, StackSpecs
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.machine.docker.data_on_node import ImageContents, ImageRequest, NodeImages
from nodeagent.machine.docker.image_names import registry_of, repository_of
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import anonymous_mounts, is_disposable, volume_name

PULL_ATTEMPTS = 2  # each on another node


def ask_registries(
    services: Iterable[ServiceSpec],
    swarm: SwarmListing,
    logins: Mapping[str, str],
    target: DeployTarget,
    answers: dict[str, RegistryAnswer],
) -> None:
    """Add the answers that are missing.

    A login is tested even if the image is fixed, since a refused one must not be stored.
    """
    asked = {}
    for wanted in services:
        name = images.name_of(wanted)
        login = logins.get(registry_of(name), "")
        is_needed = login or images.needs_lookup(wanted, swarm.by_name.get(wanted.name))
        if is_needed and name not in answers:
            asked[name] = login
    if asked:
        answers |= target.ask_registries(asked)


@dataclass
class ImageLookup:
    """Asks about each image once, so that a second call, under the lock, usually asks nothing."""

    stack: StackSpecs
    logins: Mapping[str, str] = field(repr=False)  # by the registry
    target: DeployTarget
    keys: KvKeys
    say: Callable[[str], None]
    timeout_s: float  # for a pull
    answers: dict[str, RegistryAnswer] = field(default_factory=dict)  # by the image's name
    is_rollback: bool = False
    _examined: dict[tuple[str, str], Image] = field(default_factory=dict)  # by service and image
    #: What each node has answered about an earlier image, by `_key_of` it.
    _earlier: dict[str, list[ImageContents]] = field(default_factory=dict)
    _last: tuple[SwarmListing, dict[str, Image]] | None = None

    def find(self, swarm: SwarmListing) -> dict[str, Image]:
        """Return the images by the service's name; raises HostError."""
        if self._last is None or self._last[0] is not swarm:
            self._last = swarm, self._find(swarm)
        return self._last[1]

    def examined(self, names: Collection[str], swarm: SwarmListing) -> dict[str, ImageContents]:
        """Return all about these services' images, as far as a node answers; raises HostError."""
        chosen = {name: self.find(swarm)[name] for name in names}
        unknown = {
            name: replace(image, contents=None)
            for name, image in chosen.items()
            if image.contents is None or image.contents.health_check is None
        }
        chosen |= self._examine(unknown, swarm)
        return {name: image.contents for name, image in chosen.items() if image.contents}

    def _find(self, swarm: SwarmListing) -> dict[str, Image]:
        ask_registries(self.stack.services, swarm, self.logins, self.target, self.answers)
        chosen = {}
        for wanted in self.stack.services:
            answer = self.answers.get(images.name_of(wanted))
            chosen[wanted.name] = images.choose(wanted, swarm.by_name.get(wanted.name), answer)
        chosen |= self._kept(chosen, swarm)
        found, unknown = {}, {}
        for name, image in chosen.items():
            if judged := _judge(self.stack.by_name[name], swarm.by_name.get(name), image):
                found[name] = judged
            else:
                unknown[name] = image
        return found | self._examine(unknown, swarm)

    # -- Keeping an earlier image

    def _kept(self, chosen: Mapping[str, Image], swarm: SwarmListing) -> dict[str, Image]:
        """Return the images that replace those which the registries have for the tags now."""
        earlier = self._earlier_images(chosen, swarm)
        references = {
            name: self._reference_to_keep(self.stack.by_name[name], earlier[name])
            for name in self._keeping(earlier, chosen, swarm)
        }
        # A node that starts such a service may have to pull the earlier digest.
        unconfirmed = {}
        for name, reference in references.items():
            wanted, present = self.stack.by_name[name], swarm.by_name.get(name)
            is_starting = wanted.service.is_job or not _has_image(present, reference)
            if is_starting and "@" in reference and self._newer_digest(wanted, reference):
                unconfirmed[name] = images.normalized(reference)
        if unasked := set(unconfirmed.values()).difference(self.answers):
            logins = {each: self.logins.get(registry_of(each), "") for each in sorted(unasked)}
            self.answers |= self.target.ask_registries(logins)
        kept = {}
        for name, reference in references.items():
            wanted = self.stack.by_name[name]
            answer = self.answers[unconfirmed.get(name) or images.name_of(wanted)]
            newer = self._newer_digest(wanted, reference)
            if "@" in reference or _can_have_data(wanted.service):
                kept[name] = _kept_image(reference, earlier[name], answer, newer)
        return kept

    def _earlier_images(
        self, chosen: Mapping[str, Image], swarm: SwarmListing
    ) -> dict[str, EarlierImage]:
        """Return them for the services whose deployment depends on whether they are kept."""
        earlier = EarlierImages(self.stack, swarm, {})
        if earlier.needs_records:
            locations = self.target.read_records(Locations(swarm, self.keys, {}))
            earlier = replace(earlier, records=locations.history.volumes)
        found = {}
        for wanted in self.stack.services:
            image, before = chosen[wanted.name], earlier.of(wanted)
            if before is None or not images.needs_lookup(wanted, swarm.by_name.get(wanted.name)):
                continue
            is_refused = image.answer and image.answer.is_refused and "@" in before.reference
            is_other = images.normalized(before.reference) != images.normalized(image.reference)
            if is_refused or is_other:
                found[wanted.name] = before
        return found

    def _keeping(
        self, earlier: Mapping[str, EarlierImage], chosen: Mapping[str, Image], swarm: SwarmListing
    ) -> list[str]:
        """Return the services that keep their earlier images.

        If no node has such an image any more, it is assumed to declare what its successor does.
        """
        self._ask_about_earlier(earlier.values(), swarm)
        keeping, unknown = [], {}
        for name, before in earlier.items():
            declared = self._declared_by(before)
            if declared or self.stack.by_name[name].pull_policy == "missing":
                keeping.append(name)
            elif declared is None:
                unknown[name] = chosen[name]
        for name, successor in self._examine(unknown, swarm).items():
            if successor.contents and successor.contents.volumes:
                keeping.append(name)
        return keeping

    def _declared_by(self, earlier: EarlierImage) -> tuple[str, ...] | None:
        if found := self._earlier.get(_key_of(earlier)):
            return tuple(path for each in found for path in each.volumes)
        return images.declared_volumes(earlier.service) if earlier.service else None

    def _ask_about_earlier(self, earlier: Collection[EarlierImage], swarm: SwarmListing) -> None:
        """Ask the nodes that have run each image, or else all. None of them pulls it."""
        unknown = {_key_of(each): each for each in earlier if self._declared_by(each) is None}
        requests: dict[str, dict[str, ImageRequest]] = {}
        listed = self._listed_nodes(swarm)
        for key in unknown.keys() - self._earlier.keys():
            self._earlier[key] = []
            service = unknown[key].service
            nodes = [swarm.node_of(task) for task in swarm.tasks_of(service)] if service else []
            running_on = swarm.nodes_of(service) if service else []
            request = ImageRequest(unknown[key].reference, service=service.name if service else "")
            for node in running_on or [each for each in nodes if each in listed] or listed:
                requests.setdefault(node.name, {})[key] = request
        if asked := [node for node in listed if node.name in requests]:
            for answer in self.target.examine_images(asked, requests, self.timeout_s).values():
                for key, contents in answer.found.items():
                    self._earlier[key].append(contents)

    def _reference_to_keep(self, wanted: ServiceSpec, earlier: EarlierImage) -> str:
        """Add the digest to a tag, since a node pulls a tag again whenever it starts a task."""
        if "@" in earlier.reference:
            return earlier.reference
        tag = images.name_of(wanted)
        found = [_digests_of(tag, each) for each in self._earlier.get(_key_of(earlier), ())]
        digests, current = set.intersection(*found or [set()]), self.answers[tag].digest
        if not digests:
            return earlier.reference
        return f"{tag}@{current if current in digests else min(digests)}"

    def _newer_digest(self, wanted: ServiceSpec, reference: str) -> str:
        current = self.answers[images.name_of(wanted)].digest
        return "" if reference.endswith(f"@{current}") else current

    # -- Asking the nodes

    def _listed_nodes(self, swarm: SwarmListing) -> list[SwarmNode]:
        unlisted = self.target.unlisted(swarm.nodes)
        return [node for node in swarm.nodes if node.state == "ready" and node not in unlisted]

    def _examine(self, chosen: Mapping[str, Image], swarm: SwarmListing) -> dict[str, Image]:
        keys = {name: (name, image.reference) for name, image in chosen.items()}
        unknown = {name: chosen[name] for name in chosen if keys[name] not in self._examined}
        for name, image in self._examine_on_nodes(unknown, swarm).items():
            self._examined[keys[name]] = image
        return {name: self._examined[keys[name]] for name in chosen}

    def _examine_on_nodes(
        self, unknown: Mapping[str, Image], swarm: SwarmListing
    ) -> dict[str, Image]:
        """Ask one node about an image that can be pulled, and all about one that cannot."""
        if not unknown:
            return {}
        listed, nodes = self._listed_nodes(swarm), {}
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
        replacing = [volume.target for volume in wanted.local_volumes]
        return ImageRequest(
            image=image.reference,
            login=login,
            may_pull=may_pull,
            has_data=_can_have_data(service) or bool(replacing),
            mounted=[mount.path for mount in service.template.mounts],
            anonymous=[*(mount.path for mount in anonymous_mounts(service)), *replacing],
            compared_service=service.name if _is_local_tag(image) and not self.is_rollback else "",
        )


def _key_of(earlier: EarlierImage) -> str:
    """Without a digest, each service may run another image."""
    if "@" in earlier.reference or earlier.service is None:
        return earlier.reference
    return earlier.service.name


def _digests_of(tag: str, contents: ImageContents) -> set[str]:
    repository = repository_of(tag)
    own = [each for each in contents.pulled_as if repository_of(each) == repository]
    return {each.partition("@")[2] for each in own}


def _kept_image(reference: str, earlier: EarlierImage, answer: RegistryAnswer, newer: str) -> Image:
    platforms = images.platforms_in(answer) if reference.endswith(f"@{answer.digest}") else []
    if earlier.service and _has_image(earlier.service, reference):
        platforms = [each.data for each in earlier.service.template.platforms]
    return Image(reference, platforms, answer, is_kept=True, newer_digest=newer)


def _has_image(present: SwarmService | None, reference: str) -> bool:
    return present is not None and present.template.image == reference


def _can_pull(image: Image) -> bool:
    """Without an answer, the registry was not asked, because the service already has the image."""
    if image.is_kept and "@" not in image.reference:
        return False  # that would replace it
    return image.answer.found is not None if image.answer else "@" in image.reference


def _is_local_tag(image: Image) -> bool:
    """Whether each node runs whatever image it has under that tag."""
    return "@" not in image.reference and not image.newer_digest


def _can_have_data(service: SwarmService) -> bool:
    return not (service.is_job or is_disposable(service))


def _judge(wanted: ServiceSpec, present: SwarmService | None, image: Image) -> Image | None:
    """Return the image with all that has to be known about it; None if a node has to be asked."""
    if image.is_withdrawn:
        return None
    has_it, answer = _has_image(present, image.reference), image.answer
    follows_tag = images.needs_lookup(wanted, present) and not image.is_kept
    if has_it and follows_tag and "@" in image.reference and answer and answer.is_refused:
        return replace(image, obstacle=answer.error)
    may_be_retagged = _is_local_tag(image) and not wanted.service.is_job
    if has_it and may_be_retagged:
        return None
    if wanted.local_volumes and not (has_it and mounts_all(present, wanted)):
        return None
    if not _can_have_data(wanted.service) and (has_it or _can_pull(image)):
        return image
    declared = images.declared_contents(present) if present and has_it else None
    if present is None or declared is None:
        return None
    # An earlier deployment has checked that the image has no files where it has named a volume.
    sources = {mount.source for mount in present.template.mounts}
    anonymous = anonymous_mounts(wanted.service, declared.volumes)
    names = {volume_name(present.name, each.path) for each in anonymous}
    return replace(image, contents=declared) if names <= sources else None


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

    def rank(node: SwarmNode) -> tuple[bool, ...]:
        return (
            not image.runs_on(node),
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
    full_disks: dict[str, str] = {}
    for turn in answers:
        failed = {node: each for node, each in turn.items() if name in each.errors}
        full_disks |= {node: each.full_disk for node, each in failed.items() if each.full_disk}
    image = replace(image, full_disks=full_disks)
    found = _findings(name, answers)
    if found:
        volumes = tuple(sorted({path for each in found for path in each.volumes}))
        filled = tuple(sorted({path for each in found for path in each.filled}))
        lacking = [node for node, each in answers[0].items() if name not in each.found]
        lacking = [] if _can_pull(image) else lacking
        image = replace(image, is_retagged=any(each.is_retagged for each in found))
        contents = ImageContents(volumes, filled, health_check=found[0].health_check or {})
        return replace(image, contents=contents, lacking=lacking)
    is_refused = image.answer and image.answer.is_refused
    is_needed = is_refused and (image.is_withdrawn or not image.is_kept)
    if _has_image(present, image.reference) and not is_needed:
        return image
    errors = [each.errors.get(name, "") for turn in answers for each in turn.values()]
    errors.insert(0, image.answer.error if image.answer else "")
    return replace(image, obstacle=next(filter(None, errors), "no listed node has answered"))
