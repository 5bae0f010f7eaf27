"""Reads and writes a spec: one node's desired state (`node.yaml`), or a cluster file.

The keys and their default values are in `keys_and_defaults/`; a node's spec adds only its role.

Reading is strict. An unknown or repeated key, or a value of the wrong type, is rejected, because a
mistake that passes here shows up only on a machine that has no console. All problems of a file are
reported at once.
"""

from __future__ import annotations

import dataclasses
import functools
import typing
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, NewType, TypeVar

from nodeagent.core.errors import SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.terminal import input_file
from nodeagent.spec import document, value_types
from nodeagent.spec.key_definition import spec_key
from nodeagent.spec.keys_and_defaults.consul import NEW_CONSUL_IMAGE
from nodeagent.spec.keys_and_defaults.top_level import Cluster
from nodeagent.spec.validate_key_combinations import (
    check_combinations,
    check_log_options,
)
from nodeagent.spec.worker_labels import allowed_labels
from nodeagent.spec.yaml_to_dataclasses import Reader

Role = Literal["server", "worker"]
T = TypeVar("T")


@frozen_dataclass(kw_only=True)
class Spec(Cluster):
    """The desired state of one node (`node.yaml`): the cluster's settings, and the node's role."""

    role: Role = spec_key(
        value_types.ROLE, "what this node is; manager means server; a cluster file has none"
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
        check_log_options(reader)
        if result is not None:
            check_combinations(result, reader.add_problem)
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

    A worker gets neither of the owner's commands: it never runs them, and they may have a password.
    """
    values = {field.name: getattr(cluster, field.name) for field in dataclasses.fields(Cluster)}
    if role == "worker":
        values["backups"] = dataclasses.replace(cluster.backups, before=None, send=None)
    return Spec(**values, role=role)


def _with_worker_labels(cluster: Cluster) -> Cluster:
    """Return the cluster with its own `labels` as the ones that workers may give themselves."""
    return dataclasses.replace(cluster, worker_labels=allowed_labels(cluster.labels))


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


#: A spec with everything filled in that node.yaml leaves to the machine: its address, the
#: provider's metadata, and what runs its Consul. Steps take this type, and
#: `agent/steps/node/resolve_spec.py` returns it.
NodeSpec = NewType("NodeSpec", Spec)
