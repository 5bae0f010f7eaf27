"""Translates the keys of a service that confine its containers: `security_opt` and `ipc`."""

from __future__ import annotations

import base64
import json
import re

from nodeagent.core import json_text
from nodeagent.core.errors import SpecError
from nodeagent.laptop.deploy.read.variables import read_text
from nodeagent.laptop.deploy.translate.entries import Entry
from nodeagent.machine.model import JsonObject

_OPTIONS: dict[str, JsonObject] = {
    "no-new-privileges": {"NoNewPrivileges": True},
    "no-new-privileges=true": {"NoNewPrivileges": True},
    "no-new-privileges=false": {},
    "seccomp=unconfined": {"Seccomp": {"Mode": "unconfined"}},
    "seccomp=builtin": {},
    "apparmor=unconfined": {"AppArmor": {"Mode": "disabled"}},
    "apparmor=docker-default": {},
}


def privileges(service: Entry) -> JsonObject:
    """Return the `Privileges` of a service's containers."""
    spec: JsonObject = {}
    for entry in service["security_opt"]:
        option = entry.value if "=" in entry.value else entry.value.replace(":", "=", 1)
        name, _, value = option.partition("=")
        if option in _OPTIONS:
            spec |= _OPTIONS[option]
        elif option == "label=disable":
            spec.setdefault("SELinuxContext", {})["Disable"] = True
        elif found := re.fullmatch(r"label=(user|role|type|level):(.+)", option):
            spec.setdefault("SELinuxContext", {})[found[1].title()] = found[2]
        elif name == "seccomp":
            spec["Seccomp"] = {"Mode": "custom", "Profile": _seccomp_profile(entry, value)}
        else:
            hint = "remove it if Docker's default is enough; otherwise run the service with Compose"
            entry.refuse(f"a Swarm cannot apply this value of security_opt {name}", hint)
    return spec


def check_ipc(service: Entry) -> None:
    """`shareable` cannot matter, because no other service can ask for the namespace."""
    ipc = service["ipc"]
    if ipc and ipc.value not in ("private", "shareable"):
        message = "ipc cannot be deployed: a task cannot share or choose this namespace"
        hint = (
            "remove it, and set shm_size if it only needs more shared memory; otherwise run the "
            "service with Compose on a node"
        )
        ipc.refuse(message, hint)


def _seccomp_profile(entry: Entry, path: str) -> str:
    """Return a profile in base64. As in Compose, its path starts at the project's directory."""
    try:
        profile = json_text.parse(read_text(entry.project.paths[0].parent / path))
    except SpecError as error:
        entry.refuse(f"the seccomp profile {path} {error.problems[0].message}", "check the path")
        return ""
    except ValueError:
        profile = None
    if not isinstance(profile, dict) or "defaultAction" not in profile:
        message = f"{path} is not a seccomp profile"
        entry.refuse(message, "write a JSON object with defaultAction and syscalls")
    return base64.b64encode(json.dumps(profile, separators=(",", ":")).encode()).decode()
