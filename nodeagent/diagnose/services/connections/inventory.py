"""Lists the cluster's services and containers, with their names, networks and addresses.

A manager knows all services. A worker knows its containers, and the services in their networks.
"""

from __future__ import annotations

import contextlib
import urllib.parse
from dataclasses import dataclass, field

from nodeagent.core.errors import HostError
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, parse_json_object
from nodeagent.diagnose.engine.config_facts import data_root
from nodeagent.diagnose.engine.containers import read_containers
from nodeagent.diagnose.engine.facts import query_engine
from nodeagent.diagnose.services.facts import list_services
from nodeagent.machine.docker.published_ports_from_disk import CONFIG_FILE
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.docker.timestamps import parse_timestamp
from nodeagent.machine.model import JsonObject, short_hostname

STACK_LABEL = "com.docker.stack.namespace"
RUNNING = urllib.parse.quote('{"desired-state":["running"]}')


@dataclass(kw_only=True, eq=False)
class Instance:
    """A running task or container."""

    task_id: str = ""
    container_id: str = ""
    node: str
    is_on_manager: bool = False
    began_at: float = 0.0
    pid: int = 0  # 0 on another node
    addresses: dict[str, str] = field(default_factory=dict)  # by network
    environment: list[str] = field(default_factory=list, repr=False)
    mounts: dict[str, str] = field(default_factory=dict)  # sources, by their paths inside


@dataclass(kw_only=True, eq=False)
class Workload:
    """A service, or a container that is no task."""

    name: str
    is_service: bool = True
    stack: str = ""
    desired: int | None = None  # tasks; None if that is not known
    aliases: dict[str, list[str]] = field(default_factory=dict)  # by network; has all networks
    virtual_addresses: list[str] = field(default_factory=list)
    targets: dict[int, int] = field(default_factory=dict)  # by published TCP port
    constraints: list[str] = field(default_factory=list)
    has_own_names: bool = False  # it has extra hosts, or DNS settings
    instances: list[Instance] = field(default_factory=list)

    @property
    def networks(self) -> list[str]:
        """Those in which names resolve."""
        return sorted(set(self.aliases) - {"ingress", "bridge", "host", "none"})

    @property
    def short_name(self) -> str:
        return self.name.removeprefix(f"{self.stack}_")

    def is_called(self, host: str) -> bool:
        """Whether this is its name in any network, or one of its addresses."""
        names = [self.name, self.short_name, *self.virtual_addresses]
        for aliases in self.aliases.values():
            names += aliases
        for instance in self.instances:
            names += instance.addresses.values()
        return host.lower().removeprefix("tasks.") in map(str.lower, names)


@dataclass(kw_only=True)
class Inventory:
    is_complete: bool = False  # it has all services
    workloads: dict[str, Workload] = field(default_factory=dict)
    networks: dict[str, JsonObject] = field(default_factory=dict)  # by name
    node_addresses: set[str] = field(default_factory=set)


def read_inventory(context: Context) -> Inventory:
    """Raises HostError if the Engine does not answer."""
    inventory = Inventory(networks={n["Name"]: n for n in query_engine(context, "/networks")})
    services = context.cached(list_services)
    if services is not None:
        inventory.is_complete = True
        _add_swarm(context, inventory, services)
    swarm = {} if inventory.is_complete else nested_object(query_engine(context, "/info"), "Swarm")
    is_manager = inventory.is_complete or bool(swarm.get("ControlAvailable"))
    for container in context.cached(read_containers):
        if container["state"] == "running":
            _add_container(context, inventory, container).is_on_manager = is_manager
    if not inventory.is_complete:
        _add_neighbours(context, inventory)
    return inventory


