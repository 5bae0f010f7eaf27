"""Reads and writes a spec: one node's desired state (`node.yaml`), or a cluster file.

The keys and their default values are in `keys.py`; a node's spec adds only its role.

Reading is strict. An unknown or repeated key, or a value of the wrong type, is rejected, because a
mistake that passes here shows up only on a machine that has no console. All problems of a file are
reported at once.
"""

from __future__ import annotations

import dataclasses
import functools
import re
import typing
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, NewType, TypeVar

import yaml

from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Problem, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import input_file
from nodeagent.spec import document, engine_options, value_types
from nodeagent.spec.keys import (
    NEW_CONSUL_IMAGE,
    Agent,
    Cluster,
    Consul,
    Restore,
    Swarm,
    Updates,
    as_port_list,
    server_names,
    spec_key,
)

Role = Literal["server", "worker"]
T = TypeVar("T")
KeyField = dataclasses.Field[Any]  # describes one key of the spec, with its kind and its doc
AddProblem = Callable[[str, str, str], None]  # takes a key's path, a message and a hint


@frozen_dataclass(kw_only=True)
class Spec(Cluster):
    """The desired state of one node (`node.yaml`): the cluster's settings, and the node's role."""

    role: Role = spec_key(
        value_types.ROLE,
        "this node's role; `manager` is accepted for `server`. A cluster file has no role",
    )

    def with_consul_under_systemd(self) -> Spec:
        """Return the spec of a node on which systemd runs the program of Consul's image."""
        if self.consul.runtime != "container":
            return self
        return replace(self, consul=replace(self.consul, runtime="unit"))

    @property
    def is_server(self) -> bool:
        return self.role == "server"

    @property
    def is_disposable(self) -> bool:
        return self.machine == "disposable" and not self.is_server


#: A spec with everything filled in that node.yaml leaves to the machine: its address, the
#: provider's metadata, and what runs its Consul. Steps take this type, and
#: `agent/steps/node_spec.py` returns it.
NodeSpec = NewType("NodeSpec", Spec)


# -- The YAML reader


