"""The names and ids of the services that the agent registers in Consul, and the reserved names."""

from __future__ import annotations

SERVICE_ID_PREFIX = "nodeagent:"  # marks the services that this program registered
CONTAINER_ID_PREFIX = f"{SERVICE_ID_PREFIX}container:"  # and among them those of containers
INGRESS_ID_PREFIX = f"{SERVICE_ID_PREFIX}swarm:"  # and those of the routing mesh
DEFINITION_DIGEST_KEY = "nodeagent-definition"  # the meta key with the digest of a definition
# The two services that every node has.
NODE_SERVICE = "nodeagent"  # its meta describes the node
ENGINE_SERVICE = "docker-engine"
MANAGER_SERVICE = "swarm-manager"  # this one is for managers, of both kinds of Swarm
RESERVED_SERVICE_NAMES = ("consul", NODE_SERVICE, ENGINE_SERVICE, MANAGER_SERVICE)  # reserved


def is_published_port_id(service_id: str) -> bool:
    """Whether this id is of a service that this program registered for a published port."""
    return service_id.startswith((CONTAINER_ID_PREFIX, INGRESS_ID_PREFIX))


def is_node_service_id(service_id: str) -> bool:
    """Whether this id is of a service that describes the node itself."""
    return service_id.startswith(SERVICE_ID_PREFIX) and not is_published_port_id(service_id)


def service_id(name: str) -> str:
    """Return the id under which a node registers its service of this name."""
    return f"{SERVICE_ID_PREFIX}{name}"
