"""Chooses the settings of an adopted Swarm that the owner's cluster.yaml leaves open."""

from __future__ import annotations

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.adoption.check_and_describe_plan import SwarmSurvey
from nodeagent.laptop.bootstrap.preflight import CONSUL_PORTS
from nodeagent.spec.keys import NEW_CONSUL_IMAGE, Cluster, Consul, Swarm

PORT_OFFSETS = (0, 1000, 2000, 3000)
ALTERNATIVE_DOMAIN = "nodeagent"  # used if the owner runs a Consul, which keeps its own domain


def default_cluster(survey: SwarmSurvey, name: str) -> Cluster:
    """Return a cluster file for these machines; raises RefusedError if no ports are free."""
    used_ports = {port for member in survey.new_members for port in member.facts.ports}
    free_offsets = [
        n for n in PORT_OFFSETS if used_ports.isdisjoint(port + n for port in CONSUL_PORTS)
    ]
    if not free_offsets:
        raise RefusedError(
            f"Consul's ports are taken: write {name}/cluster.yaml with consul.port_offset"
        )
    first = survey.servers[0]
    return Cluster(
        cluster=name,
        servers=len(survey.servers),
        address=first.facts.addresses[first.target.address],
        join=tuple(server.target.address for server in survey.servers),
        domain=ALTERNATIVE_DOMAIN if free_offsets[0] else Cluster.domain,
        consul=Consul(image=NEW_CONSUL_IMAGE, port_offset=free_offsets[0] or None),
        swarm=Swarm(mode="native"),
    )
