"""Converts this node's services to Consul's registrations, and parses Consul's lists of services.

The services step compares the registered services with the desired ones, including their checks.
Consul does not return how a check was defined, so the definition is stored in the service's meta,
under CHECK_META_KEY.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from nodeagent.core.json_text import nested_object
from nodeagent.machine.consul.reserved_service_names import (
    DEFINITION_DIGEST_KEY,
    is_published_port_id,
    service_id,
)
from nodeagent.machine.model import JsonObject, RegisteredContainer, Service

CHECK_META_KEY = "nodeagent-check"


def register_arguments(service: Service) -> JsonObject:
    """Return the arguments of py-consul's `agent.service.register` for a service and its check.

    The check starts as passing, because the step registers a service once its port is in use.
    """
    if service.tcp:
        definition = f"tcp {service.tcp}"
        check = {"TCP": service.tcp, "Interval": "10s", "Timeout": "5s"}
    else:
        definition = f"ttl {service.ttl_s}"
        check = {"TTL": f"{service.ttl_s}s"}
    return {
        "name": service.name,
        "service_id": service.id,
        "port": service.port,
        "tags": list(service.tags),
        "meta": {**service.meta, CHECK_META_KEY: definition},
        "check": {"Status": "passing", **check},
    }


def parse_service(entry: JsonObject) -> Service:
    """Parse one entry of `GET /v1/agent/services`.

    Its meta may contain anything, because root on any worker can register services. An invalid
    check definition counts as no check.
    """
    meta = dict(nested_object(entry, "Meta"))
    kind, _, value = meta.pop(CHECK_META_KEY, "").partition(" ")
    is_ttl = kind == "ttl" and re.fullmatch("[0-9]{1,6}", value)
    return Service(
        name=entry["Service"],
        port=entry.get("Port", 0),
        tags=tuple(entry.get("Tags") or ()),
        meta=meta,
        tcp=value if kind == "tcp" else "",
        ttl_s=int(value) if is_ttl else 0,
    )


def services_by_node(entries: Iterable[JsonObject], name: str) -> dict[str, Service]:
    """Parse `GET /v1/catalog/service/NAME`, where the same fields have other names.

    Only the service that a node's own nodeagent registers is returned. Others can register more of
    the same name on that node, under other ids.
    """
    services = {}
    for entry in entries:
        if entry["ServiceID"] == service_id(name):
            services[entry["Node"]] = parse_service(
                {
                    "Service": entry["ServiceName"],
                    "Port": entry["ServicePort"],
                    "Tags": entry["ServiceTags"],
                    "Meta": entry["ServiceMeta"],
                }
            )
    return services


def nodes_with_service(instances: Iterable[JsonObject], name: str) -> frozenset[str]:
    """Return the nodes whose own service of this name is in `GET /v1/health/service/NAME`."""
    nodes = set()
    for instance in instances:
        if instance["Service"]["ID"] == service_id(name):
            nodes.add(instance["Node"]["Node"])
    return frozenset(nodes)


def registered_containers(
    entries: JsonObject, checks: JsonObject
) -> dict[str, RegisteredContainer]:
    """Parse the containers' services in `GET /v1/agent/services` and `GET /v1/agent/checks`."""
    critical = {check["ServiceID"] for check in checks.values() if check["Status"] == "critical"}
    services = {}
    for id_, entry in entries.items():
        if is_published_port_id(id_):
            digest = nested_object(entry, "Meta").get(DEFINITION_DIGEST_KEY, "")
            services[id_] = RegisteredContainer(digest, id_ in critical)
    return services
