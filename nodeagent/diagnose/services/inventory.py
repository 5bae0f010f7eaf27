"""Lists the running containers that this node knows about, with their addresses and mounts.

A manager knows all tasks. A worker knows its own containers, and the tasks in their networks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import field
from ipaddress import ip_address, ip_network

from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import JsonView, flag, text, views
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, parse_json_object
from nodeagent.diagnose.engine.data_root import container_directory, read_containers
from nodeagent.diagnose.engine.facts import query_engine
from nodeagent.diagnose.services.tasks import list_services
from nodeagent.diagnose.services.variables import OddVariable, odd_variables
from nodeagent.machine.docker.containers import CONFIG_FILE
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.model import short_hostname
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import STACK_LABEL, FileReference, SwarmService, SwarmTask
from nodeagent.shared.volumes.mounts import DISPOSABLE_LABEL

MAX_PASSWORD_BYTES = 200  # a longer secret is mostly a file of several lines, such as a key


class ListedNetwork(JsonView):
    """One entry of `GET /networks`."""

    id = text("Id")
    name = text("Name")
    driver = text("Driver")
    is_attachable = flag("Attachable")
    is_internal = flag("Internal")
    gateways = views("IPAM.Config", lambda pool: str(pool.get("Gateway") or ""))
    subnets = views("IPAM.Config", lambda pool: str(pool.get("Subnet") or ""))

    def is_overlay_with(self, host: str) -> bool:
        """Whether it is an overlay network, and `host` is an address in it."""
        with contextlib.suppress(ValueError):  # it is a name
            is_inside = any(ip_address(host) in ip_network(each) for each in self.subnets)
            return is_inside and self.driver == "overlay"
        return False


@frozen_dataclass(kw_only=True)
class KnownContainer:
    """A running container, on this node or on another."""

    name: str  # of its service, if it is a task
    is_task: bool = True
    aliases: Sequence[str] = ()  # other names and addresses, where the Swarm's specs are not known
    task_id: str = ""  # only on another node
    container_id: str = ""
    node: str
    is_on_manager: bool = False
    began_at: float = 0.0
    pid: int = 0  # 0 on another node
    addresses: dict[str, str]  # by the network's name
    environment: Sequence[str] = field(default=(), repr=False)
    mounts: dict[str, str] = field(default_factory=dict)  # sources by their targets; "" for none
    # Only on this node: the paths of the mounts that can hold data, by their targets.
    written: dict[str, str] = field(default_factory=dict)
    secret_ids: dict[str, str] = field(default_factory=dict)  # by their paths in the container


@frozen_dataclass(kw_only=True)
class Inventory:
    containers: list[KnownContainer]
    networks: list[ListedNetwork]
    services: Sequence[SwarmService] = ()  # all on a manager, else none
    nodes: Sequence[SwarmNode] = ()  # likewise


def read_networks(context: Context) -> list[ListedNetwork]:
    return [ListedNetwork(entry) for entry in query_engine(context, "/networks")]


def read_inventory(context: Context) -> Inventory:
    """Raises HostError if the Engine does not answer."""
    networks = context.cached(read_networks)
    services = context.cached(list_services)
    is_manager = services is not None or bool(
        nested_object(query_engine(context, "/info"), "Swarm").get("ControlAvailable")
    )
    local = {
        each["id"]: local_container(context, each, is_on_manager=is_manager)
        for each in context.cached(read_containers)
        if each["state"] == "running"
    }
    if services is None:
        containers = [*local.values(), *_tasks_from_gossip(context, networks)]
        return Inventory(containers=containers, networks=networks)
    nodes = {entry["ID"]: SwarmNode.from_api(entry) for entry in query_engine(context, "/nodes")}
    names = {service.id: service.name for service in services}
    # A task's container that the Swarm does not list as running is not yet healthy.
    containers = [each for each in local.values() if not each.is_task]
    for task in map(SwarmTask, query_engine(context, "/tasks")):
        if task.is_running and task.service_id in names and task.node_id in nodes:
            listed = _task_container(task, names[task.service_id], nodes[task.node_id])
            containers.append(local.get(task.container_id, listed))
    return Inventory(
        containers=containers, networks=networks, services=services, nodes=list(nodes.values())
    )


def _task_container(task: SwarmTask, service_name: str, node: SwarmNode) -> KnownContainer:
    mounts = {mount.target: mount.source for mount in task.template.mounts}
    return KnownContainer(
        name=service_name,
        task_id=task.id,
        node=node.name,
        is_on_manager=node.role == "manager",
        began_at=task.state_since,
        addresses={each.network_name: each.address for each in task.attachments},
        environment=task.template.environment,
        mounts=dict.fromkeys(task.template.mounted_paths, "") | mounts,
    )


def local_container(
    context: Context, stored: StoredContainer, *, is_on_manager: bool = False
) -> KnownContainer:
    """A `StoredContainer` lacks the environment, which may hold secrets, so its file is read."""
    path = f"{container_directory(context, stored['id'])}/{CONFIG_FILE}"
    file = parse_json_object(context.read_text(path))
    networks = nested_object(file, "NetworkSettings", "Networks")
    name = stored["service"] or stored["name"]
    stack = nested_object(file, "Config", "Labels").get(STACK_LABEL, "")
    aliases = [name.removeprefix(f"{stack}_")]
    for settings in networks.values():
        aliases += settings.get("Aliases") or ()
    written = {}
    is_disposable = nested_object(file, "Config", "Labels").get(DISPOSABLE_LABEL) == "true"
    for target, mount in nested_object(file, "MountPoints").items():
        if mount.get("RW") and mount.get("Type") != "tmpfs" and not is_disposable:
            written[target] = f"/proc/{stored['pid']}/root{target}"
    secrets = file.get("SecretReferences") or ()
    files = [*secrets, *(file.get("ConfigReferences") or ())]
    return KnownContainer(
        name=name,
        aliases=aliases,
        is_task=bool(stored["service"]),
        container_id=stored["id"],
        node=short_hostname(context.probes.hostname()),
        is_on_manager=is_on_manager,
        began_at=stored["began_at"],
        pid=stored["pid"],
        addresses={network: networks[network].get("IPAddress", "") for network in networks},
        environment=nested_object(file, "Config").get("Env") or (),
        mounts={FileReference(each).path: "" for each in files} | stored["mounts"],
        written=written,
        secret_ids={FileReference(each).path: each.get("SecretID", "") for each in secrets},
    )


def odd_variables_of(context: Context, container: KnownContainer) -> Iterator[OddVariable]:
    """Of a secret, only the last byte is read, and only if it is as short as a password."""

    def ends_in_newline(target: str) -> bool:
        if target not in container.secret_ids:
            return False
        directory = container_directory(context, container.container_id)
        path = f"{directory}/mounts/secrets/{container.secret_ids[target]}"
        file = context.probes.stat(path)
        is_short = file is not None and file.size_bytes <= MAX_PASSWORD_BYTES
        return is_short and context.probes.tail(path, 1) == "\n"

    return odd_variables(container.environment, container.mounts, ends_in_newline)


def _tasks_from_gossip(
    context: Context, networks: Sequence[ListedNetwork]
) -> Iterator[KnownContainer]:
    """Yield the tasks that the gossip has made known in this node's overlay networks."""
    for network in networks:
        if network.driver != "overlay" or network.name == "ingress":
            continue
        try:
            details = query_engine(context, f"/networks/{network.id}?verbose=true")
        except HostError:
            continue
        services = nested_object(details, "Services")
        for name in filter(None, services):  # under "" are the containers that are not tasks
            for task in services[name].get("Tasks") or ():
                yield KnownContainer(
                    name=name,
                    node=nested_object(task, "Info").get("Host IP", "another node"),
                    addresses={network.name: task["EndpointIP"]},
                    aliases=[services[name].get("VIP", "")],
                )
