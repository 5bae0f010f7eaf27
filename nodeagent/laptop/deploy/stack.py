"""A stack as merged by Docker's client, and checks for what would go wrong with it in a Swarm."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Problem, SpecError, UsageError
from nodeagent.core.file_limits import STACK_FILE
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.stack_files import FILE_SECTIONS, StackFiles, Text
from nodeagent.laptop.deploy.volume_plan import Additions
from nodeagent.machine.docker.cli import DockerCli, DockerRefuses
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService
from nodeagent.shared import data_risks
from nodeagent.shared.volumes.mounts import CONCURRENT_LABEL, SharedStorage
from nodeagent.shared.volumes.writers import PARTNERS_LABEL
from nodeagent.spec import document

MAX_NAME_LENGTH = 63  # of a service, with its stack's name
_MODES = {"global": "Global", "replicated-job": "ReplicatedJob", "global-job": "GlobalJob"}
_TWO_WRITERS_FIXES = {
    "start-first": "write `order: stop-first` in its update_config",
    "replicas": "write `replicas: 1`; or, for a volume on each node, "
    "`placement: {max_replicas_per_node: 1}`",
}


@frozen_dataclass
class Stack:
    """A stack and its files; `merged` is the output of `docker stack config`."""

    name: str
    files: StackFiles
    merged: dict[str, Any]

    @cached_property
    def services(self) -> dict[str, SwarmService]:
        """The services by their keys in the files; each spec has only its data-related parts."""
        entries = self._section("services")
        return {key: SwarmService.with_spec(self._spec(key, entries[key])) for key in entries}

    def problem(self, service: SwarmService, message: str, hint: str) -> Problem:
        key = self.key_of(service)
        return self.files.key_of("services", key).problem(f"service {key}", message, hint)

    def key_of(self, service: SwarmService) -> str:
        return service.name.removeprefix(f"{self.name}_")

    def add_to_spec(self, service: SwarmService, additions: Additions) -> None:
        """Edit the copy of the last file that has the service."""
        entry = self.files.entry("services", self.key_of(service))
        if additions.partners:
            add_label(_section_in(entry, "deploy"), PARTNERS_LABEL, ",".join(additions.partners))
        if additions.pins or additions.has_limit:
            placement = _section_in(_section_in(entry, "deploy"), "placement")
            placement.setdefault("constraints", []).extend(additions.pins)
            if additions.has_limit:
                placement["max_replicas_per_node"] = Text.plain("1")

    def two_writers(self, shared: SharedStorage) -> Iterator[Problem]:
        for service in self.services.values():
            for risk in data_risks.find_risks([service], shared):
                label = f"`labels: [{CONCURRENT_LABEL}=true]`"
                hint = f"under deploy, {_TWO_WRITERS_FIXES[risk.kind]}; or, if it is safe, {label}"
                yield self.problem(
                    service, risk.message.replace(f" of service {risk.service}", ""), hint
                )

    def late_errors(self) -> Iterator[Problem]:
        """Yield what Docker's client would find only after it has begun to deploy."""
        for key, service in self.services.items():
            entry = self.merged["services"][key]
            if not entry.get("image"):
                built = ", and deploy does not build one" * (key in self.files.built)
                hint = f"push an image to a registry, and write `image: REGISTRY/{key}:TAG`"
                yield self.problem(service, f"has no image{built}", hint)
            if len(service.name) > MAX_NAME_LENGTH:
                message = f"{service.name} has more than {MAX_NAME_LENGTH} characters"
                yield self.problem(service, message, "shorten its name, or use --name")
            volumes = [each for each in entry.get("volumes", ()) if each["type"] == "volume"]
            used = [("volumes", each["source"]) for each in volumes if each.get("source")]
            used += [("networks", name) for name in entry.get("networks", ()) if name != "default"]
            for section in FILE_SECTIONS:
                used += [(section, each.get("source")) for each in entry.get(section, ())]
            for section, name in used:
                is_reported = "$" in str(name) and not self.files.is_complete
                if name not in self._section(section) and not is_reported:
                    value = "{file: PATH}" if section in FILE_SECTIONS else "{}"
                    hint = f"write `{section}: {{{name}: {value}}}` at the top level"
                    yield self.problem(service, f"the {section[:-1]} {name} is not defined", hint)

    @property
    def external_volumes(self) -> tuple[str, ...]:
        volumes = self._section("volumes").values()
        return tuple(str(each["name"]) for each in volumes if each.get("external"))

    def _section(self, name: str) -> dict[str, Any]:
        return self.merged.get(name) or {}

    def _spec(self, key: str, entry: JsonObject) -> JsonObject:
        deploy = entry.get("deploy", {})
        placement, replicas = deploy.get("placement", {}), deploy.get("replicas", 1)
        mode = _MODES.get(deploy.get("mode"), "Replicated")
        mounts = [self._mount(each) for each in entry.get("volumes", ())]
        ports = [
            {"PublishMode": each.get("mode"), "PublishedPort": each.get("published")}
            for each in entry.get("ports", ())
        ]
        return {
            "Name": f"{self.name}_{key}",
            "Labels": {**deploy.get("labels", {}), STACK_LABEL: self.name},
            "Mode": {mode: {"Replicas": replicas, "TotalCompletions": replicas}},
            "UpdateConfig": {"Order": deploy.get("update_config", {}).get("order")},
            "EndpointSpec": {"Ports": ports},
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": entry.get("image"),
                    "Labels": entry.get("labels"),
                    "Mounts": mounts,
                },
                "Placement": {
                    "Constraints": placement.get("constraints"),
                    "MaxReplicas": placement.get("max_replicas_per_node"),
                },
            },
        }

    def _mount(self, entry: JsonObject) -> JsonObject:
        source = entry.get("source", "")
        mount = {"Type": entry["type"], "Source": source, "ReadOnly": entry.get("read_only")}
        mount["Target"] = entry.get("target")
        if entry["type"] != "volume" or not source:
            return mount
        volume = self._section("volumes").get(source, {})
        driver = {"Name": volume.get("driver"), "Options": volume.get("driver_opts")}
        return mount | {
            "Source": volume.get("name") or f"{self.name}_{source}",
            "VolumeOptions": {"Labels": volume.get("labels"), "DriverConfig": driver},
        }


