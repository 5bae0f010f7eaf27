"""Finds the image that a tag has meant so far, which a service may keep as it does under Compose.

Compose runs the image that its machine already has for a tag. A cluster has no such single place,
so this looks at the services, and at the records of the volumes. This module has no side effects.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.specs import ServiceSpec, StackSpecs
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.backup_volumes import named_volumes
from nodeagent.shared.records.volume_records import LOCATION_PREFIX, Location, location_label
from nodeagent.shared.swarm_listing import SwarmListing


@frozen_dataclass
class EarlierImage:
    reference: str  # without a digest, if it was deployed by its tag
    service: SwarmService | None = None  # that has it; None if only a volume's record does


@frozen_dataclass
class EarlierImages:
    """The images in use before one deployment."""

    stack: StackSpecs
    swarm: SwarmListing
    records: Mapping[str, Location]  # by the volume

    def of(self, wanted: ServiceSpec) -> EarlierImage | None:
        """Return None if the service has to follow its tag, or the tag has not been in use."""
        tag = images.name_of(wanted)
        if wanted.pull_policy == "always" or "@" in tag:
            return None
        # A migration has to run the same image as the application.
        if wanted.service.is_job and wanted.pull_policy != "missing":
            if tag in self._pulled_tags:
                return None
            if leader := self._leaders.get(tag):
                return leader
        return self._own(wanted) or self._leaders.get(tag) or self._in_stack.get(tag)

    @property
    def needs_records(self) -> bool:
        """Whether a new service has a volume whose last image only its record can tell."""
        for wanted in self.stack.services:
            is_new = wanted.name not in self.swarm.by_name
            if not is_new or wanted.pull_policy == "always" or self._own(wanted):
                continue
            if not self._labels.isdisjoint(map(location_label, self._volumes_of(wanted))):
                return True
        return False

    def _volumes_of(self, wanted: ServiceSpec) -> list[str]:
        return [*named_volumes(wanted.service), *self._once_anonymous.get(wanted.name, ())]

    @cached_property
    def _labels(self) -> set[str]:
        labels = [label for node in self.swarm.nodes for label in node.labels]
        return {label for label in labels if label.startswith(LOCATION_PREFIX)}

    @cached_property
    def _once_anonymous(self) -> dict[str, list[str]]:
        """By the service: the volumes that `volume_name` has named, which are not in the file."""
        found: dict[str, list[str]] = {}
        for name in sorted(label.removeprefix(LOCATION_PREFIX) for label in self._labels):
            if "." in name:
                found.setdefault(name.partition(".")[0], []).append(name)
        return found

    def _own(self, wanted: ServiceSpec) -> EarlierImage | None:
        """Return the service's image, or else that which has last used its data."""
        tag, present = images.name_of(wanted), self.swarm.by_name.get(wanted.name)
        if present and images.has_same_name(wanted, present):
            return EarlierImage(present.template.image, present)
        for volume in self._volumes_of(wanted):
            if user := self._by_volume.get((volume, tag)):
                return user
            # The record must not undo an edit of the tag.
            record = self.records.get(volume) if present is None else None
            for reference in record.images if record else ():
                if images.tag_of(reference) == tag:
                    return EarlierImage(reference)
        return None

    @cached_property
    def _leaders(self) -> dict[str, EarlierImage]:
        """By the tag: the image of the file's first service that has one, and is not a job."""
        found: dict[str, EarlierImage] = {}
        for wanted in self.stack.services:
            if not wanted.service.is_job and (own := self._own(wanted)):
                found.setdefault(images.name_of(wanted), own)
        return found

    @cached_property
    def _pulled_tags(self) -> set[str]:
        services = [each for each in self.stack.services if not each.service.is_job]
        return {images.name_of(each) for each in services if each.pull_policy == "always"}

    @cached_property
    def _in_stack(self) -> dict[str, EarlierImage]:
        """By the tag. This includes the services that are no longer in the file."""
        found: dict[str, EarlierImage] = {}
        for each in self._present:
            if each.service and each.service.stack == self.stack.name:
                found.setdefault(images.tag_of(each.reference), each)
        return found

    @cached_property
    def _by_volume(self) -> dict[tuple[str, str], EarlierImage]:
        """By a volume and the tag, from the services of all stacks."""
        found: dict[tuple[str, str], EarlierImage] = {}
        for each in self._present:
            for volume in named_volumes(each.service) if each.service else ():
                found.setdefault((volume, images.tag_of(each.reference)), each)
        return found

    @cached_property
    def _present(self) -> list[EarlierImage]:
        services = [each for each in self.swarm.services if not each.is_one_off]
        services.sort(key=lambda each: (each.is_job, each.name))
        return [EarlierImage(each.template.image, each) for each in services]
