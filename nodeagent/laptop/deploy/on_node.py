"""Reads what `deploy` needs from a manager, and sends its changes to that manager's Engine.

It runs there: see machine/ssh/calls.py.
"""

from __future__ import annotations

import base64
import contextlib
import hmac
import json
import re
import select
import time
import urllib.parse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property
from typing import TypeVar

from nodeagent.core import json_text, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import JsonObject
from nodeagent.machine.docker.engine_requests import (
    EngineRefusal,
    ask_engine,
    ask_engine_or_none,
    connect_to_engine,
)
from nodeagent.machine.ssh.remote_programs import in_threads, output_of, read_text
from nodeagent.machine.swarm.services import STACK_LABEL
from nodeagent.machine.volumes.listings import ListedContainer
from nodeagent.shared.port_filter import PortFilter
from nodeagent.shared.records.release_records import RELEASE_LABEL

T = TypeVar("T")
DIGEST_LABEL = "nodeagent.digest"  # of a secret that is not named after its content
_LOG_TIMEOUT_S = 10  # a manager waits forever for a node that has just died
_MAX_LOG_BYTES = 2**21
_REGISTRY_TIMEOUT_S = 20
_BATCH_S = 5  # far less than a lock outlasts its confirmation
_SSH_PORT = re.compile(r"(?im)^listenaddress \S+:(\d+)")  # `ListenAddress` from OpenSSH 10.5 on
_LISTENER = re.compile(r'(?m)^(tcp|udp) +\S+ +\d+ +\d+ +\S+:(\d+) [^"\n]*(?:"([^"]*)")?')  # of ss
# The Engine has one status for most errors of a registry. These are Go's words for a failure of the
# network, the statuses of a server that is out of order, and those of a rate limit. Anything else
# is a refusal.
_NO_ANSWER = re.compile(
    r"dial (tcp|udp)|proxyconnect|connection (refused|reset)|[Tt]imeout|deadline exceeded|\bEOF\b"
    r"|no such host|server misbehaving|(?i:status)\b.*\b5\d\d\b|\b5\d\d (Bad|Gate|Inter|Serv)"
    r"|\btoomanyrequests\b|\b429 Too Many Requests"
)


@frozen_dataclass
class EngineFacts:
    """What a manager reports, apart from the listing of services."""

    key: str = field(repr=False)  # without it, a digest does not help to guess a password
    networks: tuple[JsonObject, ...]  # the Swarm's, and that manager's own
    files: Mapping[str, tuple[JsonObject, ...]]  # by kind; each has a `Digest`, if that is known
    now: float
    ssh_ports: tuple[int, ...] = ()  # on which its sshd listens, if that is known
    consul_offset: int = 0
    subnet_size: int = 24  # the prefix length of a new overlay network
    port_filter: PortFilter = PortFilter()

    @cached_property
    def network_names(self) -> dict[str, str]:
        """By the id."""
        return {network["Id"]: network["Name"] for network in self.networks}

    @cached_property
    def networks_by_name(self) -> dict[str, JsonObject]:
        """The first of each name."""
        return {network["Name"]: network for network in reversed(self.networks)}


@frozen_dataclass
class ObjectRequest:
    """A POST that creates or labels a network, a config or a secret."""

    name: str
    path: str
    body: JsonObject = field(repr=False)


@frozen_dataclass
class ServiceRequest:
    """Creates a service, or updates the one with this id if it still has the expected spec."""

    name: str
    spec: JsonObject = field(repr=False)
    id: str = ""
    expected: JsonObject | None = field(default=None, repr=False)
    login: str = field(default="", repr=False)


@frozen_dataclass
class LabelUpdate:
    """One update of a node's labels."""

    node_id: str
    labels: Mapping[str, str | None]  # None removes a label


@frozen_dataclass
class SendResult:
    count: int  # of the requests that have succeeded; the node stops after a few seconds
    error: str  # of the next one, if it has failed; the rest was not sent