class Reader:
    """Turns the YAML of one spec into dataclasses, and collects all of its problems.

    The fields of a dataclass define the keys. Each field's metadata has a `kind`, the `ValueType`
    that validates its value, and a `doc`, which describes the key. A `kind` that is itself a
    dataclass stands for a section of keys.

    The reader works on YAML nodes instead of Python values, because only nodes have line numbers.
    """

    def __init__(self, file: str) -> None:
        self.file = file
        self.problems: list[Problem] = []
        self.lines: dict[str, int] = {}  # where each key was first given, as `consul.image`
        self.sections: set[str] = set()  # those that were given with a mapping, as `engine.log`
        self.engine_options: dict[str, Any] = {}  # the valid ones, even if the text has problems

    def add_problem(self, path: str, message: str, hint: str = "", line: int | None = None) -> None:
        """Add a problem with a key; its line is that of the key unless another one is given."""
        line = line or self.lines.get(path)
        problem = Problem(self.file, line, path, message, hint)
        self.problems.append(problem)

    def read(self, text: str, cls: type) -> Any:
        """Return the text as a `cls`, or None if it has problems; raises SpecError for bad YAML."""
        tree = document.compose(text, self.file, loader=document.LoaderWithoutAnchors)
        if isinstance(tree, yaml.MappingNode):
            return self._read_mapping(cls, tree, "")
        self._report_missing_mapping(tree)
        return None

    def _report_missing_mapping(self, tree: yaml.Node | None) -> None:
        """Report a text that is empty, or holds something other than a mapping."""
        content = "is empty"
        if tree is not None:
            content = f"holds {value_types.format_value(document.construct(tree, self.file))}"
        hint = ""
        if isinstance(tree, yaml.ScalarNode):
            hint = document.describe_typo(tree.value)
        self.add_problem("", f"{content}; a mapping of keys to values is needed", hint)

    def _read_mapping(self, cls: type, node: yaml.MappingNode, path: str) -> Any:
        """Return a `cls`, or None if there was any problem so far.

        `path` is the prefix of its keys' names, such as `consul.`; "" at the top level.
        """
        fields = {field.name: field for field in dataclasses.fields(cls)}
        values: dict[str, Any] = {}
        for key_node, value_node in node.value:
            written_key = document.construct(key_node, self.file)
            key = _display_name(written_key)
            key_path = path + key
            line = key_node.start_mark.line + 1
            first_line = self.lines.setdefault(key_path, line)
            if key not in fields:
                hint = _hint_for_misplaced(key, value_node, cls, path)
                hint = hint or _hint_for_unknown(key, written_key, fields)
                self.add_problem(key_path, "unknown key", hint, line)
            elif key in values:
                hint = f"first on line {first_line}; keep one"
                self.add_problem(key_path, "given twice", hint, line)
            else:
                values[key] = self._read_field(fields[key], value_node, key_path)

        for key, field in fields.items():
            is_required = field.default is dataclasses.MISSING
            if is_required and key not in values:
                kind = field.metadata["kind"]
                message = f"is missing; allowed: {kind.expected}"
                self.add_problem(path + key, message, field.metadata["doc"])
        if self.problems:
            return None
        return cls(**values)

    def _read_field(self, field: KeyField, node: yaml.Node, path: str) -> Any:
        """Return the value of one key, in its normal form; None if it is invalid."""
        kind = field.metadata["kind"]
        if not isinstance(kind, value_types.ValueType):
            if isinstance(node, yaml.MappingNode):
                self.sections.add(path)
                return self._read_mapping(kind, node, f"{path}.")
            kind = value_types.SECTION
        if kind is value_types.OPTIONS and isinstance(node, yaml.MappingNode):
            return self._read_engine_options(node, path)

        value = document.construct(node, self.file)
        may_be_empty = kind is value_types.SECTION or field.default is None
        if value is None and may_be_empty:
            return field.default  # `consul:` with everything below it commented out

        hint = kind.error_hint(value)
        if hint is not None:
            hint = _typo_hint(value, kind) or hint
            if path == "ports" and as_port_list(value):
                hint = f"write `ports: {{public: {as_port_list(value)}}}`"
            message = f"found {value_types.format_value(value)}; allowed: {kind.expected}"
            self.add_problem(path, message, hint)
            return None
        normal_value = kind.normalize(value)
        if isinstance(normal_value, list):
            return tuple(normal_value)
        return normal_value

    def _read_engine_options(self, node: yaml.MappingNode, path: str) -> dict[str, Any]:
        """Return the valid options of `engine.options`, and report each of the others."""
        document.tag_keys_as_strings(node)
        for repeated in document.repeated_keys(node):
            hint = f"first on line {repeated.first_line}; keep one"
            self.add_problem(f"{path}.{repeated.name}", "given twice", hint, repeated.line)
        options = engine_options.normalize_options(document.construct(node, self.file))
        for key_node, _ in node.value:
            self.lines[f"{path}.{key_node.value}"] = key_node.start_mark.line + 1
        for key, value in options.items():
            message, hint = engine_options.problem_and_hint(key, value)
            if not message:
                self.engine_options[key] = value
                continue
            if not message.isprintable():
                message = ascii(message)
            self.add_problem(path, message, hint, self.lines.get(f"{path}.{key}"))
        return self.engine_options


# -- Hints for mistakes


def _typo_hint(value: Any, kind: value_types.ValueType) -> str:
    """Describe the typo that may have made a value invalid; "" if none is found."""
    if not isinstance(value, str):
        return ""
    if kind is value_types.SECTION:
        return document.describe_typo(value)
    return document.describe_lookalike(value)


def _display_name(key: Any) -> str:
    """Return a key as the operator would recognise it, on one line."""
    if isinstance(key, str) and re.fullmatch(r"[\w.-]{1,60}", key):
        return key
    return value_types.format_value(key)


def _hint_for_misplaced(name: str, node: yaml.Node, section: type, prefix: str) -> str:
    """Return the correct line for a key of exactly one section further down; otherwise ""."""
    matches = [path for path in _key_paths(section, prefix) if path.endswith(f".{name}")]
    if len(matches) != 1:
        return ""
    *sections, key = matches[0].split(".")
    line = f"{key}: {_value_for_hint(matches[0], node)}"
    for outer in reversed(sections):
        line = f"{outer}: {{{line}}}"
    return f"it belongs below {'.'.join(sections)}: write `{line}`"


def _key_paths(section: type, prefix: str) -> Iterator[str]:
    """Yield the path of each key in a section, and in the sections below it."""
    for field in dataclasses.fields(section):
        yield prefix + field.name
        if isinstance(kind := field.metadata["kind"], type):
            yield from _key_paths(kind, f"{prefix}{field.name}.")


def _value_for_hint(path: str, node: yaml.Node) -> str:
    """Return a key's value if it is ports or a plain word. Anything else may hold a password."""
    if path == "ports.public":
        return as_port_list(document.construct(node)) or "…"
    is_word = isinstance(node, yaml.ScalarNode) and re.fullmatch(r"[\w./:%-]{1,100}", node.value)
    return str(node.value) if is_word else "…"


