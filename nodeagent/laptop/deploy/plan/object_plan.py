"""Plans a stack's networks, configs and secrets, and refuses what the Engine cannot change.

A Swarm cannot change a config or a secret, so each version gets a name from its content. This
module has no side effects.
"""

from __future__ import annotations

import base64
import ipaddress
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.json_text import nested_object
from nodeagent.laptop.deploy import on_node
from nodeagent.laptop.deploy.observe import Observation
from nodeagent.laptop.deploy.on_node import ObjectRequest
from nodeagent.laptop.deploy.refusal import Refusal
from nodeagent.laptop.deploy.specs import FileSpec, NetworkSpec, ServiceSpec, StackSpecs
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import STACK_LABEL, Mount, SwarmService

VERSION_LABEL = "nodeagent.version-of"  # only objects with this label are ever removed
MAX_NAME_LENGTH = 64  # swarmkit, manager/controlapi/common.go
#: A network gets these from the Swarm, or from the Engine's `default-network-opts`.
_ENGINES_OPTIONS = (
    "com.docker.network.driver.overlay.vxlanid_list",
    "com.docker.network.driver.mtu",
)
_NETWORK_FLAGS = {"Internal": "internal", "Attachable": "attachable", "EnableIPv6": "enable_ipv6"}

FileId = tuple[str, str]  # `config` or `secret`, and a name


@dataclass
class ObjectPlan:
    """Nothing may be changed if there are refusals."""

    requests: list[ObjectRequest] = field(default_factory=list)
    new: list[tuple[str, str]] = field(default_factory=list)  # the kinds and the names
    names: dict[FileId, str] = field(default_factory=dict)  # of the versions to use
    other_versions: list[FileId] = field(default_factory=list)  # to remove when they are unused
    refusals: list[Refusal] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def plan_objects(stack: StackSpecs, seen: Observation, directory: ClusterDirectory) -> ObjectPlan:
    plan = ObjectPlan()
    for network in stack.networks:
        _plan_network(plan, network, seen, directory)
    stored = {
        (kind, entry["Spec"]["Name"]): entry
        for kind, entries in seen.engine.files.items()
        for entry in entries
    }
    missing = used_files([each.service for each in stack.services]) - stored.keys()
    for file in stack.files:
        if file.spec is not None:
            _plan_file(plan, file, file.spec, stored, seen.engine.key)
        elif (file.kind, file.name) in missing:
            docker = ("nodeagent", "ssh", directory.path, "--", "docker")
            create = shell_command(*docker, file.kind, "create", file.name, "-") + " < FILE"
            plan.refusals.append(_missing(file, file.kind, create))
    wanted = {(kind, name) for (kind, _), name in plan.names.items()}
    for file_id, entry in stored.items():
        labels = nested_object(entry, "Spec", "Labels")
        if labels.get(STACK_LABEL) == stack.name and VERSION_LABEL in labels:
            plan.other_versions += [file_id] if file_id not in wanted else []
    plan.refusals += _refuse_volume_options(stack, seen)
    return plan


def used_files(services: Sequence[SwarmService]) -> set[FileId]:
    """Return the configs and secrets that a service uses, or would use after a rollback."""
    templates = [each.template for each in services] + [each.previous_template for each in services]
    return {(file.kind, file.name) for each in templates for file in (*each.configs, *each.secrets)}


def _refusal(subject: FileSpec | NetworkSpec, message: str, *advice: Line) -> Refusal:
    kind = subject.kind if isinstance(subject, FileSpec) else "network"
    return Refusal(subject.place.problem(f"{kind} {subject.key}", message), advice)


def _missing(subject: FileSpec | NetworkSpec, kind: str, command: str) -> Refusal:
    message = f"it is external, but the Swarm has no {kind} {subject.name}"
    return _refusal(subject, message, "To create it:", Fix(command))


# -- Networks


