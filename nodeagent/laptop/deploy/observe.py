"""The third stage of `deploy`: reads everything about the cluster that the plan depends on."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy import images
from nodeagent.laptop.deploy.specs import StackSpecs
from nodeagent.laptop.deploy.target import DeployTarget, EngineFacts, NodeVolumes
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import has_data, local_mounts


@frozen_dataclass
class Observation:
    locations: Locations
    server: str  # the name of the manager that has answered
    engine: EngineFacts
    volumes: NodeVolumes = field(default_factory=dict)  # of the nodes that were asked
    unlisted: Sequence[SwarmNode] = ()  # not in machines.txt
    logins: Mapping[str, str] = field(default_factory=dict, repr=False)  # the user's, by registry

    @property
    def swarm(self) -> SwarmListing:
        return self.locations.swarm


def observe(
    stack: StackSpecs,
    swarm: SwarmListing,
    target: DeployTarget,
    keys: KvKeys,
    logins: Mapping[str, str],
) -> Observation:
    """Return the observation, with a number of requests that does not depend on the services'."""
    services = _services(stack, swarm)
    locations, volumes = Locations(swarm, keys, {}), NodeVolumes()
    if involves_data(stack, swarm):
        locations = target.read_records(locations)
    if nodes := _nodes_to_ask(stack, locations):
        locations, volumes = target.ask_nodes(locations, nodes)
    lookups = {}
    for each in stack.services:
        if images.needs_lookup(each, swarm.by_name.get(each.name)):
            image = images.normalized(each.service.template.image)
            lookups[image] = logins.get(images.registry_of(image), "")
    present = [service for service in services if service.id]
    network_ids = {network.network_id for service in present for network in service.networks}
    engine = target.read_engine(lookups, sorted(network_ids))
    unlisted = target.unlisted(swarm.nodes)
    return Observation(locations, target.server.name, engine, volumes, unlisted, logins)


def involves_data(stack: StackSpecs, swarm: SwarmListing) -> bool:
    return any(map(has_data, _services(stack, swarm)))


def _services(stack: StackSpecs, swarm: SwarmListing) -> list[SwarmService]:
    """Return the stack's services, as they are in the file and as they are now."""
    present = [service for service in swarm.services if service.stack == stack.name]
    return [*(each.service for each in stack.services), *present]


def _nodes_to_ask(stack: StackSpecs, locations: Locations) -> Sequence[SwarmNode]:
    """Return the nodes that have the stack's volumes; all of them if that is not recorded."""
    services = _services(stack, locations.swarm)
    if any(mount.driver_options for each in services for mount in each.template.mounts):
        return locations.swarm.nodes
    mounts = [mount for each in stack.services for mount in local_mounts(each.service)]
    homes = [locations.nodes_of(mount.data_name) for mount in mounts]
    return [node for nodes in homes for node in nodes] if all(homes) else locations.swarm.nodes
