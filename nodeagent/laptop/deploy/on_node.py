"""Reads what `deploy` needs from the nodes.

It runs there as a standalone script: machine/ssh/remote_programs.py describes what it may use.
"""

import hmac
import json
import os
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.ssh.remote_programs import ask_engine, ask_engine_or_none, read_text


def stored_files() -> "dict[str, Any]":
    """Return the labels of the Swarm's configs and secrets, and the key for their digests.

    That key is derived from the cluster key, which only servers have and no rotation changes.
    """
    # This runs as a script on a server, which cannot import our own JSON parser.
    secrets = json.loads(read_text(paths.SECRETS) or "{}")  # noqa: TID251
    seed = secrets.get("cluster_key") or ask_engine("/swarm")["ID"]
    found: dict[str, Any] = {"key": hmac.new(seed.encode(), b"deploy", "sha256").hexdigest()}
    for section in ("configs", "secrets"):
        specs = [each["Spec"] for each in ask_engine(f"/{section}")]
        found[section] = {spec["Name"]: spec.get("Labels") or {} for spec in specs}
    return found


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
