"""Reads what `deploy` needs from the nodes, and sends its changes to a manager's Engine.

It runs there as a standalone script: machine/ssh/remote_programs.py describes what it may use.
"""

import base64
import contextlib
import hmac
import json
import os
import threading
import time
import urllib.parse
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.ssh.remote_programs import ask_engine, ask_engine_or_none, read_text

DIGEST_LABEL = "nodeagent.digest"  # of a secret that is not named after its content
RELEASE_LABEL = "nodeagent.release"  # of a config that stores a release: its number
_REGISTRY_TIMEOUT_S = 20


def keyed_digest(key: str, content: bytes) -> str:
    return hmac.new(key.encode(), content, "sha256").hexdigest()[:12]


def engine_facts(logins: "dict[str, str]", network_ids: "list[str]") -> "dict[str, Any]":
    """Return the fields of `EngineFacts`. `logins` has each image to look up, with its login.

    The key for digests is derived from the cluster key, which only servers have and no rotation
    changes.
    """
    # This runs as a script on a server, which cannot import our own JSON parser.
    secrets = json.loads(read_text(paths.SECRETS) or "{}")  # noqa: TID251
    seed = secrets.get("cluster_key") or ask_engine("/swarm")["ID"]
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
        "api_version": ask_engine("/version")["ApiVersion"],
        "networks": networks,
        "files": files,
        "images": _look_up_images(logins),
        "now": time.time(),
    }


def _look_up_images(logins: "dict[str, str]") -> "dict[str, Any]":
    """Ask the registries, all at once. An image for which none answers is left out."""
    found = {}

    def look_up(image: str) -> None:
        with contextlib.suppress(OSError):
            found[image] = ask_engine(f"/distribution/{image}/json", None, logins[image])

    threads = [threading.Thread(target=look_up, args=(each,), daemon=True) for each in logins]
    deadline = time.monotonic() + _REGISTRY_TIMEOUT_S
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    return dict(found)


def stored_releases(stack: str) -> "dict[str, Any]":
    filters = json.dumps({"label": [f"com.docker.stack.namespace={stack}", RELEASE_LABEL]})
    return {"configs": ask_engine(f"/configs?filters={urllib.parse.quote(filters)}")}


def send(objects: "list[dict[str, Any]]", services: "list[dict[str, Any]]") -> "dict[str, Any]":
    """Send `ObjectRequest`s and then `ServiceRequest`s, up to the first that fails."""
    count = 0
    try:
        for request in objects:
            ask_engine(request["path"], request["body"])
            count += 1
        ids = {}
        for kind in ("Config", "Secret") if services else ():
            for each in ask_engine(f"/{kind.lower()}s"):
                ids[kind, each["Spec"]["Name"]] = each["ID"]
        for request in services:
            container = request["spec"]["TaskTemplate"]["ContainerSpec"]
            for kind in ("Config", "Secret"):
                for reference in container.get(f"{kind}s") or ():
                    reference[f"{kind}ID"] = ids.get((kind, reference[f"{kind}Name"]), "")
            _send_service(request)
            count += 1
    except OSError as error:
        return {"count": count, "error": str(error)}
    return {"count": count, "error": ""}


def _send_service(request: "dict[str, Any]") -> None:
    path = "/services/create"
    if request["id"]:
        present = ask_engine(f"/services/{request['id']}")
        if request["expected"] not in (None, present["Spec"]):
            raise OSError("something else has changed it since the plan was made; deploy again")
        path = f"/services/{request['id']}/update?version={present['Version']['Index']}"
    ask_engine(path, request["spec"], request["login"])


def volumes_and_containers() -> "dict[str, Any]":
    """Return the input of `node_report.build_report`, and the mount table."""
    volumes = ask_engine("/volumes")["Volumes"] or []
    blocked, created = [], {}
    for volume in volumes:
        directory = volume.get("Mountpoint") or "/"
        if volume["Driver"] == "local":
            file = os.path.join(os.path.dirname(directory), paths.VOLUME_IDENTITY_NAME)
            if os.path.exists(file):
                created[volume["Name"]] = read_text(file)
            if not os.path.exists(directory):
                blocked.append(volume["Name"])
    report = json.loads(read_text(paths.VOLUMES_REPORT) or "{}")  # noqa: TID251 - our own file
    return {
        "mounts": read_text(paths.MOUNT_TABLE),
        "volumes": volumes,
        "containers": [_container(each) for each in ask_engine("/containers/json?all=1")],
        "blocked": blocked,
        "created": created,
        "restored": report.get("restored") or {},
    }


def _container(listed: "dict[str, Any]") -> "dict[str, Any]":
    """Add the restart policy of a stopped container, which `always` starts again at boot."""
    container = {key: listed.get(key) for key in ("Id", "Names", "State", "Labels", "Mounts")}
    is_task = "com.docker.swarm.service.name" in (listed.get("Labels") or {})
    if listed.get("State") == "exited" and listed.get("Mounts") and not is_task:
        details = ask_engine_or_none(f"/containers/{listed['Id']}/json") or {}
        policy = (details.get("HostConfig") or {}).get("RestartPolicy")
        container["HostConfig"] = {"RestartPolicy": policy}
    return container
