"""Decides where each service's image comes from. This module has no side effects."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.on_node import RegistryAnswer
from nodeagent.laptop.deploy.specs import IMAGE_LABEL, ServiceSpec
from nodeagent.machine.docker.image_names import repository_of
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.mounts import has_data

#: `local` is the image in the user's Docker if it is there. Otherwise it is `stored`, the one that
#: the service has from the cluster's store, and if there is none, whatever the nodes have.
Source = Literal["registry", "build", "local", "stored"]


@frozen_dataclass
class Sources:
    """The sources for the services of one stack."""

    stack: str
    swarm: SwarmListing
    may_build: bool | None  # by --build and --no-build

    def without_registry(self, wanted: ServiceSpec) -> Source | None:
        """Return the source if it does not depend on what a registry has."""
        if wanted.build_policy == "only":
            return "stored" if self.may_build is False else "build"
        if wanted.build_policy == "never" or self.may_build is False:
            return None
        is_asked_for = self.may_build or wanted.build_policy == "always"
        return "build" if is_asked_for or self._was_built(wanted) else None

    def of(self, wanted: ServiceSpec, answers: Mapping[str, RegistryAnswer]) -> Source:
        if source := self.without_registry(wanted):
            return source
        name, present = images.name_of(wanted), self.swarm.by_name.get(wanted.name)
        answer = answers.get(name)
        running = present if present and images.has_same_name(wanted, present) else None
        # The image of a registry that fails must not be replaced by another.
        if "@" in name or (running and "@" in running.template.image):
            return "registry"
        if answer and answer.found is not None:
            return "stored" if self._keeps_stored(wanted) else "registry"
        if wanted.build_policy != "never" and self.may_build is not False:
            return "build"
        # A database that was loaded on its node is not upgraded by what this computer has.
        return "registry" if running and has_data(running) else "local"

    def stored(self, wanted: ServiceSpec) -> SwarmService | None:
        """Return the present service if the store has its image, under the name in the file."""
        present = self.swarm.by_name.get(wanted.name)
        if present is None or not images.is_stored(present):
            return None
        is_same = images.normalized(present.labels.get(IMAGE_LABEL, "")) == images.name_of(wanted)
        return present if is_same else None

    def architectures(self, wanted: ServiceSpec) -> list[str]:
        """A node that is down counts too, so that its absence changes no digest."""
        nodes = self.swarm.nodes
        allowed = [node for node in nodes if not pins.unmet_constraints(wanted.service, node)]
        return sorted(set(map(images.architecture_of, allowed or nodes)) - {""})

    def _was_built(self, wanted: ServiceSpec) -> bool:
        """A new service follows the others that have its image, even with another tag."""
        repository = repository_of(wanted.service.template.image)
        present = self.swarm.by_name.get(wanted.name)
        return images.is_stored(present) or any(
            images.is_stored(each) and repository_of(each.labels.get(IMAGE_LABEL, "")) == repository
            for each in self.swarm.services
            if each.stack == self.stack
        )

    def _keeps_stored(self, wanted: ServiceSpec) -> bool:
        """As with a registry's images, one that declares a volume is kept until `--pull`."""
        stored = self.stored(wanted)
        if stored is None or wanted.pull_policy == "always" or wanted.build_policy != "never":
            return False
        return wanted.pull_policy == "missing" or bool(images.declared_volumes(stored))
