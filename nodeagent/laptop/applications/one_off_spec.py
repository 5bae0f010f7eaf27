"""The spec of the temporary service in whose container `exec --new` runs a command.

Secrets and overlay networks need a task of the Swarm. Its process is a placeholder: the node's own
flock(1), which is mounted with its libraries because the image may have no shell. It waits for a
lock that our SSH session holds, so the container ends with that session, however the session ends.
This module has no side effects.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import RefusedError
from nodeagent.core.json_text import nested_object
from nodeagent.machine.docker.one_off_on_node import NodeOffer
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import ONE_OFF_LABEL, STACK_LABEL, Mount, SwarmService
from nodeagent.shared.volumes.mounts import BINDS_LABEL, CONCURRENT_LABEL, DISPOSABLE_LABEL
from nodeagent.shared.volumes.writers import PARTNERS_LABEL

#: No node meets this constraint. It stops a global service, which cannot be scaled to 0.
STOP_CONSTRAINT = "node.labels.nodeagent.stopped==true"
#: The libraries that this variable lists are built for the image, and can crash the placeholder.
PRELOAD = "LD_PRELOAD"
DIRECTORY = "/.nodeagent"  # in the container
MAX_NAME_LENGTH = 63  # of a service

# Any other label may send traffic to the container, or have it backed up.
_KEPT_LABELS = (STACK_LABEL, BINDS_LABEL, CONCURRENT_LABEL, DISPOSABLE_LABEL)
# The Engine's DNS also answers for a container's host name.
_DROPPED_KEYS = ("Args", "Hostname", "OpenStdin", "TTY")
_PER_TASK = re.compile(r"{{[^}]*\.Task\.(ID|Name)\b")


def one_off_name(service: SwarmService, random_part: str) -> str:
    suffix = f"-exec-{random_part}"
    return service.name[: MAX_NAME_LENGTH - len(suffix)] + suffix


def lock_file(name: str) -> str:
    """Return the path on the node of the file whose lock keeps the container running."""
    return f"/run/nodeagent-{name}.lock"


def own_constraints(service: SwarmService) -> list[str]:
    return [each for each in service.template.constraints if each != STOP_CONSTRAINT]


def one_off_spec(
    service: SwarmService,
    name: str,
    node: SwarmNode,
    offer: NodeOffer,
    *,
    partners: Collection[str] = (),
    is_per_node: bool = False,
) -> JsonObject:
    """Return the spec; raises RefusedError if it would get other data than the service has.

    `partners` are the services beside which it may write. If each node has its own copy of the
    data, the one task is global: the servers would record a single replica's copy as the live one.
    """
    template = service.template
    labels = {**_kept_labels(service.labels), ONE_OFF_LABEL: service.name}
    labels[PARTNERS_LABEL] = ",".join(sorted({name, *partners}))
    fields = task_fields(service, node) if is_per_node or service.is_global else {}
    networks = [{**each.data, "Aliases": []} for each in service.networks]
    placement = {
        "Constraints": [*own_constraints(service), f"node.id=={node.id}"],
        "Platforms": [each.data for each in template.platforms],
    }
    return {
        "Name": name,
        "Labels": labels,
        "Mode": {"Global": {}} if is_per_node else {"Replicated": {"Replicas": 1}},
        "EndpointSpec": {"Mode": "dnsrr"},
        "TaskTemplate": {
            "ContainerSpec": _container(service, name, offer, fields),
            "Networks": networks,
            "Placement": placement,
            "Resources": {"Limits": nested_object(template.data, "Resources").get("Limits")},
            "RestartPolicy": {"Condition": "none"},
        },
    }


def preload_setting(service: SwarmService, offer: NodeOffer) -> list[str]:
    """Return the setting of PRELOAD, if there is any, which the command must get back."""
    settings = (*offer.image_environment, *service.template.environment)
    return [each for each in settings if each.startswith(f"{PRELOAD}=")][-1:]


def expand(text: str, service: SwarmService, fields: Mapping[str, str] | None = None) -> str:
    """Fill in the templates that refer to the service, and those with these other fields."""
    values = {
        ".Service.Name": service.name,
        ".Service.ID": service.id,
        **{f'index .Service.Labels "{key}"': str(value) for key, value in service.labels.items()},
        **(fields or {}),
    }
    return re.sub(r"{{\s*(.*?)\s*}}", lambda found: values.get(found[1], found[0]), text)


def task_fields(service: SwarmService, node: SwarmNode) -> dict[str, str]:
    """Return the fields for `expand` of the task whose place the new container takes."""
    slot = node.id if service.is_global else "1"
    return {".Task.Slot": slot, ".Node.ID": node.id, ".Node.Hostname": node.hostname}


def _container(
    service: SwarmService, name: str, offer: NodeOffer, fields: Mapping[str, str]
) -> JsonObject:
    template = service.template
    mounts = [_own_mount(mount, service, fields) for mount in template.mounts]
    for target, source in {**offer.files, "lock": lock_file(name)}.items():
        path = f"{DIRECTORY}/{target}"
        mounts.append({"Type": "bind", "Source": source, "Target": path, "ReadOnly": True})
    environment = [expand(each, service, fields) for each in template.environment]
    environment = [each for each in environment if each.partition("=")[0] != PRELOAD]
    flock = [f"{DIRECTORY}/loader", "--library-path", DIRECTORY, f"{DIRECTORY}/flock"]
    return {
        **{key: value for key, value in template.container.items() if key not in _DROPPED_KEYS},
        # Once it has the lock, flock must run some program.
        "Command": [*flock, "--shared", f"{DIRECTORY}/lock", *flock, "--version"],
        "Env": [*environment, PRELOAD],  # without a value, it unsets the image's variable
        "Healthcheck": {"Test": ["NONE"]},
        "Labels": _kept_labels(template.labels),
        "Mounts": mounts,
    }


def _own_mount(mount: Mount, service: SwarmService, fields: Mapping[str, str]) -> JsonObject:
    source = expand(mount.source, service, fields)
    if mount.kind == "volume" and _PER_TASK.search(source):
        source = ""  # a new volume in either case, but an anonymous one is removed afterwards
    if re.search(r"{{[^}]*\.Service\b", source):
        message = f"--new cannot fill in the template {mount.source} in a mount of {service.name}"
        raise RefusedError(one_line(f"{message}: use exec without --new"))
    return {**mount.data, "Source": source}


def _kept_labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {name: labels[name] for name in _KEPT_LABELS if name in labels}