def _plan_network(
    plan: ObjectPlan, network: NetworkSpec, seen: Observation, directory: ClusterDirectory
) -> None:
    present = seen.engine.networks_by_name.get(network.name)
    if present and present.get("Scope") != "swarm":
        message = f"{network.name} already exists as a {present['Driver']} network of one node"
        advice = "If Compose has left it behind, stop that project, and remove the network:"
        docker = ("nodeagent", "ssh", directory.path, seen.server, "--", "docker")
        remove = Fix(shell_command(*docker, "network", "rm", network.name))
        plan.refusals.append(_refusal(network, message, advice, remove))
    elif network.spec is None:
        words = ("docker", "network", "create", "--driver", "overlay", network.name)
        create = shell_command("nodeagent", "ssh", directory.path, "--", *words)
        plan.refusals += [] if present else [_missing(network, "network", create)]
    elif present is None:
        plan.refusals += _refuse_overlaps(network, network.spec, seen.engine.networks)
        plan.requests.append(ObjectRequest(network.name, "/networks/create", network.spec))
        plan.new.append(("network", network.name))
    elif changed := _changed_network_options(present, network.spec):
        message = f"a Swarm cannot change {' and '.join(changed)} of the network {network.name}"
        subnet = " and another subnet" if _subnets(network.spec) else ""
        advice = (
            f"Undo that change. Or give the network a new `name`{subnet} in its definition: "
            "its services then restart in a new network."
        )
        plan.refusals.append(_refusal(network, message, advice))
    elif not _own_labels(network.spec).items() <= _own_labels(present).items():
        plan.notes.append(f"The network {network.name} keeps its labels, which affect no task.")


def _own_labels(network: JsonObject) -> dict[str, str]:
    labels = nested_object(network, "Labels")
    return {key: value for key, value in labels.items() if key != STACK_LABEL}


def _changed_network_options(present: JsonObject, wanted: JsonObject) -> list[str]:
    changed = [
        f"`{name}`"
        for key, name in _NETWORK_FLAGS.items()
        if bool(present.get(key)) != bool(wanted.get(key))
    ]
    if present.get("Driver") != wanted.get("Driver"):
        changed.append("`driver`")
    options, wanted_options = nested_object(present, "Options"), nested_object(wanted, "Options")
    keys = (options.keys() - set(_ENGINES_OPTIONS)) | wanted_options.keys()
    if any(options.get(key) != wanted_options.get(key) for key in keys):
        changed.append("`driver_opts`")
    if not _subnets(wanted) <= _subnets(present):
        changed.append("the subnet")
    return changed


def _subnets(network: JsonObject) -> set[ipaddress.IPv4Network | ipaddress.IPv6Network]:
    pools = nested_object(network, "IPAM").get("Config") or ()
    return {ipaddress.ip_network(each["Subnet"], False) for each in pools if each.get("Subnet")}


def _refuse_overlaps(
    network: NetworkSpec, spec: JsonObject, present: Sequence[JsonObject]
) -> Iterator[Refusal]:
    """The Swarm would accept the network, and never start a task in it."""
    for subnet in _subnets(spec):
        for other in (each for each in present if each.get("Scope") == "swarm"):
            if any(
                each.version == subnet.version and subnet.overlaps(each) for each in _subnets(other)
            ):
                message = f"its subnet {subnet} overlaps that of the network {other['Name']}"
                yield _refusal(network, message, "Choose another subnet, or remove `ipam`.")


# -- Configs and secrets


