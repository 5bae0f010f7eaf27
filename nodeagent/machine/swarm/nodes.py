"""The nodes of a native Swarm, as a manager reports them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import JsonView, attribute, mapping, text, views
from nodeagent.core.json_text import nested_object
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.machine.swarm.task_template import Platform, Resources


class Plugin(JsonView):
    kind = text("Type")  # Log | Network | Volume
    name = text("Name")


class NodeDescription(JsonView):
    """What a node's Engine says of itself."""

    hostname = text("Hostname")
    platform = attribute("Platform", Platform)
    resources = attribute("Resources", Resources)
    engine_version = text("Engine.EngineVersion")
    engine_labels = mapping("Engine.Labels")
    plugins = views("Engine.Plugins", Plugin)


@frozen_dataclass
class SwarmNode:
    """One entry of `GET /nodes`.

    A node that has left stays listed as down until it is removed. If it joins again it is listed a
    second time, with the same name and a different id.
    """

    id: str
    name: str  # its host name, without a domain and in lower case
    role: str  # manager | worker: the desired role, which it may not have yet
    state: str  # ready | down | unknown | disconnected
    availability: str = "active"  # active | pause | drain
    address: str = ""  # that a manager advertises; else `seen_address`
    is_reachable: bool = False  # a manager that takes part in their quorum
    is_leader: bool = False
    labels: Mapping[str, str] = field(default_factory=dict)  # `docker node update --label-add`
    # From which it connects to a manager; the leader's own can be 0.0.0.0 or 127.0.0.1.
    seen_address: str = field(default="", compare=False)
    description: NodeDescription = field(default_factory=NodeDescription, compare=False)

    @classmethod
    def from_api(cls, entry: JsonObject) -> SwarmNode:
        """Parse an entry; an empty one gives a node without a name that is down."""
        spec, status = nested_object(entry, "Spec"), nested_object(entry, "Status")
        manager = nested_object(entry, "ManagerStatus")
        description = NodeDescription(entry.get("Description"))
        seen_address = status.get("Addr") or ""
        return cls(
            id=entry.get("ID") or "",
            name=short_hostname(description.hostname),
            role=spec.get("Role") or "",
            state=status.get("State") or "down",
            availability=spec.get("Availability") or "active",
            address=str(manager.get("Addr") or "").rpartition(":")[0] or seen_address,
            is_reachable=manager.get("Reachability") == "reachable",
            is_leader=bool(manager.get("Leader")),
            labels=spec.get("Labels") or {},
            seen_address=seen_address,
            description=description,
        )

    @property
    def hostname(self) -> str:
        """Its whole host name, as a constraint and `docker node` want it."""
        return self.description.hostname or self.name