def add_label(entry: dict[str, Any], name: str, value: str) -> None:
    """Add to the `labels` of an entry in a file, which may be a list or a mapping."""
    if isinstance(entry.get("labels"), list):
        entry["labels"].append(f"{name}={value}")
    else:
        _section_in(entry, "labels")[name] = value


def _section_in(entry: dict[str, Any], key: str) -> dict[str, Any]:
    """Return the mapping at a key, after creating it if the key is missing or empty."""
    if not isinstance(entry.get(key), dict):
        entry[key] = {}
    section: dict[str, Any] = entry[key]
    return section


def read_stack(files: StackFiles, name: str | None, docker: DockerCli) -> Stack:
    """Return the stack; raises SpecError with all problems that can be found without a cluster."""
    name = _stack_name(files, name)
    problems = list(files.problems)
    try:
        text = docker.stack_config(files.copies())
    except DockerRefuses as error:
        if files.is_complete:
            message = f"Docker's client refuses it: {one_line(error.cause)}"
            path = _first_refused(files, docker)
            problems.append(Problem(str(path), None, "", message))
        raise SpecError(tuple(dict.fromkeys(problems))) from None
    stack = Stack(name, files, document.load(text, "the merged stack", STACK_FILE))
    if not stack.services:
        problems.append(Problem(str(files.paths[0]), None, "", "has no services"))
    problems += stack.late_errors()
    if problems:
        # Only the cluster knows whether an external volume or a bind mount is local.
        problems += stack.two_writers(SharedStorage(stack.external_volumes, ("/",)))
        problems.sort(key=lambda problem: (problem.file, problem.line or 0))
        raise SpecError(tuple(dict.fromkeys(problems)))
    return stack


def _first_refused(files: StackFiles, docker: DockerCli) -> Path:
    """Return the first file that Docker's client rejects, which its messages do not identify."""
    copies = files.copies()
    for path, text in zip(files.paths[:-1], copies.stack_files, strict=False):
        try:
            docker.stack_config(replace(copies, stack_files=[text]))
        except DockerRefuses:
            return path
    return files.paths[-1]


def _stack_name(files: StackFiles, given: str | None) -> str:
    """Return the given name, the files' `name`, or the directory's as Compose normalises it."""
    name = files.name if given is None else given
    if not name and given is None:
        directory = files.paths[0].absolute().parent.resolve().name
        name = re.sub(r"[^a-z0-9_-]", "", directory.lower()).lstrip("_-")
    if files.is_complete and not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]*", name):
        raise UsageError(
            f"{name!r} cannot be the name of a stack: add --name STACK, with only letters, digits, "
            "- and _"
        )
    return name
