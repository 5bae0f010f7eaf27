"""Facts about the containers of this node that are to be services in Consul."""

from __future__ import annotations

from typing import TypedDict

from nodeagent.agent.features.services.names_and_tags import derive_services
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.config_facts import data_root
from nodeagent.machine.docker.published_ports_from_disk import CONFIG_FILE, parse_container
from nodeagent.machine.probes.protocol import PROBE_LABEL


class ExpectedServices(TypedDict, total=False):
    """The services that the containers should have in Consul; empty if the spec turns them off."""

    services: dict[str, str]  # names by id
    complaints: list[str]  # about settings that the agent does not follow
    unchanged_s: float  # for how long no container has come or gone


def _expected_services(context: Context) -> ExpectedServices:
    """Return the services to expect, and for how long the containers have been unchanged.

    The agent learns of a change at the same moment as this source, and needs a little time to
    register it.
    """
    if context.spec is None or context.spec.services == "off":
        return {}
    probes = context.probes
    now = probes.clock()["now"]
    root = data_root(context)
    # The Engine writes this file when a container joins or leaves a network. The one that
    # `diagnose` starts has none, but it does change the time of the containers' directory.
    endpoints = probes.stat(f"{root}/network/files/local-kv.db")
    change_times = [endpoints.mtime_s] if endpoints else []
    services: dict[str, str] = {}
    complaints: list[str] = []
    for path in probes.glob(f"{root}/containers/*/{CONFIG_FILE}"):
        text = context.read_text(path)
        file = probes.stat(path)
        if file is None or PROBE_LABEL in text:
            continue
        change_times.append(file.mtime_s)
        try:
            container = parse_container(text)
        except (ValueError, KeyError, TypeError, AttributeError):  # the Engine's problem
            continue
        if container and container.id in context.read_text(f"/proc/{container.pid}/cgroup"):
            offer = derive_services(container, context.spec.address)
            services |= {service.id: service.name for service in offer.services}
            complaints += offer.warnings
    return {
        "services": services,
        "complaints": complaints,
        "unchanged_s": now - max(change_times, default=0.0),
    }


EXPECTED_SERVICES = FactSource("containers", _expected_services)
SOURCES = (EXPECTED_SERVICES,)
