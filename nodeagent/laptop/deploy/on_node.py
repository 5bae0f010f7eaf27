"""Reads what `deploy` needs from a manager, and sends its changes to that manager's Engine.

It runs there: see machine/ssh/calls.py.
"""

import base64
import hmac
import json
import re
import select
import time
import urllib.parse
from collections.abc import Callable
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.docker.engine_requests import EngineRefusal, ask_engine, ask_engine_or_none
from nodeagent.machine.ssh.remote_programs import in_threads, output_of, read_text

DIGEST_LABEL = "nodeagent.digest"  # of a secret that is not named after its content
RELEASE_LABEL = "nodeagent.release"  # as in shared/records/release_records.py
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


def keyed_digest(key: str, content: bytes) -> str:
    return hmac.new(key.encode(), content, "sha256").hexdigest()[:12]


def engine_facts(network_ids: "list[str]") -> "dict[str, Any]":
    """Return the fields of `EngineFacts`.

    The key for digests is derived from the cluster key, which only servers have and no rotation
    changes.
    """
    # This runs as a script on a server, which cannot import our own JSON parser.
    secrets = json.loads(read_text(paths.SECRETS) or "{}")  # noqa: TID251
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
    return {
        "key": key,
        "networks": networks,
        "files": files,
        "now": time.time(),
        "ssh_ports": sorted(set(map(int, _SSH_PORT.findall(output_of("/usr/sbin/sshd", "-T"))))),
        "consul_offset": int(read_text(paths.CONSUL_OFFSET_FILE).strip() or 0),
        "subnet_size": swarm.get("SubnetSize") or 24,
    }


def taken_ports() -> "dict[str, Any]":
    """Return the fields of `TakenPorts`."""
    holders = {}
    for protocol, port, program in _LISTENER.findall(output_of("ss", "-Hlntup")):
        if program not in ("dockerd", "docker-proxy"):
            holders[f"{port}/{protocol}"] = program or "the kernel"
    for container in ask_engine("/containers/json"):
        if "com.docker.swarm.task.id" in (container.get("Labels") or {}):
            continue
        name = container["Names"][0].lstrip("/")
        for each in container.get("Ports") or ():
            if each.get("PublicPort"):
                holders[f"{each['PublicPort']}/{each['Type']}"] = f"container {name}"
    return {"holders": holders}


def ask_registries(logins: "dict[str, str]") -> "dict[str, Any]":
    """Return a `RegistryAnswer` for each image, which `logins` lists with its login."""

    def answer_for(image: str) -> "dict[str, Any]":
        answer = _describe(image, logins[image])
        if answer.get("is_refused") and logins[image]:
            # ghcr.io refuses even a public image if it is sent an expired token.
            public = _describe(image, "")
            if "found" in public:
                return {**public, "login_error": answer["error"]}
        return answer

    answers = in_threads(answer_for, logins, _REGISTRY_TIMEOUT_S)
    silence = {"error": f"no answer within {_REGISTRY_TIMEOUT_S} s"}
    return {"answers": {image: answers.get(image, silence) for image in logins}}


def _describe(image: str, login: str) -> "dict[str, Any]":
    try:
        return {"found": ask_engine(f"/distribution/{image}/json", None, login)}
    except EngineRefusal as error:
        return {"error": error.message, "is_refused": not _NO_ANSWER.search(error.message)}
    except OSError as error:
        return {"error": str(error)}


def stored_releases(stack: str) -> "dict[str, Any]":
    filters = json.dumps({"label": [f"com.docker.stack.namespace={stack}", RELEASE_LABEL]})
    return {"configs": ask_engine(f"/configs?filters={urllib.parse.quote(filters)}")}


def send(objects: "list[dict[str, Any]]", services: "list[dict[str, Any]]") -> "dict[str, Any]":
    """Send a batch of `ObjectRequest`s and then `ServiceRequest`s."""
    ids: dict[str, dict[str, str]] = {}  # by kind and name

    def send_one(request: "dict[str, Any]") -> None:
        if "path" in request:
            ask_engine(request["path"], request["body"])
            return
        container = request["spec"]["TaskTemplate"]["ContainerSpec"]
        for kind in ("Config", "Secret"):
            for reference in container.get(f"{kind}s") or ():
                if kind not in ids:
                    listed = ask_engine(f"/{kind.lower()}s")
                    ids[kind] = {each["Spec"]["Name"]: each["ID"] for each in listed}
                reference[f"{kind}ID"] = ids[kind].get(reference[f"{kind}Name"], "")
        _send_service(request)

    return _run_batch(send_one, objects + services)


def label_nodes(updates: "list[dict[str, Any]]") -> "dict[str, Any]":
    """Apply a batch of `LabelUpdate`s."""

    def label(update: "dict[str, Any]") -> None:
        path = f"/nodes/{update['node_id']}"
        node = ask_engine(path)
        labels = {**(node["Spec"].get("Labels") or {}), **update["labels"]}
        node["Spec"]["Labels"] = {key: it for key, it in labels.items() if it is not None}
        ask_engine(f"{path}/update?version={node['Version']['Index']}", node["Spec"])

    return _run_batch(label, updates)


def remove(kind: str, names: "list[str]") -> "dict[str, Any]":
    """Remove a batch of objects."""

    def remove_one(name: str) -> None:  # a large volume takes long
        ask_engine(f"/{kind}s/{urllib.parse.quote(name, '')}", method="DELETE", timeout_s=None)

    return _run_batch(remove_one, names)


def _run_batch(change: "Callable[[Any], None]", requests: "list[Any]") -> "dict[str, Any]":
    """Make the first changes in their order, up to one that fails. Return a `SendResult`.

    This script must not outlast the command's lock. The lock of a killed command expires, so a
    batch ends after `_BATCH_S`. An interrupted command releases its lock at once, and closes this
    script's output.
    """
    deadline = time.monotonic() + _BATCH_S
    closing = select.poll()
    closing.register(1, 0)  # errors and hang-ups are always reported
    for count, request in enumerate(requests):
        if count and (time.monotonic() > deadline or closing.poll(0)):
            return {"count": count, "error": ""}
        try:
            change(request)
        except OSError as error:
            return {"count": count, "error": str(error)}
    return {"count": len(requests), "error": ""}


def _send_service(request: "dict[str, Any]") -> None:
    path = "/services/create"
    if request["id"]:
        present = ask_engine(f"/services/{request['id']}")
        if request["expected"] not in (None, present["Spec"]):
            raise OSError("something else has changed it since the plan was made; deploy again")
        path = f"/services/{request['id']}/update?version={present['Version']['Index']}"
    ask_engine(path, request["spec"], request["login"])
