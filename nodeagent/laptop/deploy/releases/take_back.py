"""Chooses what returns to an earlier release when a deployment has failed.

That is a rollback without a question, so it does less: it never puts an older program onto data
that a newer one may have converted, and never switches a service to other data. It stores no
release either. This module has no side effects.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from functools import cached_property

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.plan.plan import Plan
from nodeagent.laptop.deploy.releases import rollback
from nodeagent.laptop.deploy.releases.releases import (
    History,
    Release,
    StoredService,
    has_definition,
    running_content,
)
from nodeagent.laptop.deploy.specs import StackSpecs
from nodeagent.machine.docker.image_names import repository_of
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.service_state import ServiceState, states_of
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import NOTHING_SHARED, local_mounts, shared_mounts


@frozen_dataclass
class TakeBack:
    """For a plan that has been applied in part."""

    plan: Plan
    history: History  # its current release is the plan's
    sent: Collection[str]  # the services that have the plan's definition
    failed: Collection[str]

    @cached_property
    def release(self) -> Release | None:
        """The release to return to; None if there is none, or if that would not help."""
        earlier = self.history.fallback
        if earlier is None or (self.failed and set(self.failed) <= self._failing_anyway):
            return None
        content = replace(earlier.content, services=self._services(earlier), rollback_to=0)
        before = {each.name: each.replicas for each in self._before.services if each.is_replicated}
        return replace(earlier, content=content.scaled(before))

    @cached_property
    def kept_for_data(self) -> dict[str, str]:
        """The services that keep the failed release because of their data, each with the reason."""
        assert self.release is not None
        earlier = {each.name: each for each in self.release.content.swarm_services}
        reasons = {}
        for change in self.plan.services:
            if change.name in self.sent and not change.service.is_job:
                reasons[change.name] = self._why_kept(change.service, earlier.get(change.name))
        return {name: reason for name, reason in reasons.items() if reason}

    def specs(self, swarm: SwarmListing) -> StackSpecs:
        """Return the stack to deploy, with pruning. `swarm` is the listing after the failure."""
        assert self.release is not None
        content, name = self.release.content, self.plan.stack.name
        added = {each.name for each in self.plan.services if not each.service.is_job}
        others = {each.name for each in swarm.services if each.stack == name} - added
        left_alone = {*self.kept_for_data, *self._failing_anyway, *self._without_their_data(swarm)}
        left_alone |= others.difference(content.services)
        return replace(rollback.specs_of(name, self.release, swarm, left_alone), notes=())

    @property
    def _before(self) -> SwarmListing:
        return self.plan.seen.swarm

    @cached_property
    def _states_before(self) -> Mapping[str, ServiceState]:
        states = states_of(self._before, self.plan.seen.engine.now).values()
        return {each.name: each for each in states}

    @cached_property
    def _failing_anyway(self) -> set[str]:
        """The services that were failing before, and that this release does not change."""
        assert self.history.fallback is not None
        stored = [each for each in self.history.fallback.content.swarm_services if not each.is_job]
        changed = {each.name for each in self.plan.services if each.differences}
        return {
            each.name
            for each in stored
            if each.name not in changed and self._ran_before(each) and not self._was_up(each.name)
        }

    def _was_up(self, name: str) -> bool:
        state = self._states_before.get(name)
        return state is not None and (state.has_its_tasks or not state.is_awaited)

    def _ran_before(self, stored: SwarmService) -> bool:
        present = self._before.by_name.get(stored.name)
        return present is not None and has_definition(present, stored, self.plan.seen)

    def _services(self, release: Release) -> dict[str, StoredService]:
        """A service that was up with a definition from Docker's client returns to that."""
        stored = [it for each in self.history.releases for it in each.content.swarm_services]
        known = {each.name for each in stored if self._ran_before(each)}
        services = dict(release.content.services)
        for name, running in running_content(self.history.stack, self.plan.seen).services.items():
            if name not in known and self._was_up(name):
                services[name] = replace(services.get(name, running), spec=running.spec)
        return services

    def _why_kept(self, new: SwarmService, earlier: SwarmService | None) -> str:
        if not _data_of(new):
            return ""
        if earlier is None:
            return "it is new, and has data"
        if _data_of(earlier) - _data_of(new):
            return "it has switched to other data"
        images = new.template.image, earlier.template.image
        is_own = images[0] in self._built and len(set(map(repository_of, images))) == 1
        is_same = images[0] == images[1]
        return "" if is_same or is_own else "its new image may have converted its data"

    @cached_property
    def _built(self) -> set[str]:
        services = [each for each in self.plan.services if each.wanted.build_policy != "never"]
        return {each.service.template.image for each in services}

    def _without_their_data(self, swarm: SwarmListing) -> Iterator[str]:
        """Yield the earlier services that must not be started again on their data.

        Another service may have taken it over, or the user has removed them before.
        """
        assert self.release is not None
        kept = [each.service for each in self.plan.services if each.name in self.kept_for_data]
        taken = {name for each in kept for name in _data_of(each)}
        for service in self.release.content.swarm_services:
            is_taken = service.name not in swarm.by_name and taken & _data_of(service)
            is_unknown = service.name not in (*self._before.by_name, *self.plan.stack.by_name)
            if is_taken or is_unknown:
                yield service.name


def _data_of(service: SwarmService) -> set[str]:
    mounts = [*local_mounts(service), *shared_mounts(service, NOTHING_SHARED)]
    return {each.data_name for each in mounts if not each.is_read_only}
