"""Gets a release's images and directories into the cluster, before its plan is made."""

from __future__ import annotations

import copy
import functools
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from nodeagent.laptop.deploy.build.local_image import LocalImage
from nodeagent.laptop.deploy.build.sources import Source, Sources
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.complete.image_lookup import ask_registries
from nodeagent.laptop.deploy.deploy import DeployRequest
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.laptop.deploy.refusal import Refusal, refusal_error
from nodeagent.laptop.deploy.specs import ServiceSpec, StackSpecs
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.machine.docker.image_names import repository_of
from nodeagent.machine.image_store import references
from nodeagent.machine.model import JsonObject
from nodeagent.shared.swarm_listing import SwarmListing

if TYPE_CHECKING:
    from nodeagent.laptop.deploy.build.upload import Upload


@dataclass
class Delivery:
    """One command's images. Its methods raise RefusedError and HostError."""

    target: DeployTarget
    swarm: SwarmListing
    is_used: bool = False  # the stack needs something from the cluster's store

    def send(
        self, request: DeployRequest, project: Project, *, may_build: bool | None
    ) -> DeployRequest:
        """Build and upload what no registry has; return the request that refers to it."""
        stack, answers = request.stack, dict(request.answers)
        sources = Sources(stack.name, self.swarm, may_build)
        undecided = [each for each in stack.services if not sources.without_registry(each)]
        ask_registries(undecided, self.swarm, request.logins, self.target, answers)
        chosen = {each.name: sources.of(each, answers) for each in stack.services}
        _refuse_unbuilt(stack, chosen, sources)
        local = self._local_images(stack, project, chosen, sources)
        uploads = {**local, **stack.directories}
        digests = self._upload.send(uploads) if uploads else {}
        services = []
        for wanted in stack.services:
            stored = sources.stored(wanted) if chosen[wanted.name] != "registry" else None
            if wanted.name in local:
                name = repository_of(wanted.service.template.image)
                image = references.image_reference(name, digests[wanted.name])
                services.append(_with_image(wanted, image, local[wanted.name].platforms))
            elif stored:
                platforms = [each.data for each in stored.template.platforms]
                services.append(_with_image(wanted, stored.template.image, platforms))
            else:
                services.append(wanted)
        notes = [*stack.notes, *dict.fromkeys(_notes(stack, chosen, local, sources))]
        stack = replace(stack, services=services, notes=notes)
        self.keep(stack, sent=digests.values())
        return replace(request, stack=stack, answers=answers)

    def keep(self, stack: StackSpecs, sent: Collection[str] = ()) -> None:
        """Keep what the stack needs from earlier uploads, or refuse it if that is lost."""
        needed = {each.name: references.stored_digests(each.spec) for each in stack.services}
        earlier = {digest for each in needed.values() for digest in each}.difference(sent)
        lost = self._upload.keep(earlier) if earlier else set()
        message = "the cluster no longer has its image, or one of its directories"
        problems = [each.problem(message) for each in stack.services if needed[each.name] & lost]
        if problems:
            advice = ["Deploy it from a checkout of its source, on a computer that can build it."]
            refusals = [*map(Refusal, problems[:-1]), Refusal(problems[-1], advice)]
            raise refusal_error(stack.name, refusals)

    def prepare_nodes(self, stack: StackSpecs) -> None:
        """Let the nodes fetch what is new, while the old tasks are still running."""
        if self.is_used:
            self._upload.prepare_nodes([each.service for each in stack.services])

    def finish(self) -> None:
        """Call this when the stack is deployed. Without it, unused images are kept for hours."""
        if self.is_used:
            self._upload.finish()

    @functools.cached_property
    def _upload(self) -> Upload:
        from nodeagent.laptop.deploy.build.upload import Upload  # slow to load

        self.is_used = True
        return Upload(self.target.cluster, self.swarm)

    def _local_images(
        self, stack: StackSpecs, project: Project, chosen: Mapping[str, Source], sources: Sources
    ) -> dict[str, LocalImage]:
        """Return them by the service's name."""
        if {"build", "local"}.isdisjoint(chosen.values()):
            return {}
        from nodeagent.laptop.deploy.build import builder  # slow to load

        def platforms(*services: ServiceSpec) -> tuple[str, ...]:
            found = {it for each in services for it in sources.architectures(each)}
            return tuple(f"linux/{each}" for each in sorted(found))

        found = {}
        if builders := _builders(stack, chosen):
            if self._upload.obstacle:  # before the user has waited for a build
                raise self._upload.obstacle
            users: dict[str, list[ServiceSpec]] = {}
            for name, each in builders.items():
                users.setdefault(each.key, []).append(stack.by_name[name])
            asked = {key: platforms(*users[key]) for key in users}
            cluster = self.target.cluster
            built = builder.build_images(project, asked, cluster.directory, cluster.say)
            found = {name: built[each.key] for name, each in builders.items()}
        find = functools.cache(builder.find_local_image)
        for wanted in stack.services:
            is_local = chosen[wanted.name] == "local" and wanted.name not in found
            image = find(images.name_of(wanted), platforms(wanted)) if is_local else None
            if image and not self._upload.obstacle:  # otherwise the nodes may have their own copy
                found[wanted.name] = image
        return found


def _with_image(wanted: ServiceSpec, image: str, platforms: Sequence[JsonObject]) -> ServiceSpec:
    spec = copy.deepcopy(wanted.spec)
    template = spec["TaskTemplate"]
    template["ContainerSpec"]["Image"] = image
    template["Placement"] = {**(template.get("Placement") or {}), "Platforms": list(platforms)}
    return replace(wanted, spec=spec)


def _builders(stack: StackSpecs, chosen: Mapping[str, Source]) -> dict[str, ServiceSpec]:
    """Return the service whose `build` gives each built service its image.

    As under Compose, a service without `build` may name the image that another one builds.
    """
    built = {each.name: each for each in stack.services if chosen[each.name] == "build"}
    by_image = {}
    for each in built.values():
        is_unnamed = each.build_policy == "only"
        by_image[f"{stack.name}-{each.key}:latest" if is_unnamed else images.name_of(each)] = each
    for each in stack.services:
        if each.build_policy == "never" and images.name_of(each) in by_image:
            built[each.name] = by_image[images.name_of(each)]
    return built


def _refuse_unbuilt(stack: StackSpecs, chosen: Mapping[str, Source], sources: Sources) -> None:
    refusals = [
        Refusal(each.problem("it has not been built yet", "leave out --no-build"))
        for each in stack.services
        if chosen[each.name] == "stored" and not sources.stored(each)
    ]
    if refusals:
        raise refusal_error(stack.name, refusals)


def _notes(
    stack: StackSpecs, chosen: Mapping[str, Source], local: Collection[str], sources: Sources
) -> Iterator[str]:
    """Yield a sentence for each image whose source the file alone does not show."""
    builders = _builders(stack, chosen)
    for wanted in stack.services:
        name, source = images.name_of(wanted), chosen[wanted.name]
        if wanted.name in builders:
            if source == "build" and not sources.without_registry(wanted):
                yield f"{name} is built, because no registry has sent it."
        elif wanted.name in local:
            yield f"{name} is sent from your Docker, because no registry has sent it."
        elif source != "registry" and sources.stored(wanted):
            yield f"{wanted.name} keeps the image that an earlier deployment has sent."
        elif wanted.build_policy != "never" and sources.may_build is None:
            yield f"{name} is pulled from its registry, and not built; --build builds it."
