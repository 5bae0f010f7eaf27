"""Translates the keys of a service that describe its containers, except mounts and files."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Collection

from nodeagent.laptop.deploy.translate import health_checks, security, templates
from nodeagent.laptop.deploy.translate.entries import MAX_NUMBER, Entry, fields
from nodeagent.machine.image_store.references import repository_name
from nodeagent.machine.model import JsonObject

MAX_IMAGE_PATH_LENGTH = 255
# The grammar of github.com/distribution/reference
_HOST_PART = r"[a-zA-Z0-9](?:[a-zA-Z0-9-]*[a-zA-Z0-9])?"
_REGISTRY = rf"(?:{_HOST_PART}(?:\.{_HOST_PART})*|\[[a-fA-F0-9:]+\])(?::[0-9]+)?"
_PATH_PART = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
_IMAGE = re.compile(
    rf"(?:{_REGISTRY}/)?(?P<path>{_PATH_PART}(?:/{_PATH_PART})*)(?::\w[\w.-]{{0,127}})?"
    r"(?:@(?:sha256:[0-9a-f]{64}|sha384:[0-9a-f]{96}|sha512:[0-9a-f]{128}))?",
    re.ASCII,
)


def container_spec(service: Entry, names: Collection[str]) -> JsonObject:
    """`names` are those that the service has on its networks."""
    hosts = [_host(each.value) for each in service["extra_hosts"]]
    added, dropped = _capabilities(service["cap_add"]), _capabilities(service["cap_drop"])
    return fields(
        Image=_image(service),
        Labels=service["labels"].stack_labels(),
        Command=_entrypoint(service),
        Args=service["command"].value,
        Hostname=templates.escaped(service["hostname"]) if service["hostname"] else None,
        Env=sorted(map(_variable, service["environment"])),
        Dir=service["working_dir"].value,
        User=service["user"].value,
        Groups=service["group_add"].value,
        Privileges=security.privileges(service),
        Init=service["init"].value,
        StopSignal=service["stop_signal"].value,
        StopGracePeriod=service["stop_grace_period"].nanoseconds(is_signed=True),
        TTY=service["tty"].value or None,
        OpenStdin=service["stdin_open"].value or None,
        ReadOnly=service["read_only"].value or None,
        Healthcheck=health_checks.healthcheck(service["healthcheck"]),
        Hosts=[*hosts, *health_checks.own_hosts(service, names)],
        DNSConfig=_dns_config(service),
        Isolation=service["isolation"].choice(["default"]),
        Sysctls=service["sysctls"].value or None,
        CapabilityAdd=sorted(added),
        CapabilityDrop=sorted(dropped - added),
        Ulimits=sorted(map(_ulimit, service["ulimits"]), key=lambda limit: limit["Name"]),
        OomScoreAdj=service["oom_score_adj"].number(-1000, 1000) or None,
    )


def _name_of_build(build: Entry) -> str:
    """Services with the same source get the same name, in any checkout of the project."""
    context, words = str(build["context"].value or ""), [build.project.name]
    if os.path.isabs(context):  # a URL may contain a password
        words.append(os.path.relpath(context, build.project.paths[0].absolute().parent))
    words.append(os.path.basename(build["dockerfile"].value or "").replace("Dockerfile", ""))
    return repository_name(" ".join([*words, build["target"].value or ""]))


def _image(service: Entry) -> str:
    image = service["image"]
    if not image:
        if service["build"].is_set:
            return _name_of_build(service["build"])
        if not (image.is_reported or service["build"].is_reported):
            service.refuse("has no image", "write `image: NAME:TAG`, or `build: .`")
        return ""
    name = str(image.value)
    found = _IMAGE.fullmatch(name)
    if name.endswith(":"):
        image.refuse("the tag of its image is empty", "write a tag, or set its variable")
    elif not found or len(found["path"]) > MAX_IMAGE_PATH_LENGTH or _is_image_id(name):
        hint = "write REGISTRY/NAME:TAG, with the name in lower case"
        image.refuse("image is not a valid reference", hint)
    return name


def _is_image_id(name: str) -> bool:
    return re.fullmatch(r"[0-9a-f]{64}", name) is not None


def _entrypoint(service: Entry) -> list[str] | None:
    entrypoint: list[str] | None = service["entrypoint"].value
    if entrypoint != []:
        return entrypoint
    if service["command"]:
        return [""]  # a Swarm treats an empty list as unset
    hint = "add command, with the image's own CMD"
    service["entrypoint"].refuse("a Swarm cannot empty the entrypoint without a command", hint)
    return None


def _variable(variable: Entry) -> str:
    return f"{variable.key}={templates.escaped(variable)}" if variable.is_set else variable.key


def _capabilities(listed: Entry) -> set[str]:
    names = {each.value.strip().upper() for each in listed} - {"RESET"}
    if "ALL" in names:
        return {"ALL"}
    return {"CAP_" + name.removeprefix("CAP_") for name in names}


def _host(entry: str) -> str:
    name, _, address = entry.partition("=")
    return f"{address} {name}"


def _dns_config(service: Entry) -> JsonObject | None:
    servers = []
    for server in service["dns"]:
        try:
            ipaddress.ip_address(server.value)
            servers.append(server.value)
        except ValueError:
            server.refuse("a server in dns must be an IP address", "write its address instead")
    search, options = service["dns_search"].value, service["dns_opt"].value
    return fields(Nameservers=servers, Search=search, Options=options) or None


def _ulimit(limit: Entry) -> JsonObject:
    is_single = not isinstance(limit.value, dict)
    soft, hard = (limit, limit) if is_single else (limit["soft"], limit["hard"])
    return {
        "Name": limit.key,
        "Soft": soft.number(-MAX_NUMBER) or 0,
        "Hard": hard.number(-MAX_NUMBER) or 0,
    }