def _add_swarm(context: Context, inventory: Inventory, services: list[JsonObject]) -> None:
    network_names = {network["Id"]: name for name, network in inventory.networks.items()}
    by_id = {service["ID"]: _parse_service(service, network_names) for service in services}
    inventory.workloads = {workload.name: workload for workload in by_id.values()}
    nodes = {node["ID"]: node for node in query_engine(context, "/nodes")}
    inventory.node_addresses = {nested_object(n, "Status").get("Addr", "") for n in nodes.values()}
    for task in query_engine(context, f"/tasks?filters={RUNNING}"):
        status, node = task["Status"], nodes.get(task.get("NodeID"), {})
        if status["State"] != "running" or task.get("ServiceID") not in by_id:
            continue
        spec = nested_object(task, "Spec", "ContainerSpec")
        instance = Instance(
            task_id=task["ID"],
            container_id=nested_object(status, "ContainerStatus").get("ContainerID", ""),
            node=short_hostname(nested_object(node, "Description").get("Hostname", "")),
            is_on_manager=nested_object(node, "Spec").get("Role") == "manager",
            began_at=parse_timestamp(status["Timestamp"]),
            environment=spec.get("Env") or [],
            mounts={each["Target"]: each.get("Source", "") for each in spec.get("Mounts") or ()},
        )
        for secret in spec.get("Secrets") or ():
            name = nested_object(secret, "File").get("Name", "")
            instance.mounts[name if name.startswith("/") else f"/run/secrets/{name}"] = ""
        for attachment in task.get("NetworksAttachments") or ():
            for address in (attachment.get("Addresses") or ())[:1]:
                instance.addresses[attachment["Network"]["Spec"]["Name"]] = address.split("/")[0]
        by_id[task["ServiceID"]].instances.append(instance)


def _parse_service(service: JsonObject, network_names: dict[str, str]) -> Workload:
    spec, endpoint = service["Spec"], nested_object(service, "Endpoint")
    container = nested_object(spec, "TaskTemplate", "ContainerSpec")
    attachments = nested_object(spec, "TaskTemplate").get("Networks") or spec.get("Networks") or ()
    return Workload(
        name=spec["Name"],
        stack=nested_object(spec, "Labels").get(STACK_LABEL, ""),
        desired=nested_object(service, "ServiceStatus").get("DesiredTasks"),
        # The Swarm has its own id for the network `host`, which the Engine does not list.
        aliases={
            network_names.get(each["Target"], "host"): each.get("Aliases") or []
            for each in attachments
        },
        virtual_addresses=[
            each.get("Addr", "").split("/")[0] for each in endpoint.get("VirtualIPs") or ()
        ],
        targets={
            each.get("PublishedPort", 0): each.get("TargetPort", 0)
            for each in endpoint.get("Ports") or ()
            if each.get("Protocol") == "tcp"
        },
        constraints=nested_object(spec, "TaskTemplate", "Placement").get("Constraints") or [],
        has_own_names=bool(container.get("Hosts") or container.get("DNSConfig")),
    )


def _add_container(context: Context, inventory: Inventory, container: StoredContainer) -> Instance:
    path = f"{context.cached(data_root)}/containers/{container['id']}/{CONFIG_FILE}"
    file = parse_json_object(context.read_text(path))
    name = container["service"] or container["name"]
    stack = nested_object(file, "Config", "Labels").get(STACK_LABEL, "")
    workload = inventory.workloads.setdefault(
        name, Workload(name=name, is_service=bool(container["service"]), stack=stack)
    )
    listed = [each for each in workload.instances if each.container_id == container["id"]]
    node = short_hostname(context.probes.hostname())
    instance = listed[0] if listed else Instance(container_id=container["id"], node=node)
    is_swarm_listed = inventory.is_complete and workload.is_service
    if not is_swarm_listed:  # else a task that the Swarm does not list is not yet healthy
        workload.instances.append(instance)
    instance.pid, instance.began_at = container["pid"], container["began_at"]
    instance.environment = nested_object(file, "Config").get("Env") or []
    instance.mounts |= container["mounts"]
    for network, settings in nested_object(file, "NetworkSettings", "Networks").items():
        if not is_swarm_listed:
            workload.aliases.setdefault(network, settings.get("Aliases") or [])
        if settings.get("IPAddress"):
            instance.addresses[network] = settings["IPAddress"]
    return instance


def _add_neighbours(context: Context, inventory: Inventory) -> None:
    """Add the tasks on other nodes that the gossip has made known in this node's networks."""
    for name, network in inventory.networks.items():
        if network.get("Driver") != "overlay" or name == "ingress":
            continue
        services: JsonObject = {}
        with contextlib.suppress(HostError):
            path = f"/networks/{network['Id']}?verbose=true"
            services = nested_object(query_engine(context, path), "Services")
        for service_name in filter(None, services):
            workload = inventory.workloads.setdefault(service_name, Workload(name=service_name))
            workload.aliases.setdefault(name, [])
            workload.virtual_addresses.append(services[service_name].get("VIP", ""))
            for task in services[service_name].get("Tasks") or ():
                if not workload.is_called(task["EndpointIP"]):
                    node = nested_object(task, "Info").get("Host IP", "another node")
                    addresses = {name: task["EndpointIP"]}
                    workload.instances.append(Instance(node=node, addresses=addresses))
