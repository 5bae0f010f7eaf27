"""Reads a stack's Compose files into a `Project`. It writes nothing, and runs no program."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from nodeagent.core.errors import Problem, SpecError, UsageError
from nodeagent.core.file_limits import MAX_BYTES
from nodeagent.laptop.deploy.read import defaults, values
from nodeagent.laptop.deploy.read.contents import read_content, with_env_files
from nodeagent.laptop.deploy.read.merge import unique_items
from nodeagent.laptop.deploy.read.nodes import Node, Scope
from nodeagent.laptop.deploy.read.project import Build, KeyPath, Place, Project
from nodeagent.laptop.deploy.read.secrets import (
    describe_broken_urls,
    has_secrets,
    secret_files,
    secret_values,
)
from nodeagent.laptop.deploy.read.sources import Sources
from nodeagent.laptop.deploy.read.variables import VariableUse, read_env_file
from nodeagent.spec import document

MAX_PROJECT_VALUES = 500_000  # in all files, with every alias, include and `extends` written out
NAME_VARIABLE = "COMPOSE_PROJECT_NAME"
PROFILES_VARIABLE = "COMPOSE_PROFILES"

_STACK_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]*")
#: A wrong value in these keys of a service does not matter to a Swarm. See also `Build`.
_UNUSED_KEYS = ("build", "develop", "expose")
_TEMPLATE = re.compile(r"(?i)(?<![a-z])(example|sample|template|dist)(?![a-z])")
_ZERO_KEYS = re.compile(r"mem\w*|\w*size|delay|monitor")  # sizes and durations, which are texts


def read_project(
    paths: Sequence[Path],
    environment: Mapping[str, str],
    *,
    name: str | None = None,
    profiles: Sequence[str] = (),
    env_files: Sequence[Path] = (),
) -> Project:
    """Return the merged files with all their problems. `env_files` replace `.env`.

    Raises SpecError if one of the given files cannot be read or parsed, or if the files exceed a
    limit. Raises UsageError if the stack's name is invalid.
    """
    sources = Sources(environment)
    directory = paths[0].parent
    env_file = env_files[-1] if env_files else directory / ".env"
    if not env_files and os.path.isfile(env_file):
        env_files = [env_file]
    variables = sources.read_env_files(env_files, dict(environment))
    counter = document.ValueCounter(MAX_PROJECT_VALUES, MAX_BYTES)
    scope = Scope(directory, variables, env_file, counter, sources.use)
    if not profiles:
        profiles = [each.strip() for each in variables.get(PROFILES_VARIABLE, "").split(",")]
        sources.use.names.add(PROFILES_VARIABLE)
    is_named = name is not None
    try:
        names = _own_names(sources, paths, _uncounted(scope) if is_named else scope)
        name = names.own if name is None else name
        if is_named or names.is_readable:  # otherwise its problem prevents a deployment
            _check_name(name)
        tree = sources.combine(paths, replace(scope, fallbacks={NAME_VARIABLE: name}))
        output = _Output(problems=sources.problems)
        model = output.write_project(tree, profiles, {NAME_VARIABLE: name, **variables})
    except document.LimitError as error:
        raise error.in_file(str(paths[0])) from None
    model["name"] = name
    defaults.fill_in(model, variables)
    secrets = secret_values(model, output.contents, sources.use, variables)
    url_warnings = describe_broken_urls(model, sources.use)
    return Project(
        name=name,
        paths=paths,
        model=model,
        places=output.places,
        contents=output.contents,
        local_mounts=output.local_mounts,
        inactive_services=output.inactive_services,
        problems=_sorted(output.problems),
        notes=[
            *sources.override_notes(),
            *(f"{note}." for note in _sorted(output.notes)),
            *url_warnings,
        ],
        local_devices=output.local_devices,
        former_name=None if is_named else names.former,
        own_name=names.own,
        is_named_by_directory=names.is_from_directory,
        profiles=profiles,
        env_files=env_files,
        secret_files=secret_files(model, sources.use, secrets),
        secrets=secrets,
        url_warnings=url_warnings,
        builds=output.builds,
    )


def find_secret_files(env_files: Iterable[Path], stack_files: Iterable[Path]) -> list[Path]:
    """Return the env files that contain secrets, and the secret files of these stacks.

    It skips templates such as `.env.example`, and files that cannot be read.
    """
    found = []
    for path in filter(os.path.isfile, env_files):
        with contextlib.suppress(SpecError):
            if not _TEMPLATE.search(path.name) and has_secrets(read_env_file(path, {}, [])):
                found.append(path)
    for path in filter(os.path.isfile, stack_files):
        with contextlib.suppress(SpecError):
            found += read_project([path], os.environ, name="any", profiles=["*"]).secret_files
    return [path for path in dict.fromkeys(found) if not _TEMPLATE.search(path.name)]


# -- The stack's name


class _Names(NamedTuple):
    """What the stack is called without --name."""

    own: str
    former: str | None = None  # the name that 0.5.0 chose, if that is another
    is_from_directory: bool = False
    is_readable: bool = True  # False if `name` has a problem


def name_for_directory(directory: Path) -> str:
    """Return the name that Compose derives from a directory; "" if nothing is left of it."""
    name = os.path.basename(os.path.realpath(directory))
    return re.sub(r"[^a-z0-9_-]", "", name.lower()).lstrip("_-")


def _own_names(sources: Sources, paths: Sequence[Path], scope: Scope) -> _Names:
    roots = [root for path in paths for root in sources.documents(path, scope)]
    written = [root.value["name"] for root in roots if "name" in (root.value or ())]
    default = name_for_directory(scope.directory)
    if written and written[-1].problems:
        return _Names(default, is_readable=False)
    texts = [node.text for node in written if not node.is_left_out]
    former = texts[-1] if texts and texts[-1] else default
    name = scope.variables.get(NAME_VARIABLE, "")
    scope.use.names.add(NAME_VARIABLE)
    if not _STACK_NAME.fullmatch(name):
        name = next((each for each in reversed(texts) if each), "")
    own = name or default
    is_renamed = former != own and _STACK_NAME.fullmatch(former)
    return _Names(own, former if is_renamed else None, is_from_directory=not name)


def _uncounted(scope: Scope) -> Scope:
    """Return a scope in which reading the files has no effect on their limits and notes."""
    counter = document.ValueCounter(MAX_PROJECT_VALUES, MAX_BYTES)
    return replace(scope, counter=counter, use=VariableUse())


def _check_name(name: str) -> None:
    if not _STACK_NAME.fullmatch(name):
        raise UsageError(
            f"{name!r} cannot be the name of a stack: add --name STACK, with only letters, digits, "
            "- and _"
        )


# -- From the tree to plain data


@dataclass
class _Output:
    """Collects the parts of a `Project` while the merged tree is written as plain data."""

    problems: list[Problem] = field(default_factory=list)
    notes: list[Problem] = field(default_factory=list)
    places: dict[KeyPath, Place] = field(default_factory=dict)
    contents: dict[tuple[str, str], bytes] = field(default_factory=dict)
    local_mounts: dict[tuple[str, str], str] = field(default_factory=dict)
    local_devices: dict[str, str] = field(default_factory=dict)
    inactive_services: list[str] = field(default_factory=list)
    builds: dict[str, Build] = field(default_factory=dict)

    def write_project(
        self, tree: Node, profiles: Collection[str], variables: Mapping[str, str]
    ) -> dict[str, Any]:
        services: dict[str, Node] = tree.get("services", {})
        self.inactive_services = [
            key for key in services if not _is_active(services[key], profiles)
        ]
        inactive = set(self.inactive_services)
        active = {key: services[key] for key in services if key not in inactive}
        needless = _used_by([services[key] for key in inactive]) - _used_by(active.values())
        entries = {key: node for key, node in tree.value.items() if key != "version"}
        if services:
            folded = {key: with_env_files(_with_context(active[key]), variables) for key in active}
            entries["services"] = entries["services"].with_value(folded)
        for section in defaults.SECTIONS:
            if node := tree.child(section):
                entries[section] = self._read_resources(node, section, needless)
        for key, service in active.items():
            self._find_local_mounts(key, service)
        for key, service in services.items():
            self._read_build(key, service)
        for key, volume in tree.get("volumes", {}).items():
            self._find_local_device(key, volume)
        model: dict[str, Any] = self._write(tree.with_value(entries), ())
        return model

    def _read_resources(self, node: Node, section: str, needless: set[tuple[str, str]]) -> Node:
        """Read the contents of a section. A faulty entry of only inactive services is dropped."""
        entries = {}
        for key, entry in node.value.items():
            problems: list[Problem] = []
            content = read_content(entry, problems) if section in ("configs", "secrets") else None
            is_faulty = problems or any(inner.problems for inner in entry.walk())
            if is_faulty and (section, key) in needless:
                continue
            entries[key] = entry
            self.problems += _with_subject(problems, (section, key))
            if content is not None and (section, key) not in needless:
                self.contents[section, key] = content
        return node.with_value(entries)

    def _read_build(self, key: str, service: Node) -> None:
        build = _with_context(service).child("build")
        if build is None:
            return
        section = _Output()._write(build, ("services", key, "build"))
        defaults.fill_in_build(section, build.scope.variables)
        problems = [problem for node in build.walk() for problem in node.problems]
        self.builds[key] = Build(section, _with_subject(problems, ("services", key)))

    def _find_local_mounts(self, key: str, service: Node) -> None:
        mounts = service.child("volumes")
        for mount in unique_items(mounts) if mounts else ():
            source = mount.child("source")
            if (
                mount.get("type") == "bind"
                and mount.get("target")
                and source
                and source.value
                and source.written
            ):
                self.local_mounts[key, mount.get("target")] = source.written

    def _find_local_device(self, key: str, volume: Node) -> None:
        for name, option in volume.get("driver_opts", {}).items():
            if option.is_left_out:
                continue
            is_relative = name == "device" and option.text.startswith((".", "~"))
            if is_relative or values.has_local_directory(option):
                self.local_devices[key] = name

    def _write(self, node: Node, keys: KeyPath) -> Any:
        """Return a node as plain data, and record the places and problems of the nodes in it."""
        if isinstance(node.value, list):
            items: list[Any] = []
            for item in unique_items(node):
                self._report(item, keys)
                if not item.is_left_out:
                    self.places[(*keys, len(items))] = item.place
                    items.append(self._write(item, (*keys, len(items))))
            return items
        if not isinstance(node.value, dict):
            return node.value
        entries = {}
        for key, inner in node.value.items():
            path = (*keys, key)
            self._report(inner, path)
            if inner.problems or not inner.is_left_out:
                self.places[path] = inner.place
            if inner.is_left_out:
                continue
            value = self._write(inner, path)
            if key not in node.optional_keys or inner.optional_keys or not _is_empty(key, value):
                entries[key] = value
        return entries

    def _report(self, node: Node, keys: KeyPath) -> None:
        if node.notes:
            self.notes += _with_subject(node.notes, keys)
        is_unused = keys[0] == "services" and len(keys) > 2 and keys[2] in _UNUSED_KEYS
        if node.problems and not is_unused:
            self.problems += _with_subject(node.problems, keys)


def _is_active(service: Node, profiles: Collection[str]) -> bool:
    """A service whose profiles cannot be read is active, so that its problem is reported."""
    own = service.get("profiles")
    return not own or "*" in profiles or any(it.problems or it.value in profiles for it in own)


def _with_context(service: Node) -> Node:
    """Fill in the default of `build.context`, which is another directory in an included file."""
    build = service.child("build")
    if build is None:
        return service
    context = build.with_tree(os.path.abspath(service.scope.directory))
    build = build.with_value({"context": context} | build.value)
    return service.with_value(service.value | {"build": build})


def _used_by(services: Collection[Node]) -> set[tuple[str, str]]:
    """Return the networks, volumes, configs and secrets of services, by section and key."""
    used = set()
    for service in services:
        used |= {("networks", key) for key in service.get("networks") or ["default"]}
        for section in ("volumes", "configs", "secrets"):
            used |= {(section, item.get("source")) for item in service.get(section, ())}
    return used


def _is_empty(key: str, value: Any) -> bool:
    return not value or (value in ("0", "0s") and _ZERO_KEYS.fullmatch(key) is not None)


def _with_subject(problems: Sequence[Problem], keys: KeyPath) -> list[Problem]:
    is_service = keys[0] == "services" and len(keys) > 1
    subject = f"service {keys[1]}" if is_service else ".".join(map(str, keys[:2]))
    return [each._replace(path=each.path or subject) for each in problems]


def _sorted(problems: Sequence[Problem]) -> list[Problem]:
    return sorted(dict.fromkeys(problems), key=lambda each: (each.file, each.line or 0))
