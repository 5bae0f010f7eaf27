"""The fourth stage of `deploy`: reads everything about the cluster that the plan depends on."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field, replace

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.complete.images import Image
from nodeagent.laptop.deploy.data.directories import mounted_paths
from nodeagent.laptop.deploy.on_node import EngineFacts
from nodeagent.laptop.deploy.plan.taken_ports import nodes_at_risk
from nodeagent.laptop.deploy.specs import StackSpecs
from nodeagent.laptop.deploy.target import DeployTarget, NodeListings
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import service_fields
from nodeagent.shared.records.kv_keys import KvKeys, keys_of
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.judge import sharing_data
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import anonymous_mounts, has_data, is_disposable, local_mounts

_PLANNED_FIELDS = ("image", "networks", "secrets", "configs")  # which get an id or a digest


@frozen_dataclass
class Observation:
    locations: Locations
    server: str  # the name of the manager that has answered
    engine: EngineFacts
    listings: Mapping[str, NodeListings] = field(default_factory=dict)  # of the nodes it has asked
    unlisted: Sequence[SwarmNode] = ()  # not in machines.txt
    images: Mapping[str, Image] = field(default_factory=dict)  # by the service's name
    logins: Mapping[str, str] = field(default_factory=dict, repr=False)  # the user's, by registry
    ssh_ports: Sequence[int] = ()  # of the nodes
    taken_ports: Mapping[str, Mapping[str, str]] = field(default_factory=dict)  # by the node
    about: Sequence[str] = ()  # the stacks and services whose tasks a listing has to contain

    @property
    def swarm(self) -> SwarmListing:
        return self.locations.swarm


def observe(
    stack: StackSpecs,
    swarm: SwarmListing,
    target: DeployTarget,
    keys: KvKeys,
    chosen: Mapping[str, Image],
    logins: Mapping[str, str],
) -> Observation:
    """Return the observation, with a number of requests that does not depend on the services'.

    `swarm` has the stack's tasks. Those of other services are read only if they share its data.
    """
    services = _services(stack, swarm)
    locations = Locations(swarm, keys, {})
    listings: Mapping[str, NodeListings] = {}
    paths = {path for each in stack.services for path, _ in mounted_paths(each.service)}
    if involves_data(stack, swarm):
        locations = target.read_records(locations)
    if nodes := swarm.nodes if paths else _nodes_to_ask(stack, locations, chosen):
        volumes = {mount.source for each in stack.services for mount in local_mounts(each.service)}
        locations, listings = target.ask_nodes(locations, nodes, paths | volumes)
    others = {each.stack or each.name for each in sharing_data(locations, services)} - {stack.name}
    about = [stack.name, *sorted(others)]
    if others:
        locations = replace(locations, swarm=target.read_swarm(*about)[0])
    present = [service for service in services if service.id]
    network_ids = {network.network_id for service in present for network in service.networks}
    engine = target.read_engine(sorted(network_ids))
    at_risk = nodes_at_risk(stack, swarm)
    return Observation(
        locations=locations,
        server=target.server.name,
        engine=engine,
        listings=listings,
        unlisted=target.unlisted(swarm.nodes),
        images=chosen,
        logins=logins,
        ssh_ports=sorted({*engine.ssh_ports, *target.login_ports()}),
        taken_ports=target.read_taken_ports(at_risk) if at_risk else {},
        about=about,
    )


def observe_services(stack: str, swarm: SwarmListing, target: DeployTarget) -> Observation:
    """Return an observation without anything about data or images."""
    own = [service for service in swarm.services if service.stack == stack]
    engine = target.read_engine([each.network_id for service in own for each in service.networks])
    return Observation(Locations(swarm, keys_of(""), {}), target.server.name, engine)


def may_be_unchanged(stack: StackSpecs, swarm: SwarmListing, chosen: Mapping[str, Image]) -> bool:
    """Guess from the listing alone. A wrong guess only costs time, since the plan decides."""
    for wanted in stack.services:
        present = swarm.by_name.get(wanted.name)
        if present is None or present.is_job or present.replicas != wanted.service.replicas:
            return False
        found = service_fields.differences(present.spec, wanted.spec)
        names = [each.name for each in found if each.part in ("task", "endpoint")]
        has_its_image = present.template.image == chosen[wanted.name].reference
        if not (has_its_image and all(name.startswith(_PLANNED_FIELDS) for name in names)):
            return False
    return True


def involves_data(stack: StackSpecs, swarm: SwarmListing) -> bool:
    return any(map(has_data, _services(stack, swarm)))


def _services(stack: StackSpecs, swarm: SwarmListing) -> list[SwarmService]:
    """Return the stack's services, as they are in the file and as they are now."""
    present = [service for service in swarm.services if service.stack == stack.name]
    return [*(each.service for each in stack.services), *present]


def _nodes_to_ask(
    stack: StackSpecs, locations: Locations, chosen: Mapping[str, Image]
) -> Sequence[SwarmNode]:
    """Return the nodes that have the stack's volumes; all of them if that is not recorded."""
    swarm = locations.swarm
    services = _services(stack, swarm)
    if any(mount.driver_options for each in services for mount in each.template.mounts):
        return swarm.nodes
    mounts = [mount for each in stack.services for mount in local_mounts(each.service)]
    homes = [locations.nodes_of(mount.data_name) for mount in mounts]
    if not all(homes):
        return swarm.nodes
    for service in services:
        if service.id and _may_have_anonymous_data(service, chosen.get(service.name)):
            homes.append(swarm.nodes_of(service))
    return [node for nodes in homes for node in nodes]


def _may_have_anonymous_data(present: SwarmService, image: Image | None) -> bool:
    declared = images.declared_volumes(present)
    is_same_digest = image and image.reference == present.template.image and "@" in image.reference
    if declared is None and is_same_digest and image and image.contents:
        declared = image.contents.volumes
    if declared is None:
        return not (present.is_job or is_disposable(present))
    return bool(anonymous_mounts(present, declared))