def _plan_file(
    plan: ObjectPlan,
    file: FileSpec,
    spec: JsonObject,
    stored: Mapping[FileId, JsonObject],
    key: str,
) -> None:
    digest = on_node.keyed_digest(key, file.content)
    name, labels = file.name, dict(nested_object(spec, "Labels"))
    if file.is_versioned:
        name = plan.names[file.kind, file.name] = _version_name(file, spec, key)
        labels[VERSION_LABEL] = file.name
    elif file.kind == "secret" and file.content:
        labels[on_node.DIGEST_LABEL] = digest
    body = {**spec, "Name": name, "Labels": labels}
    if file.content:
        body["Data"] = base64.b64encode(file.content).decode()
    present = stored.get((file.kind, name))
    if present is None:
        plan.requests.append(ObjectRequest(name, f"/{file.kind}s/create", body))
        plan.new.append((file.kind, name))
    elif not file.is_versioned and _differs(present, spec, digest):
        advice = "Give it a new `name`; or remove `name`, so that each version gets its own."
        message = f"a Swarm cannot change the {file.kind} {name}, which has another content"
        plan.refusals.append(_refusal(file, message, advice))
    elif nested_object(present, "Spec", "Labels") != labels:
        # The Swarm refuses this if a secret without a digest has another content, so it goes first.
        path = f"/{file.kind}s/{present['ID']}/update?version={present['Version']['Index']}"
        plan.requests.insert(0, ObjectRequest(name, path, body))


def _version_name(file: FileSpec, spec: JsonObject, key: str) -> str:
    """Running stacks have these names, so another way to derive them would restart services."""
    driver = nested_object(spec, "Templating").get("Name", "")
    digest = on_node.keyed_digest(key, f"{file.name}\0{driver}\0".encode() + file.content)
    return f"{file.name[: MAX_NAME_LENGTH - len(digest) - 1]}-{digest}"


def _differs(present: JsonObject, spec: JsonObject, digest: str) -> bool:
    for key in ("Templating", "Driver"):
        own, stored = nested_object(spec, key), nested_object(present, "Spec", key)
        if any(
            (own.get(each) or None) != (stored.get(each) or None) for each in ("Name", "Options")
        ):
            return True
    return present["Digest"] not in ("", digest)


# -- Volumes


def _refuse_volume_options(stack: StackSpecs, seen: Observation) -> Iterator[Refusal]:
    """An Engine uses an existing volume as it is, whatever a service's mount says (moby#36167)."""
    copies: dict[str, list[tuple[str, JsonObject]]] = {}  # by the name, each with its node
    for node, listed in seen.listings.items():
        for volume in listed.volumes:
            copies.setdefault(volume["Name"], []).append((node, volume))
    reported = set()
    for service in stack.services:
        for mount in _mounts_with_options(service, seen):
            nodes = [node for node, it in copies.get(mount.source, ()) if _has_other(it, mount)]
            if nodes and mount.source not in reported:
                reported.add(mount.source)
                message = (
                    f"its volume {mount.source} exists on {nodes[0]} with another `driver` or "
                    "other `driver_opts`, which Docker cannot change"
                )
                advice = (
                    "Undo that change. Or give the volume a new `name` in its definition: the "
                    "service then uses a new volume, and the existing one keeps its data."
                )
                yield Refusal(service.problem(message), [advice])


def _mounts_with_options(service: ServiceSpec, seen: Observation) -> list[Mount]:
    """A volume without options in the file may have been created by hand, with any."""
    present, mounts = seen.swarm.by_name.get(service.name), service.service.template.mounts
    earlier = present.template.mounts if present else []
    sources = {each.source for each in earlier if _has_options(each)}
    # An external volume has no labels.
    defined = [e for e in mounts if e.kind == "volume" and e.source and e.volume_labels]
    return [each for each in defined if _has_options(each) or each.source in sources]


def _has_options(mount: Mount) -> bool:
    return bool(mount.driver_options) or _driver(mount.driver) != "local"


def _has_other(volume: JsonObject, mount: Mount) -> bool:
    """Whether a volume has another driver or other options than a mount."""
    if _driver(volume["Driver"]) != _driver(mount.driver):
        return True
    # A plugin's volume may have been created through another node, without options here.
    is_local = _driver(mount.driver) == "local"
    options = nested_object(volume, "Options")
    return bool(is_local or options) and options != mount.driver_options


def _driver(name: str) -> str:
    return name.removesuffix(":latest") or "local"
