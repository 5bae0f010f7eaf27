"""The result of reading Compose files: one model, and where each of its values was written."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import field, replace
from pathlib import Path
from typing import Any

from nodeagent.core.errors import Problem, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass

KeyPath = tuple[str | int, ...]  # such as ("services", "web", "ports", 0)


@frozen_dataclass
class Place:
    """A line of a file."""

    file: str
    line: int | None = None

    def problem(self, subject: str, message: str, hint: str = "") -> Problem:
        return Problem(self.file, self.line, subject, message, hint)


@frozen_dataclass
class Build:
    """A service's `build`. Its problems count only if the image is built."""

    section: dict[str, Any] = field(repr=False)  # in the form of `Project.model`
    problems: Sequence[Problem] = ()


@frozen_dataclass
class Project:
    """The merged files. Nothing may be deployed if there are problems."""

    name: str
    paths: Sequence[Path]  # as they were typed
    #: As `docker-compose config --format json` prints it, with the services of active profiles.
    #: Unknown keys are kept. A value that has a problem is left out, but is still in `places`.
    model: dict[str, Any] = field(repr=False)
    #: Only of what a file sets, so that a default can be told from the same value in a file.
    places: Mapping[KeyPath, Place] = field(repr=False)
    #: The content of each config and secret, by its section and key, unless only inactive
    #: services use it.
    contents: Mapping[tuple[str, str], bytes] = field(repr=False)
    #: The bind mounts of paths on this computer, by service and target: the path as it was written.
    local_mounts: Mapping[tuple[str, str], str]
    inactive_services: Collection[str]  # the keys of services whose profiles are not selected
    problems: Sequence[Problem]
    notes: Sequence[str] = ()  # whole sentences, about values that may surprise
    #: The volumes whose `driver_opts` have a path on this computer, each with that option.
    local_devices: Mapping[str, str] = field(default_factory=dict)
    #: The name that 0.5.0 chose for these files, if it differs. It ignored COMPOSE_PROJECT_NAME.
    former_name: str | None = None
    own_name: str = ""  # that the stack has without --name; it may be invalid
    is_named_by_directory: bool = False  # neither a file nor a variable sets `own_name`
    profiles: Sequence[str] = ()  # from --profile, or else from COMPOSE_PROFILES
    env_files: Sequence[Path] = ()  # from --env-file, or else `.env` if it exists
    secret_files: Sequence[Path] = ()  # those of secrets, and env files with passwords
    secrets: Collection[str] = field(default=(), repr=False)  # the values to mask in all output
    url_warnings: Sequence[str] = ()  # those of `notes` that may explain why a service fails
    #: Of inactive services too, since another build may use their image as a context.
    builds: Mapping[str, Build] = field(default_factory=dict)
    has_port_filter: bool = False  # its cluster has, so a port can be bound to 127.0.0.1
    #: For the services that `--scale` has changed, the replicas that the files give them.
    own_replicas: Mapping[str, int] = field(default_factory=dict)

    def place(self, *keys: str | int) -> Place:
        """Return where a value was last set, or else where its nearest parent was."""
        for length in range(len(keys), 0, -1):
            if keys[:length] in self.places:
                return self.places[keys[:length]]
        return Place(str(self.paths[0]))

    def scaled(self, replicas: Mapping[str, int]) -> Project:
        """Return the project with the numbers of `--scale`; raises UsageError."""
        if self.problems or not replicas:
            return self
        services, own_replicas = dict(self.model.get("services") or {}), dict[str, int]()
        for name, count in replicas.items():
            key = name if name in services else name.removeprefix(f"{self.name}_")
            if key in self.inactive_services:
                raise UsageError(f"--scale: the profile of {key} is not selected: add --profile")
            if key not in services:
                known = ", ".join(sorted(services))
                raise UsageError(f"--scale: there is no service {name}; the file has {known}")
            deploy = services[key].get("deploy") or {}
            if str(deploy.get("mode")).lower().startswith("global"):
                raise UsageError(f"--scale: {key} is global, so it has no number of replicas")
            own_replicas.setdefault(key, int(deploy.get("replicas", services[key].get("scale", 1))))
            own = {word: value for word, value in services[key].items() if word != "scale"}
            services[key] = {**own, "deploy": {**deploy, "replicas": count}}
        return replace(self, model={**self.model, "services": services}, own_replicas=own_replicas)