def _hint_for_unknown(name: str, key: Any, known: Mapping[str, Any]) -> str:
    """Return a hint for a key that its section does not have."""
    if name == "role":
        return "a cluster file has none: set it with user-data --role"
    typo = document.describe_typo(str(key))
    if typo:
        return typo
    known_keys = ", ".join(known)
    return value_types.did_you_mean(name, known) or f"known: {known_keys}"


# -- Loading and dumping


def load(path: Path, as_: type[T], default_image: str = NEW_CONSUL_IMAGE) -> T:
    """Read a `Spec` or `Cluster` from a YAML file; `-` is standard input.

    Raises SpecError with all problems of the file, each with its line.
    """
    text = document.read(path)
    kind: Any = as_  # mypy does not consider a type hashable
    return typing.cast(T, _parse_cached(text, input_file.display_name(path), kind, default_image))


def parse(text: str, file: str, as_: type[T], default_image: str = NEW_CONSUL_IMAGE) -> T:
    """Read a `Spec` or `Cluster` from YAML text; `file` is its name for error messages.

    `default_image` is for a cluster file that names no image of Consul.
    Raises SpecError with all problems of the text, each with its line.
    """
    return parse_with(Reader(file), text, as_, default_image)


def parse_with(reader: Reader, text: str, as_: type[T], default_image: str) -> T:
    """Like `parse`, with a new reader that the caller can then ask for the lines of keys."""
    try:
        result = reader.read(text, as_)
        _check_log_options(reader)
        if result is not None:
            _check_combinations(result, reader.add_problem)
    except SpecError as error:
        reader.problems += error.problems
    if reader.problems:
        raise SpecError(tuple(reader.problems))
    if as_ is Cluster and "consul.image" not in reader.lines:
        result = with_consul_image(result, default_image)
    if as_ is Cluster and "worker_labels" not in reader.lines:
        result = _with_worker_labels(result)
    return typing.cast(T, result)


_parse_cached = functools.lru_cache(maxsize=2)(parse)  # the agent reads the same text each round


def with_consul_image(cluster: Cluster, image: str) -> Cluster:
    """Return the cluster with this Consul image, unless it gets its image from an archive."""
    if cluster.consul.archive:
        return cluster
    consul = dataclasses.replace(cluster.consul, image=image)
    return dataclasses.replace(cluster, consul=consul)


def for_role(cluster: Cluster, role: Role) -> Spec:
    """Return the spec of a node with this role.

    A worker gets neither backup command: it never runs them, and they may contain a password.
    """
    values = {field.name: getattr(cluster, field.name) for field in dataclasses.fields(Cluster)}
    if role == "worker":
        values["backups"] = dataclasses.replace(cluster.backups, before=None, send=None)
    return Spec(**values, role=role)


def _with_worker_labels(cluster: Cluster) -> Cluster:
    """Return the cluster with its own `labels` as the ones that workers may give themselves."""
    return dataclasses.replace(cluster, worker_labels=value_types.allowed_labels(cluster.labels))


def dump(spec: Any) -> dict[str, Any]:
    """Return a spec, or a section of one, as plain data.

    Defaults are left out. `parse` reads the rest back to the same spec.
    """
    data = {}
    for field in dataclasses.fields(spec):
        value = getattr(spec, field.name)
        if value == field.default:
            continue
        if dataclasses.is_dataclass(value):
            data[field.name] = dump(value)
        else:
            data[field.name] = tuple_as_list(value)
    return data


def tuple_as_list(value: Any) -> Any:
    """Convert a tuple to a list for YAML and JSON; return any other value unchanged."""
    return list(value) if isinstance(value, tuple) else value


# -- Rules for several keys


def _check_log_options(reader: Reader) -> None:
    """Check that logging is configured in one place, even in a text that has other problems."""
    if "engine.log" not in reader.sections:
        return
    hint = f"keep one of the two; engine.log is on line {reader.lines['engine.log']}"
    for key in engine_options.LOG_OPTIONS:
        if key in reader.engine_options:
            line = reader.lines[f"engine.options.{key}"]
            reader.add_problem("engine.options", f"{key} contradicts engine.log", hint, line)


