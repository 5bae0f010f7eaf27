"""Chooses the files of a `deploy` that specifies none: the last release's, or else Compose's.

The cluster's records only suggest files. None is read unless it is inside the project.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from nodeagent.core.advice import Fix, Say, printable
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.on_node import StackLabels
from nodeagent.laptop.deploy.read import discovery
from nodeagent.laptop.deploy.read.discovery import ENV_FILES_VARIABLE, FILE_VARIABLE, FoundFiles
from nodeagent.laptop.deploy.read.files import (
    NAME_VARIABLE,
    PROFILES_VARIABLE,
    name_for_directory,
    read_project,
)
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.laptop.deploy.releases.origin import Inputs, newest_inputs, origins_by_stack
from nodeagent.laptop.deploy.select.checkout import Checkout
from nodeagent.laptop.deploy.select.same_services import (
    choices,
    has_same_services,
    services_by_stack,
)
from nodeagent.laptop.deploy.select.selection import Selection
from nodeagent.machine.swarm.services import SwarmService


@frozen_dataclass
class _Stack:
    """A stack of the cluster."""

    name: str
    services: frozenset[str]  # their keys
    inputs: Inputs | None  # the newest that were recorded
    release: int | None  # the last release, if `inputs` are its own


class _Match(enum.Enum):
    """How a stack is related to the project in the working directory."""

    NONE = enum.auto()
    SAME_SERVICES = enum.auto()  # and nothing else, which two unrelated projects can have too
    LIKELY = enum.auto()
    CERTAIN = enum.auto()


@dataclass
class Selector:
    """One command's choice."""

    typed: Selection  # it has no files
    labels: StackLabels
    environment: Mapping[str, str]
    command_for: Callable[[Selection], str]  # with the other options that were typed
    say: Say
    _projects: dict[Selection, Project] = field(default_factory=dict)

    def select(self) -> Selection:
        """Return the arguments that mean the same whatever the cluster remembers later.

        Raises RefusedError if the user has to choose, UsageError if there is no file, and
        SpecError if one cannot be read.
        """
        name = self.typed.name or self.environment.get(NAME_VARIABLE)
        stack = self._stacks.get(name) if name else self._own_stack()
        return self._repeat(stack) if stack else self._first_deployment()

    @cached_property
    def _stacks(self) -> dict[str, _Stack]:
        running = services_by_stack(map(SwarmService.with_spec, self.labels.services))
        releases, stacks = origins_by_stack(self.labels.releases), {}
        for name in sorted({*running, *releases}):
            origins = releases.get(name, {})
            last = max(origins) if origins and origins[max(origins)].inputs else None
            services = frozenset(running.get(name, ()))
            stacks[name] = _Stack(name, services, newest_inputs(origins), last)
        return stacks

    @cached_property
    def _checkout(self) -> Checkout:
        return Checkout.here()

    @cached_property
    def _found(self) -> FoundFiles:
        return discovery.find_files(self.environment, self.typed.env_files)

    @cached_property
    def _as_compose(self) -> Selection:
        """What Compose would read, without its override file."""
        return replace(self.typed, files=self._found.files, env_files=self._found.env_files)

    def _read(self, selection: Selection) -> Project:
        """Return the project with the profiles that were typed, or else those of its variables."""
        key = Selection(selection.files, selection.env_files)
        if key not in self._projects:
            self._projects[key] = read_project(
                key.files,
                self.environment,
                name="any",
                profiles=self.typed.profiles,
                env_files=key.env_files,
            )
        return self._projects[key]

    # -- Which stack

    def _own_stack(self) -> _Stack | None:
        """Return the project's only stack, or None if it has none."""
        matches = {name: self._match(stack) for name, stack in self._stacks.items()}
        candidates = [name for name in matches if matches[name] != _Match.NONE]
        has_certain = _Match.CERTAIN in matches.values()
        if has_certain:
            candidates = [name for name in candidates if matches[name] != _Match.SAME_SERVICES]
        if not candidates:
            return None
        if has_certain and len(candidates) == 1:
            return self._stacks[candidates[0]]
        is_new = self._default and not has_certain and self._default_name not in self._stacks
        problem = "this project may be a stack that the cluster already has."
        if len(candidates) > 1:
            problem = f"this project may be any of {len(candidates)} stacks of the cluster."
        new = self._default_name if is_new else ""
        raise RefusedError([problem, *choices(candidates, new, self._command_for_stack)])

    def _command_for_stack(self, name: str) -> str:
        return self.command_for(replace(self.typed, name=name))

    def _match(self, stack: _Stack) -> _Match:
        inputs = stack.inputs if stack.inputs and self._is_nearby(stack.inputs) else None
        remembered = self._read_what_exists(inputs) if inputs else None
        project = remembered or self._default
        own_name = project.own_name if project else self._default_name
        if own_name == stack.name:
            is_elsewhere = stack.inputs is not None and inputs is None
            return _Match.LIKELY if is_elsewhere or self._is_other(remembered) else _Match.CERTAIN
        if inputs:
            shares_services = not (project and stack.services and _lacks(project, stack.services))
            has_same_name = own_name == inputs.own_name
            if self._checkout.id in inputs.checkouts:
                # The name was chosen here with --name, and the files have not chosen another since.
                keeps_name = remembered and (has_same_name or remembered.is_named_by_directory)
                is_certain = keeps_name and shares_services and not self._is_other(remembered)
                return _Match.CERTAIN if is_certain else _Match.LIKELY
            if has_same_name and shares_services:
                return _Match.LIKELY
        if stack.name == self._default_name:  # a first deployment would replace it
            return _Match.LIKELY
        is_unnamed = project and project.is_named_by_directory
        if project and is_unnamed and has_same_services(project, stack.services):
            return _Match.SAME_SERVICES
        return _Match.NONE

    @cached_property
    def _default(self) -> Project | None:
        """The project that Compose finds."""
        files = self._found.files
        return self._read(self._as_compose) if files and all(map(os.path.isfile, files)) else None

    @cached_property
    def _default_name(self) -> str:
        return self._default.own_name if self._default else name_for_directory(Path())

    def _is_nearby(self, inputs: Inputs) -> bool:
        """Whether the files are not those of another application in the same repository."""
        directory = Path(os.path.normpath(self._checkout.root / inputs.files[0])).parent
        default = discovery.nearest_default_file()
        if default and self._checkout.contains(default):
            return directory.is_relative_to(os.path.realpath(default.parent))
        return directory.is_relative_to(Path.cwd()) or Path.cwd().is_relative_to(directory)

    def _is_other(self, remembered: Project | None) -> bool:
        """Whether Compose finds another application here than the remembered one."""
        if remembered is None or self._default is None:
            return False
        keys = _keys(self._default)
        return bool(keys) and _lacks(remembered, keys)

    def _read_what_exists(self, inputs: Inputs) -> Project | None:
        """Return None if not even the first file is here."""
        selection = self._remembered(inputs)
        files = tuple(filter(self._is_readable, selection.files))
        if files[:1] != selection.files[:1]:
            return None
        env_files = self.typed.env_files or tuple(filter(self._is_readable, selection.env_files))
        return self._read(Selection(files, env_files))

    def _is_readable(self, path: Path) -> bool:
        return self._checkout.contains(path) and os.path.isfile(path)

    # -- Which files

    def _first_deployment(self) -> Selection:
        selection, override = self._as_compose.shortened(), self._found.override
        if not selection.files:
            raise UsageError(
                "there is no compose.yaml or docker-compose.yml in this directory or above it; "
                "specify the file:",
                self.command_for(replace(self.typed, files=(Path("FILE"),))),
            )
        if override:
            raise RefusedError(
                [
                    one_line(
                        f"Compose would also read {override}, which is often only for development. "
                        "Choose once; later deployments repeat your choice."
                    ),
                    "To deploy without it:",
                    Fix(self.command_for(selection)),
                    "To deploy with it:",
                    Fix(self.command_for(replace(selection, files=(*selection.files, override)))),
                ]
            )
        self.say(f"Using {shell_command(*replace(selection, name=None).words())}.")
        return selection

    def _remembered(self, inputs: Inputs) -> Selection:
        """Return a release's arguments, with the options that were typed in place of its own."""
        path_of = self._checkout.path_of
        return Selection(
            files=tuple(map(path_of, inputs.files)),
            env_files=self.typed.env_files or tuple(map(path_of, inputs.env_files)),
            profiles=self.typed.profiles or inputs.profiles,
        )

    def _repeat(self, stack: _Stack) -> Selection:
        if stack.inputs is None or stack.release is None:
            raise self._unknown_files_error(stack)
        release = f"release {stack.release} of stack {stack.name}"
        selection = replace(self._remembered(stack.inputs), name=stack.name)
        self._check_files(selection, release)
        asked, variables = self._as_variables_say(selection)
        if PROFILES_VARIABLE in variables and not selection.profiles:
            selection = replace(selection, profiles=("",))
        selection = selection.shortened()
        if in_shell := [name for name in variables if name in self.environment]:
            raise RefusedError(
                [
                    one_line(f"{in_shell[0]} in your shell differs from what {release} used."),
                    "To deploy as that release did:",
                    Fix(self.command_for(selection)),
                    "To use the variable, now and later:",
                    Fix(self.command_for(asked.shortened())),
                ]
            )
        words = shell_command(*replace(selection, name=None).words())
        unused = f", and not {' or '.join(variables)} from the env file" if variables else ""
        self.say(one_line(f"Using the files of {release}{unused}: {words}"))
        return selection

    def _unknown_files_error(self, stack: _Stack) -> RefusedError:
        guess = self._remembered(stack.inputs) if stack.inputs else self._as_compose
        guess = replace(guess, files=guess.files or (Path("FILE"),), name=stack.name)
        sentence = (
            f"the last deployment of stack {stack.name} has not recorded its files. Specify them "
            "once, with any --profile and --env-file that it used, as in:"
        )
        return RefusedError([printable(sentence), Fix(self.command_for(guess.shortened()))])

    def _check_files(self, selection: Selection, release: str) -> None:
        for path in (*selection.files, *selection.env_files):
            if path in self.typed.env_files or self._is_readable(path):
                continue
            if self._checkout.contains(path):
                problem = "which is missing. Restore it, or correct this command"
            else:
                problem = (
                    "which is outside this project, and so is only read if you specify it. If "
                    "these are the right files, run"
                )
            sentence = printable(f"{release} used {path}, {problem}:")
            raise RefusedError([sentence, Fix(self.command_for(selection))])

    def _as_variables_say(self, selection: Selection) -> tuple[Selection, list[str]]:
        """Return the selection that Compose's variables ask for, and those that change it."""
        found, variables = self._found, []
        profiles = tuple(filter(None, self._read(selection).profiles))
        if found.is_from_variable and _real(found.files) != _real(selection.files):
            selection = replace(selection, files=found.files)
            variables.append(FILE_VARIABLE)
        is_set = self.environment.get(ENV_FILES_VARIABLE)
        if is_set and _real(found.env_files) != _real(selection.env_files):
            selection = replace(selection, env_files=found.env_files)
            variables.append(ENV_FILES_VARIABLE)
        if profiles and set(profiles) != set(selection.profiles):
            selection = replace(selection, profiles=profiles)
            variables.append(PROFILES_VARIABLE)
        return selection, variables


def _keys(project: Project) -> frozenset[str]:
    return frozenset({*(project.model.get("services") or ()), *project.inactive_services})


def _lacks(project: Project, keys: frozenset[str]) -> bool:
    """Whether a project has none of these services."""
    return keys.isdisjoint(_keys(project))


def _real(paths: Sequence[Path]) -> list[str]:
    return [os.path.realpath(path) for path in paths]
