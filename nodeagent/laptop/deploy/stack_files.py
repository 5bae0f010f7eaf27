"""Reads stack files as Compose would, and makes the copies that Docker's client reads.

Only what has to differ is edited. Every other value stays as it was written, because YAML parsers
disagree about `22:22` and `on`. Validating and merging the files is left to Docker's client.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from nodeagent.core.errors import Problem, SpecError
from nodeagent.core.file_limits import STACK_FILE
from nodeagent.laptop.deploy.read.variables import (
    VariableError,
    expand,
    read_bytes,
    read_env_file,
    read_text,
)
from nodeagent.machine.docker.cli import StackInput
from nodeagent.spec import document

#: Keys of a service that have no effect in a Swarm.
DROPPED_KEYS = (
    *("build", "container_name", "depends_on", "develop", "expose", "platform", "pull_policy"),
    "restart",
)
MAX_MISSING_VARIABLES = 20  # that are reported for one value
FILE_SECTIONS = ("configs", "secrets")
_PORT_WITH_ADDRESS = re.compile(r"\[?(?P<address>.+?)\]?:(?P<ports>[\d-]*:[\d-]+(/\w+)?)")
_LOCAL_VARIABLE = re.compile(r"\$\{?(PWD|HOME)\b")


class Text(str):
    """A key or a value of a stack file, with its variables expanded."""

    file = ""
    line: int | None = None
    written = ""  # before the expansion
    is_plain = False  # it has no quotes, so it may be a number or a boolean

    @classmethod
    def plain(cls, value: str) -> Text:
        text = cls(value)
        text.is_plain = True
        return text

    def problem(self, subject: str, message: str, hint: str = "") -> Problem:
        return Problem(self.file, self.line, subject, message, hint)

    def with_value(self, value: str) -> Text:
        copy = Text(value)
        vars(copy).update(vars(self), is_plain=False)
        return copy


class StackFiles:
    """The files of one stack. The constructor raises SpecError if one cannot be read at all."""

    def __init__(self, paths: Sequence[Path], environment: Mapping[str, str]) -> None:
        self.paths = paths
        self.problems: list[Problem] = []
        self.is_complete = True  # all variables are set, so Docker's client can read the copies
        self.dropped: set[str] = set()
        self.built: set[str] = set()  # the services with `build`
        self.name = ""
        self.contents: dict[tuple[str, str], bytes] = {}  # by the section and the key
        self._directory = paths[0].parent  # all relative paths start here, as for Docker's client
        self._env_file = self._directory / ".env"
        self._variables = dict(environment)
        self._local_mounts: dict[tuple[str, str], Problem] = {}  # by the service and the target
        if self._env_file.is_file():
            own = read_env_file(self._env_file, environment, self.problems)
            self._variables = {**own, **environment}
        self.documents = [self._read(path) for path in paths]
        self.problems += self._local_mounts.values()

    def key_of(self, section: str, name: str) -> Text:
        """Return the key of a service, config or secret in the last file that has it."""
        keys = [key for each in self.documents for key in _mapping(each, section) if key == name]
        return keys[-1] if keys else Text(name)

    def entry(self, section: str, name: str) -> dict[str, Any]:
        """Return a service, config or secret in the last file that has it, to edit it."""
        sections = [_mapping(each, section) for each in self.documents]
        return _mapping([each for each in sections if name in each][-1], name)

    def copies(self) -> StackInput:
        """Return the edited files, for Docker's client.

        Expanded values are passed as variables, because Docker converts only those to numbers.
        """
        variables: dict[str, str] = {}

        def prepare(value: Any) -> Any:
            if isinstance(value, dict):
                return {key: prepare(inner) for key, inner in value.items()}
            if isinstance(value, list):
                return [prepare(inner) for inner in value]
            if "$" not in value + getattr(value, "written", ""):
                return value
            name = f"NODEAGENT_VALUE_{len(variables)}"
            variables[name] = os.fsdecode(_as_bytes(value))
            return f"${{{name}}}"

        other_files = {}
        for number, (section, name) in enumerate(self.contents):
            entry = self.entry(section, name)
            if not isinstance(entry.get("file"), Text):
                entry["file"] = f"content-{number}"
                other_files[entry["file"]] = self.contents[section, name]
        texts = [
            yaml.dump(prepare(each), Dumper=_Dumper, sort_keys=False) for each in self.documents
        ]
        return StackInput(texts, other_files, variables)

    # -- Reading

    def _read(self, path: Path) -> dict[str, Any]:
        content = _load(path)
        services = _mapping(content, "services")
        for key in [key for key in content if key == "version" or key.startswith("x-")]:
            del content[key]
        for name in services:
            service = _mapping(services, name)
            if "build" in service:
                self.built.add(name)
            self.dropped.update(key for key in DROPPED_KEYS if key in service)
            for key in DROPPED_KEYS:
                service.pop(key, None)
        content = self._expand(content, ())
        if "name" in content:
            self.name = str(content.pop("name"))
        for name, service in _mapping(content, "services").items():
            if isinstance(service, dict):
                self._resolve_environment(service)
                self.problems += _bound_ports(name, _list(service, "ports"))
                self._find_local_mounts(name, _list(service, "volumes"))
        for section in FILE_SECTIONS:
            for name in _mapping(content, section):
                self._read_content(section, name, _mapping(content[section], name))
        return dict(content)

    def _expand(self, value: Any, keys: tuple[str, ...]) -> Any:
        if isinstance(value, dict):
            return {key: self._expand(inner, (*keys, key)) for key, inner in value.items()}
        if isinstance(value, list):
            return [self._expand(inner, keys) for inner in value]
        if "$" not in value:
            return value
        subject = f"service {keys[1]}" if keys[0] == "services" and keys[1:] else keys[0]
        missing: dict[str, str] = {}
        while len(missing) < MAX_MISSING_VARIABLES:
            try:
                expanded = expand(value, self._variables | missing)
                return value if missing else value.with_value(expanded)
            except VariableError as error:
                self.is_complete = False
                hint = f"write in {self._env_file}: {error.name}=VALUE" if error.name else ""
                self.problems.append(value.problem(subject, str(error), hint or "write $$ for a $"))
                if not error.name:
                    break
                missing[error.name] = "?"
        return value

    def _resolve_environment(self, service: dict[str, Any]) -> None:
        """Move the variables of `env_file` to `environment`; Docker would keep their quotes."""
        values: dict[str, Any] = {}
        listed = service.pop("env_file", [])
        for entry in listed if isinstance(listed, list) else [listed]:
            options = entry if isinstance(entry, dict) else {"path": entry}
            path = self._directory / str(options.get("path"))
            try:
                if options.get("required") != "false" or path.exists():
                    values |= read_env_file(path, {**values, **self._variables}, self.problems)
            except SpecError as error:
                self.problems += error.problems
        # As variables, so that they are not written to a temporary file.
        values = {name: _as_variable(value) for name, value in values.items()}
        own = service.get("environment", {})
        if isinstance(own, list) and all(isinstance(each, Text) for each in own):
            own = dict(map(_split_assignment, own))
        if isinstance(own, dict) and (own or values):
            inherited = [name for name in own if _is_null(own[name]) and name in self._variables]
            own |= {name: _as_variable(self._variables[name]) for name in inherited}
            service["environment"] = values | own

    def _find_local_mounts(self, service: str, mounts: list[Any]) -> None:
        """Record mounts of paths on this computer. A later file overrides a mount by its target."""
        for mount in mounts:
            place = mount.get("source") if isinstance(mount, dict) else mount
            if not isinstance(place, Text):
                continue
            if isinstance(mount, dict):
                source, target = str(place), str(mount.get("target"))
                is_local = mount.get("type") == "bind" and not source.startswith(("/", "$"))
            else:
                source, target, *_ = [*place.split(":"), ""]
                is_local = re.match(r"[.~]|[A-Za-z]:\\", place) is not None
            self._local_mounts.pop((service, target), None)
            if target and (is_local or _LOCAL_VARIABLE.match(place.written)):
                message = f"{source} is a path on this computer, which the nodes do not have"
                hint = self._instead_of_mount(source, target)
                problem = place.problem(f"service {service}", message, hint)
                self._local_mounts[service, target] = problem

    def _instead_of_mount(self, source: str, target: str) -> str:
        name = re.sub(r"\W+", "_", Path(target).name, flags=re.ASCII).strip("_") or "data"
        if os.path.isfile(self._directory / os.path.expanduser(source)):
            return (
                f"write `configs: [{{source: {name}, target: {target}}}]` in the service, "
                f"and `configs: {{{name}: {{file: {source}}}}}` at the top level"
            )
        return (
            f"copy its files into the image; or, for data, write `- {name}:{target}` here, "
            f"and `volumes: {{{name}: {{}}}}` at the top level"
        )

    def _read_content(self, section: str, name: Text, entry: dict[str, Any]) -> None:
        """Read a config or a secret. A later file replaces its whole entry."""
        self.contents.pop((section, name), None)
        if isinstance(entry.get("file"), Text):
            path = self._directory / entry["file"]
            entry["file"] = entry["file"].with_value(str(path.absolute()))
            try:
                self.contents[section, name] = read_bytes(path)
            except SpecError as error:
                self.problems.append(name.problem(f"{section}.{name}", str(error)))
        elif isinstance(entry.get("content"), Text):
            self.contents[section, name] = _as_bytes(entry.pop("content"))
        elif isinstance(entry.get("environment"), Text):
            variable = entry.pop("environment")
            value = self._expand(variable.with_value(f"${{{variable}:?}}"), (f"{section}.{name}",))
            self.contents[section, name] = _as_bytes(value)


def _bound_ports(service: str, ports: list[Any]) -> Iterator[Problem]:
    """Yield a problem for each port with an address, which Docker's client would ignore.

    The port would then be published on all addresses.
    """
    for port in ports:
        if isinstance(port, dict) and isinstance(port.get("host_ip"), Text):
            place = port.pop("host_ip")
            address, public = str(place), "remove host_ip"
        elif isinstance(port, Text) and (found := _PORT_WITH_ADDRESS.fullmatch(port)):
            place, address = port, found["address"]
            public = f'write `- "{found["ports"].lstrip(":")}"`'
        else:
            continue
        if address not in ("0.0.0.0", "::") and "$" not in address:
            message = f"a Swarm cannot bind a port to {address}, and would publish it to everyone"
            hint = f"remove the port: other services reach {service} without it; or {public}"
            yield place.problem(f"service {service}", message, hint)


# -- YAML loading and dumping


def _load(path: Path) -> dict[str, Any]:
    file, text = str(path), read_text(path)
    tree = document.compose(text, file, STACK_FILE)
    if not isinstance(tree, yaml.MappingNode):
        raise SpecError((Problem(file, None, "", "is not a stack file", "begin with `services:`"),))
    problems = [
        Problem(file, key.line, key.name, f"is also in line {key.first_line}", "remove one")
        for key in document.repeated_keys(tree)
    ]

    def convert(node: yaml.Node) -> Any:
        line = node.start_mark.line + 1
        if node.tag.startswith("!"):
            problems.append(Problem(file, line, "", f"Docker's client ignores {node.tag}"))
        if isinstance(node, yaml.SequenceNode):
            return [convert(item) for item in node.value]
        if isinstance(node, yaml.ScalarNode):
            value = Text(node.value)
            value.file, value.line, value.written = file, line, node.value
            value.is_plain = not node.style and not text.startswith("!!str", node.start_mark.index)
            return value
        pairs = [(convert(key), convert(inner)) for key, inner in node.value]
        if not all(isinstance(key, Text) for key, _ in pairs):
            problems.append(Problem(file, line, "", "has a list or braces as a key", "add quotes"))
            return {}
        return _with_merged_keys(dict(pairs))

    content: dict[str, Any] = convert(tree)
    if problems:
        raise SpecError(tuple(dict.fromkeys(problems)))
    return content


def _with_merged_keys(own: dict[str, Any]) -> dict[str, Any]:
    """Resolve `<<`. A mapping's own keys take precedence, and then the earlier of the others."""
    others = own.get("<<", [])
    others = others if isinstance(others, list) else [others]
    if all(isinstance(other, dict) for other in others):
        own.pop("<<", None)
        for other in others:
            own |= {key: value for key, value in other.items() if key not in own}
    return own