@frozen_dataclass
class RegistryAnswer:
    """A registry has either described an image, refused that, or not answered."""

    found: JsonObject | None = None  # of `GET /distribution/NAME/json`
    error: str = ""  # in the words of the registry, or of the Engine
    is_refused: bool = False
    login_error: str = ""  # if it has described the image only without the user's login

    @property
    def accepts_login(self) -> bool:
        return self.found is not None and not self.login_error

    @property
    def digest(self) -> str:
        return str(json_text.nested_object(self.found or {}, "Descriptor").get("digest") or "")


@frozen_dataclass
class StackLabels:
    """The little that is needed to recognise a project among the cluster's stacks."""

    releases: tuple[JsonObject, ...]  # the labels of each
    services: tuple[JsonObject, ...]  # the `Name` and `Labels` of each


def keyed_digest(key: str, content: bytes) -> str:
    return hmac.new(key.encode(), content, "sha256").hexdigest()[:12]


def engine_facts(network_ids: Sequence[str]) -> EngineFacts:
    """Return the facts, including these networks.

    The key for digests is derived from the cluster key, which only servers have and no rotation
    changes.
    """
    secrets = json_text.parse(read_text(paths.SECRETS) or "{}")
    swarm = ask_engine("/swarm")
    seed = secrets.get("cluster_key") or swarm["ID"]
    key = hmac.new(seed.encode(), b"deploy", "sha256").hexdigest()
    files = {kind: ask_engine(f"/{kind}s") for kind in ("config", "secret")}
    for each in files["config"]:
        each["Digest"] = keyed_digest(key, base64.b64decode(each["Spec"].pop("Data", "")))
    for each in files["secret"]:
        each["Digest"] = (each["Spec"].get("Labels") or {}).get(DIGEST_LABEL, "")
    networks = ask_engine("/networks")
    # The Swarm has its own id for the network `host`, and does not list it.
    unlisted = set(network_ids) - {network["Id"] for network in networks}
    networks += filter(None, (ask_engine_or_none(f"/networks/{id_}") for id_ in unlisted))
    ssh_ports = set(map(int, _SSH_PORT.findall(output_of("/usr/sbin/sshd", "-T"))))
    return EngineFacts(
        key=key,
        networks=tuple(networks),
        files=files,
        now=time.time(),
        ssh_ports=tuple(sorted(ssh_ports)),
        consul_offset=int(read_text(paths.CONSUL_OFFSET_FILE).strip() or 0),
        subnet_size=swarm.get("SubnetSize") or 24,
        port_filter=PortFilter.parse(read_text(paths.PORTS_RULES)),
    )


def taken_ports() -> Mapping[str, str]:
    """Return the program or container that has each port, as `80/tcp`; tasks are left out."""
    holders = {}
    for protocol, port, program in _LISTENER.findall(output_of("ss", "-Hlntup")):
        if program not in ("dockerd", "docker-proxy"):
            holders[f"{port}/{protocol}"] = program or "the kernel"
    for container in map(ListedContainer, ask_engine("/containers/json")):
        for each in container.data.get("Ports") or ():
            if each.get("PublicPort") and not container.task_id:
                holders[f"{each['PublicPort']}/{each['Type']}"] = f"container {container.name}"
    return holders


def ask_registries(logins: Mapping[str, str]) -> Mapping[str, RegistryAnswer]:
    """Ask through the Engine about each image, which `logins` lists with its login."""

    def answer_for(image: str) -> RegistryAnswer:
        answer = _describe(image, logins[image])
        if answer.is_refused and logins[image]:
            # ghcr.io refuses even a public image if it is sent an expired token.
            public = _describe(image, "")
            if public.found is not None:
                return replace(public, login_error=answer.error)
        return answer

    answers = in_threads(answer_for, logins, _REGISTRY_TIMEOUT_S)
    silence = RegistryAnswer(error=f"no answer within {_REGISTRY_TIMEOUT_S} s")
    return {image: answers.get(image, silence) for image in logins}


def _describe(image: str, login: str) -> RegistryAnswer:
    try:
        return RegistryAnswer(ask_engine(f"/distribution/{image}/json", None, login))
    except EngineRefusal as error:
        return RegistryAnswer(error=error.message, is_refused=not _NO_ANSWER.search(error.message))
    except OSError as error:
        return RegistryAnswer(error=str(error))


