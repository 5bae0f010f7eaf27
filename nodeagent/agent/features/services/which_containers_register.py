"""Decides which ports of a container become Consul services, and defines those services."""

from __future__ import annotations

import functools
import hashlib
import json

from nodeagent.agent.features.services import container_health_checks, names_and_tags
from nodeagent.agent.features.services.container_health_checks import (
    ENDLESS_TTL,
    PORT_INTERVAL,
    PORT_TIMEOUT,
)
from nodeagent.agent.features.services.names_and_tags import (
    MAX_NAME_LENGTH,
    MAX_TAGS,
    MAX_VALUE_BYTES,
    NAME,
)
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.containers import PublishedPort, RunningContainer
from nodeagent.machine.model import (
    CONTAINER_ID_PREFIX,
    DEFINITION_DIGEST_KEY,
    INGRESS_ID_PREFIX,
    RESERVED_SERVICE_NAMES,
    JsonObject,
)


@frozen_dataclass
class PublishedService:
    """A service as it is to be registered in Consul."""

    id: str
    endpoint: str  # ip:port by which others reach it
    definition: JsonObject  # for Consul's API, without the checks that `registration` adds
    health: str  # passing | critical, by the container's HEALTHCHECK; "" if that does not count
    is_probed: bool  # one of its checks is that its port is open
    # Whether its checks should pass, as far as the Engine knows. False if it has a check of its
    # own, whose result only Consul knows.
    is_healthy: bool
    is_ingress: bool = False  # published by the routing mesh: see publish_ingress_list.py

    @property
    def name(self) -> str:
        return str(self.definition["Name"])

    @property
    def digest(self) -> str:
        return str(self.definition["Meta"][DEFINITION_DIGEST_KEY])

    def registration(self, serial: int, *, is_open: bool) -> JsonObject:
        """Return the body of the request that registers the service.

        A check whose id Consul knows keeps its status (consul agent/agent.go,
        `addServiceInternal`). So the checks whose status is set here get a new id, made from
        `serial`.
        """
        checks = []
        if self.health:
            checks.append({"Name": "HEALTHCHECK", "TTL": ENDLESS_TTL, "Status": self.health})
        if self.is_probed:
            status = "passing" if is_open else "critical"
            port = {"TCP": self.endpoint, "Interval": PORT_INTERVAL, "Timeout": PORT_TIMEOUT}
            checks.append({"Name": "port", **port, "Status": status})
        for check in checks:
            check["CheckID"] = f"{self.id}:{check['Name']}:{serial}"
        return {**self.definition, "Checks": [*self.definition["Checks"], *checks]}


@frozen_dataclass
class ContainerServices:
    """The services of one container."""

    services: tuple[PublishedService, ...]
    warnings: tuple[str, ...]  # a message for each setting that is ignored


@functools.lru_cache(maxsize=4096)  # an event of one container makes all of them be evaluated
def derive_services(
    container: RunningContainer, node_address: str, token_digest: str = ""
) -> ContainerServices:
    """Return the services of a container.

    The container's settings can exclude a port, and no port gets the name of one of the cluster's
    own services. `token_digest` identifies this node's ACL token: when that changes, all services
    are registered anew.
    """
    services = []
    warnings = []
    for port in container.ports:
        settings = names_and_tags.port_settings(container, port.container_port)
        name = names_and_tags.service_name(container, port, settings)
        if settings.get("ignore") or name.lower() in RESERVED_SERVICE_NAMES:  # Consul ignores case
            continue
        subject = f"port {port.container_port} of {container.name} is"
        if not NAME.fullmatch(name):
            warnings.append(
                f"{subject} not in Consul: its name has to be of letters, digits and hyphens, at "
                f"most {MAX_NAME_LENGTH}, and SERVICE_{port.container_port}_NAME sets it"
            )
            continue
        endpoint = f"{port.address or node_address}:{port.port}"
        check: JsonObject = {}
        try:
            check = container_health_checks.from_settings(settings, endpoint)
        except ValueError as error:
            warnings.append(f"{subject} in Consul without the check that it asks for: {error}")
        tags = names_and_tags.requested_tags(settings)
        valid_tags = [tag for tag in tags if names_and_tags.is_valid_tag(tag)][:MAX_TAGS]
        if valid_tags != tags:
            warnings.append(
                f"{subject} in Consul without some of its tags: it can have {MAX_TAGS}, and each "
                f"{MAX_VALUE_BYTES} bytes that can be printed"
            )
        services.append(
            _build_service(container, port, name, valid_tags, endpoint, check, token_digest)
        )
    return ContainerServices(tuple(services), tuple(warnings))


def _build_service(
    container: RunningContainer,
    port: PublishedPort,
    name: str,
    tags: list[str],
    endpoint: str,
    check: JsonObject,
    token_digest: str,
) -> PublishedService:
    """Return the service of one port; `check` is the one that its settings ask for, if any."""
    prefix = INGRESS_ID_PREFIX if container.is_ingress else CONTAINER_ID_PREFIX
    id_ = f"{prefix}{container.name}:{port.container_port}"
    if port.protocol != "tcp":
        id_ += f":{port.protocol}"
        tags = [*tags, port.protocol]
    health = ""
    if container.health and not check:
        health = "passing" if container.health == "healthy" else "critical"
    definition: JsonObject = {
        "ID": id_,
        "Name": name,
        "Address": endpoint.partition(":")[0],
        "Port": port.port,
        "Tags": tags,
        "Meta": names_and_tags.service_meta(container, port.container_port),
        "Checks": [check] if check else [],
    }
    text = json.dumps([definition, health, token_digest], sort_keys=True)
    definition["Meta"][DEFINITION_DIGEST_KEY] = hashlib.sha256(text.encode()).hexdigest()[:16]
    return PublishedService(
        id=id_,
        endpoint=endpoint,
        definition=definition,
        health=health,
        is_probed=port.protocol == "tcp" and not check,
        is_healthy=health != "critical" and not check,
        is_ingress=container.is_ingress,
    )