def _check_combinations(spec: Cluster, add_problem: AddProblem) -> None:
    """Check the rules of a `Spec` or a `Cluster` that involve more than one key."""
    role = getattr(spec, "role", None)  # a cluster file has none
    if not spec.join and role == "worker":
        hint = "list their addresses or a DNS name"
        add_problem("join", "found nothing; the servers cannot be found", hint)
    # Servers give new machines the archive of Consul's image, so its digest is enough.
    is_image = spec.consul.runtime == "container"
    _check_archive("consul", spec.consul, add_problem, is_served_by_servers=is_image)
    _check_archive("swarm", spec.swarm, add_problem, is_served_by_servers=False)
    if role is not None:
        _check_archive("restore", spec.restore, add_problem, is_served_by_servers=True)
    if spec.swarm.mode == "classic" and not spec.is_secured:
        hint = "the Engine's port opens with mutual TLS or not at all: leave `security` out"
        add_problem("swarm.mode", "is classic, which needs security", hint)
    if spec.consul.port_offset and spec.swarm.mode != "native":
        hint = "a classic Swarm expects Consul on the usual port: add `swarm: {mode: native}`"
        add_problem("consul.port_offset", "needs a native Swarm", hint)
    _check_agent(spec.agent, spec.join, add_problem)
    if spec.ports.networks and spec.ports.public is None:
        hint = "list the public ports, or write `public: []` for none"
        add_problem("ports", "needs ports.public", hint)
    if spec.ports.is_cluster_closed:
        _check_closed_ports(spec, add_problem)
    if spec.network.is_encrypted:
        _check_secured_and_native("network.encryption", spec, add_problem)
    if spec.backups.volumes.repository:
        _check_secured_and_native("backups.volumes", spec, add_problem)
    if spec.updates != Updates() and spec.updates.window is None:
        hint = "give the hours in which nodes may be updated, such as 02:00-05:00, or never"
        add_problem("updates", "needs updates.window", hint)


def _check_secured_and_native(key: str, spec: Cluster, add_problem: AddProblem) -> None:
    if not spec.is_secured:
        add_problem(key, "needs security", "leave `security` out")
    if spec.swarm.mode == "classic":
        add_problem(key, "needs a native Swarm", "leave it out, or `swarm.mode`")


def why_cannot_encrypt(cluster: Cluster) -> str:
    """Return the setting that rules out `network.encryption`, as `with …`; "" if none does."""
    if not cluster.is_secured:
        return "with `security: off`"
    return "with `swarm.mode: classic`" if cluster.swarm.mode == "classic" else ""


def why_cannot_close_ports(cluster: Cluster) -> str:
    """Return the setting that rules out `ports.cluster: closed`, as `with …`; "" if none does."""
    if not cluster.is_secured:
        return "with `security: off`"
    if cluster.join and not server_names(cluster.join):
        return "without a server's address or DNS name in `join`"
    return ""


def _check_closed_ports(spec: Cluster, add_problem: AddProblem) -> None:
    """Check that a new machine can port-knock: it needs the gossip key and a server's address."""
    if not spec.is_secured:
        hint = "nodes authenticate with the gossip key: leave `security` out"
        add_problem("ports.cluster", "is closed, which needs security", hint)
    if spec.join and not server_names(spec.join):
        hint = "add a server's address or DNS name to `join`"
        add_problem("ports.cluster", "is closed, and only Consul can resolve `join`", hint)


def _check_archive(
    section: str,
    source: Consul | Swarm | Restore,
    add_problem: AddProblem,
    *,
    is_served_by_servers: bool,
) -> None:
    """Check that an archive has a digest, and a digest an archive unless the servers serve it."""
    if source.archive and not source.sha256:
        hint = shell_command("sha256sum", source.archive)
        add_problem(f"{section}.archive", f"needs {section}.sha256 as well", hint)
    if source.sha256 and not source.archive and not is_served_by_servers:
        hint = "name the file it belongs to"
        add_problem(f"{section}.sha256", f"needs {section}.archive as well", hint)


def _check_agent(agent: Agent, join: tuple[str, ...], add_problem: AddProblem) -> None:
    """Check that there is one source for nodeagent, and all that it needs."""
    if (agent.url or agent.sha256) and agent.package:
        file_key = "url" if agent.url else "sha256"
        add_problem("agent", f"both {file_key} and package are given", "keep one")
    is_file_from_servers = bool(agent.sha256) and not agent.url
    if is_file_from_servers and not server_names(join):
        hint = "name a server there, or the file's url here"
        add_problem("agent.sha256", "needs a server in `join` to download the file from", hint)
    if agent.index and not agent.package:
        add_problem("agent.index", "needs agent.package as well", "name what to install from it")