def stack_labels() -> StackLabels:
    def specs(kind: str, label: str) -> list[JsonObject]:
        filters = urllib.parse.quote(json.dumps({"label": [label]}))
        return [each["Spec"] for each in ask_engine(f"/{kind}s?filters={filters}")]

    releases = [each["Labels"] for each in specs("config", RELEASE_LABEL)]
    services = [
        {"Name": each["Name"], "Labels": each["Labels"]} for each in specs("service", STACK_LABEL)
    ]
    return StackLabels(tuple(releases), tuple(services))


def stored_releases(stack: str) -> Sequence[JsonObject]:
    filters = json.dumps({"label": [f"{STACK_LABEL}={stack}", RELEASE_LABEL]})
    return list(ask_engine(f"/configs?filters={urllib.parse.quote(filters)}"))


def task_log(task_id: str, lines: int) -> bytes:
    """Return as much of a task's last lines as arrives, for `parse_log_lines`."""
    query = f"stdout=1&stderr=1&timestamps=1&tail={lines}"
    connection, stream = connect_to_engine(_LOG_TIMEOUT_S), b""
    with contextlib.suppress(OSError):
        connection.request("GET", f"/tasks/{urllib.parse.quote(task_id, '')}/logs?{query}")
        response = connection.getresponse()
        while len(stream) < _MAX_LOG_BYTES and (chunk := response.read1()):
            stream += chunk
    return stream


def send(objects: Sequence[ObjectRequest], services: Sequence[ServiceRequest]) -> SendResult:
    """Send a batch, the objects first."""
    ids: dict[str, dict[str, str]] = {}  # by kind and name

    def send_one(request: ObjectRequest | ServiceRequest) -> None:
        if isinstance(request, ObjectRequest):
            ask_engine(request.path, request.body)
            return
        container = request.spec["TaskTemplate"]["ContainerSpec"]
        for kind in ("Config", "Secret"):
            for reference in container.get(f"{kind}s") or ():
                if kind not in ids:
                    listed = ask_engine(f"/{kind.lower()}s")
                    ids[kind] = {each["Spec"]["Name"]: each["ID"] for each in listed}
                reference[f"{kind}ID"] = ids[kind].get(reference[f"{kind}Name"], "")
        _send_service(request)

    requests: list[ObjectRequest | ServiceRequest] = [*objects, *services]
    return _run_batch(send_one, requests)


def label_nodes(updates: Sequence[LabelUpdate]) -> SendResult:
    def label(update: LabelUpdate) -> None:
        path = f"/nodes/{update.node_id}"
        node = ask_engine(path)
        labels = {**(node["Spec"].get("Labels") or {}), **update.labels}
        node["Spec"]["Labels"] = {key: it for key, it in labels.items() if it is not None}
        ask_engine(f"{path}/update?version={node['Version']['Index']}", node["Spec"])

    return _run_batch(label, updates)


def remove(kind: str, names: Sequence[str]) -> SendResult:
    """Remove a batch of objects."""

    def remove_one(name: str) -> None:  # a large volume takes long
        ask_engine(f"/{kind}s/{urllib.parse.quote(name, '')}", method="DELETE", timeout_s=None)

    return _run_batch(remove_one, names)


def _run_batch(change: Callable[[T], None], requests: Sequence[T]) -> SendResult:
    """Make the first changes in their order, up to one that fails.

    This call must not outlast the command's lock. The lock of a killed command expires, so a
    batch ends after `_BATCH_S`. An interrupted command releases its lock at once, and closes this
    call's output.
    """
    deadline = time.monotonic() + _BATCH_S
    closing = select.poll()
    closing.register(1, 0)  # errors and hang-ups are always reported
    for count, request in enumerate(requests):
        if count and (time.monotonic() > deadline or closing.poll(0)):
            return SendResult(count, "")
        try:
            change(request)
        except OSError as error:
            return SendResult(count, str(error))
    return SendResult(len(requests), "")


def _send_service(request: ServiceRequest) -> None:
    path = "/services/create"
    if request.id:
        present = ask_engine(f"/services/{request.id}")
        if request.expected not in (None, present["Spec"]):
            raise OSError("something else has changed it since the plan was made; deploy again")
        path = f"/services/{request.id}/update?version={present['Version']['Index']}"
    ask_engine(path, request.spec, request.login)