class _Dumper(yaml.SafeDumper):
    """Writes a plain value as it was, and any other in quotes."""

    def represent_data(self, data: Any) -> yaml.Node:
        if not isinstance(data, str):
            return super().represent_data(data)
        if getattr(data, "is_plain", False):
            resolver: Any = self
            return yaml.ScalarNode(resolver.resolve(yaml.ScalarNode, data, (True, False)), data)
        return yaml.ScalarNode(document.STRING_TAG, data, style='"')


def _mapping(parent: Any, key: str) -> dict[Any, Any]:
    value = parent.get(key)
    return value if isinstance(value, dict) else {}


def _list(parent: dict[str, Any], key: str) -> list[Any]:
    value = parent.get(key)
    return value if isinstance(value, list) else []


def _is_null(value: Any) -> bool:
    return getattr(value, "is_plain", False) and value in ("", "~", "null", "Null", "NULL")


def _split_assignment(entry: Text) -> tuple[str, Text]:
    """Return the name and the value of `NAME=value`; without `=`, the value is null."""
    name, equals, rest = entry.partition("=")
    value = entry.with_value(rest)
    if not equals:
        value.is_plain, value.written = True, ""
    return name, value


def _as_bytes(text: str) -> bytes:
    """Encode as UTF-8 in any locale; values from the environment keep their original bytes."""
    return text.encode("utf-8", "surrogateescape")


def _as_variable(value: str) -> Text:
    text = Text(value)
    text.written = "$"
    return text
