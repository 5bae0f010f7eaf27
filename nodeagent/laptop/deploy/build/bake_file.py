"""Hands the `build` sections of a project to `docker buildx bake`, as a Compose file.

Buildx reads them itself. The user's files cannot be passed instead, because it would merge and
interpolate them with other variables and profiles than the deployment.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from nodeagent.core.errors import Problem, SpecError
from nodeagent.laptop.deploy.read.project import Project

_NOT_PASSED = (
    *("provenance", "sbom"),  # they would give unchanged source a new digest
    *("entitlements", "no_cache_filter", "privileged", "secrets"),  # only options have their effect
)
_SERVICE = "service:"
_VARIABLES = {
    "BUILDX_NO_DEFAULT_ATTESTATIONS": "1",
    "COMPOSE_PROJECT_NAME": "nodeagent",  # it has no effect, but buildx rejects some names
}


class Output(NamedTuple):
    """Where a service's image goes."""

    tags: Sequence[str]  # in the user's Docker
    layout: Path | None = None  # a directory that gets it too


@dataclass
class BakeFile:
    """The input for one run of `docker buildx bake`."""

    services: dict[str, Any] = field(default_factory=dict)
    arguments: list[str] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=lambda: dict(_VARIABLES), repr=False)

    @property
    def text(self) -> str:
        return json.dumps(_escaped({"services": self.services}))


def with_linked(project: Project, keys: Iterable[str]) -> list[str]:
    """Return these services, and those whose images are their additional contexts.

    Raises SpecError if one of their `build` sections is wrong.
    """
    found = list(keys)
    problems: list[Problem] = []
    for key in found:  # it grows
        problems += project.builds[key].problems
        for context in project.builds[key].section.get("additional_contexts", {}).values():
            linked = context.removeprefix(_SERVICE)
            if linked == context or linked in found:
                continue
            if linked in project.builds:
                found.append(linked)
                continue
            place = project.place("services", key, "build", "additional_contexts")
            message = (
                f"`additional_contexts` refers to {linked}, which is not a service with `build`"
            )
            problems.append(place.problem(f"service {key}", message))
    if problems:
        raise SpecError(tuple(problems))
    return found


def local_contexts(section: Mapping[str, Any]) -> Iterator[tuple[Path, Path | None]]:
    """Yield each directory that a build reads, with the Dockerfile whose ignore file applies."""
    if os.path.isabs(context := section["context"]):
        dockerfile = section.get("dockerfile")
        yield (
            Path(context),
            Path(os.path.normpath(Path(context, dockerfile))) if dockerfile else None,
        )
    for context in filter(os.path.isabs, section.get("additional_contexts", {}).values()):
        yield Path(context), None


def ssh_keys(section: Mapping[str, Any]) -> list[Path]:
    return [Path(path) for path in section.get("ssh", {}).values() if path]


def bake_file(project: Project, outputs: Mapping[str, Output], platform: str) -> BakeFile:
    """Return the input that builds these services. Raises SpecError."""
    file = BakeFile()
    for key in with_linked(project, outputs):
        section = project.builds[key].section
        build = {name: value for name, value in section.items() if name not in _NOT_PASSED}
        build["platforms"] = [platform]
        build["tags"] = list(outputs[key].tags) if key in outputs else []
        build["cache_to"] = [each for each in section.get("cache_to", ()) if not _is_push(each)]
        if "ulimits" in section:
            build["ulimits"] = {name: _soft_and_hard(it) for name, it in section["ulimits"].items()}
        file.services[_target(key)] = {"build": build}
        entitlements = list(section.get("entitlements", ()))
        if section.get("privileged"):
            entitlements.append("security.insecure")
        settings = [
            *(f"output={each}" for each in _exporters(outputs.get(key))),
            *(f"entitlements={each}" for each in entitlements),
            *(f"no-cache-filter={stage}" for stage in section.get("no_cache_filter", ())),
            *(f"secrets={_secret(file, project, key, use)}" for use in section.get("secrets", ())),
        ]
        file.arguments += [f"--allow={each}" for each in entitlements]
        file.arguments += [f"--set={_target(key)}.{each}" for each in settings]
    file.arguments += ["--", *map(_target, outputs)]
    return file


def _target(service: str) -> str:
    """Return the name that buildx gives a service."""
    return service.replace(".", "_")


def _exporters(output: Output | None) -> list[str]:
    if output is None:  # it is only the context of another build
        return ["type=cacheonly"]
    if output.layout is None:
        return ["type=docker"]
    return ["type=docker", _csv("type=oci", "tar=false", f"dest={output.layout}")]


def _soft_and_hard(limit: Any) -> Any:
    """Buildx reads a single number as a limit of 0."""
    return limit if isinstance(limit, dict) else {"soft": limit, "hard": limit}


def _is_push(cache: str) -> bool:
    return "type=" not in cache or "type=registry" in cache.split(",")


def _secret(file: BakeFile, project: Project, service: str, use: Mapping[str, str]) -> str:
    """Return a secret as buildx's option. As for Compose, its id is `target` if there is one."""
    key = use["source"]
    path = project.model.get("secrets", {}).get(key, {}).get("file")
    content = project.contents.get(("secrets", key))
    if path:
        source = f"src={path}"
    elif content is not None and b"\0" not in content:  # perhaps from .env
        variable = f"NODEAGENT_BUILD_SECRET_{len(file.variables)}"
        file.variables[variable] = os.fsdecode(content)
        source = f"env={variable}"
    else:
        place = project.place("services", service, "build", "secrets")
        message = f"the build's secret {key} has no value on this computer"
        hint = "define it under `secrets`, with `file` or `environment`"
        raise SpecError((place.problem(f"service {service}", message, hint),))
    return _csv(f"id={use.get('target') or key}", source)


def _csv(*fields: str) -> str:
    return ",".join('"' + each.replace('"', '""') + '"' for each in fields)


def _escaped(value: Any) -> Any:
    """The variables are expanded already, so each `$` that is left is meant literally."""
    if isinstance(value, dict):
        return {key: _escaped(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return list(map(_escaped, value))
    return value.replace("$", "$$") if isinstance(value, str) else value
