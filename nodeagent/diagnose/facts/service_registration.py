"""Facts about the containers of this node that are to be services in Consul."""

from __future__ import annotations

from typing import TypedDict

from nodeagent.diagnose.facts import Context, Source
from nodeagent.diagnose.facts.engine_config import data_root
from nodeagent.features.services.container_services import offer_of
from nodeagent.machine.published_containers import FILE, read


class Offers(TypedDict, total=False):
    """What the containers offer; empty where the spec has no services."""

    services: dict[str, str]  # names by id
    complaints: list[str]  # about settings that the agent does not follow
    unchanged_s: float  # for how long no container has come or gone


def _offers(context: Context) -> Offers:
    """The agent hears of a change in the same moment as this, and needs a little longer."""
    if context.spec is None or context.spec.services == "off":
        return {}
    probes = context.probes
    now = probes.clock()["now"]
    top = f"{data_root(context)}/containers"
    directory = probes.stat(top)
    changes = [directory.mtime_s] if directory else []
    services: dict[str, str] = {}
    complaints: list[str] = []
    for path in probes.glob(f"{top}/*/{FILE}"):
        file = probes.stat(path)
        changes.append(file.mtime_s if file else now)
        try:
            container = read(context.text(path))
        except (ValueError, KeyError, TypeError, AttributeError):  # the Engine's trouble
            continue
        if container and container.id in context.text(f"/proc/{container.pid}/cgroup"):
            offer = offer_of(container, context.spec.address)
            services |= {service.id: service.name for service in offer.services}
            complaints += offer.complaints
    return {
        "services": services,
        "complaints": complaints,
        "unchanged_s": now - max(changes, default=0.0),
    }


OFFERS = Source("containers", _offers)
SOURCES = (OFFERS,)
