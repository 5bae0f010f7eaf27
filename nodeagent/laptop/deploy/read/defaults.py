"""Fills in the defaults that `docker-compose config` prints, after all files are merged."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

SECTIONS = ("networks", "volumes", "configs", "secrets")

Entry = dict[str, Any]


def fill_in(model: Entry, variables: Mapping[str, str]) -> None:
    services = model.setdefault("services", {}).values()
    for service in services:
        _fill_in_service(service)
        if "build" in service:
            fill_in_build(service["build"], variables)
    if any("default" in service.get("networks", ()) for service in services):
        model.setdefault("networks", {}).setdefault("default", {})
    for network in model.get("networks", {}).values():
        network.setdefault("ipam", {})
    for section in SECTIONS:
        for key, entry in model.get(section, {}).items():
            if entry.get("external"):
                entry.setdefault("name", key)


def _fill_in_service(service: Entry) -> None:
    service.setdefault("command", None)
    service.setdefault("entrypoint", None)
    if not service.keys() & {"networks", "network_mode", "provider"}:
        service["networks"] = {"default": None}
    if service.get("pull_policy") == "if_not_present":
        service["pull_policy"] = "missing"
    if "extra_hosts" in service:
        service["extra_hosts"].sort()
    for port in service.get("ports", ()):
        port.setdefault("mode", "ingress")
        port.setdefault("protocol", "tcp")
    for secret in service.get("secrets", ()):
        secret.setdefault("target", f"/run/secrets/{secret.get('source')}")
    for mount in service.get("volumes", ()):
        if mount.get("bind", {}).get("create_host_path"):
            del mount["bind"]["create_host_path"]
    for name, dependency in _implied_dependencies(service):
        service.setdefault("depends_on", {}).setdefault(name, dependency)
    for dependency in service.get("depends_on", {}).values():
        dependency.setdefault("condition", "service_started")
        dependency.setdefault("required", True)
    _fill_in_resources(service)


def _fill_in_resources(service: Entry) -> None:
    requests = list(service.get("gpus", ()))
    if "deploy" in service:
        service["deploy"].setdefault("placement", {})
        resources = service["deploy"].setdefault("resources", {})
        requests += resources.get("reservations", {}).get("devices", ())
    for request in requests:
        if "device_ids" not in request:
            request.setdefault("count", -1)  # all devices


def _implied_dependencies(service: Entry) -> Iterator[tuple[str, Entry]]:
    for link in service.get("links", ()):
        yield link.partition(":")[0], {"restart": True}
    for key in ("network_mode", "ipc", "pid", "uts", "cgroup"):
        if service.get(key, "").startswith("service:"):
            yield service[key].removeprefix("service:"), {"restart": True}
    for source in service.get("volumes_from", ()):
        if not source.startswith("container:"):
            yield source.partition(":")[0], {}


def fill_in_build(build: Entry, variables: Mapping[str, str]) -> None:
    if "dockerfile_inline" not in build:
        build.setdefault("dockerfile", "Dockerfile")
    for name, value in build.pop("args", {}).items():
        if value is not None or name in variables:
            build.setdefault("args", {})[name] = variables[name] if value is None else value
