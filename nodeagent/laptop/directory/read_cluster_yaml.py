"""Reads the files with settings in a cluster's directory, which may leave out any key."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import yaml

from nodeagent.core.errors import SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import document, editing, keys, spec
from nodeagent.spec.keys import NEW_CONSUL_IMAGE, Cluster, Restore
from nodeagent.spec.spec import Spec

# These keys are not compared with a node's: they only matter when a cluster is created, or follow
# from its machines.
_NOT_COMPARED = ("agent", "restore", "servers", "join", "address")
_REQUIRED_KEYS = ("cluster", "servers", "address", "join")

#: Gets settings, their file's name and its lines; raises SpecError for valid ones that cannot work.
StrictCheck = Callable[[Cluster, str, Mapping[str, int]], None]


@frozen_dataclass
class ClusterYaml:
    """The file as it was read."""

    path: Path
    text: str  # "": there is none

    @property
    def content(self) -> dict[str, Any] | None:
        """The parsed mapping; None if the text is not a YAML mapping.

        Raises SpecError for a file that is past a limit, so that no command goes on with it.
        """
        try:
            content = document.load(self.text, str(self.path)) or {}
        except document.SpecLimitError:
            raise
        except SpecError:
            return None
        return content if isinstance(content, dict) else None

    @property
    def address(self) -> str:
        """Its `address`; "" if it has none, or one that `parse` will reject."""
        address = (self.content or {}).get("address")
        return str(address) if keys.ADDRESS.error_hint(address) is None else ""

    def parse(self, defaults: Mapping[str, Any]) -> Cluster:
        """Parse it, taking the keys that it lacks from `defaults`; raises SpecError."""
        image = defaults.get("consul", {}).get("image", NEW_CONSUL_IMAGE)
        return spec.parse(self._text_with_defaults(defaults), str(self.path), Cluster, image)

    def _text_with_defaults(self, defaults: Mapping[str, Any]) -> str:
        """Return the text with the missing keys appended, so that line numbers stay correct.

        A text that is not a mapping is returned unchanged, for the parser to report.
        """
        content = self.content
        if content is None:
            return self.text
        missing = {key: value for key, value in defaults.items() if key not in content}
        if self.text.lstrip().startswith("{"):  # JSON, say, to which no line can be added
            return yaml.safe_dump({**content, **missing}, sort_keys=False)
        if not missing:
            return self.text
        return f"{self.text.rstrip()}\n{yaml.safe_dump(missing, sort_keys=False)}"

    def parse_for(self, node: Spec) -> Cluster:
        """Parse it for a running cluster: a required key that it lacks is as on this node.

        So is Consul's image, whose default would upgrade that cluster. Raises SpecError.
        """
        present = spec.dump(node)
        text = self._text_with_defaults(
            {key: present[key] for key in _REQUIRED_KEYS if key in present}
        )
        return spec.parse(text, str(self.path), Cluster, node.consul.image)

    def laid_over(self, cluster: Cluster) -> Cluster:
        """Return a cluster's settings with those of this file in their place; raises SpecError."""
        if self.content is None:
            self.parse({})  # raises, with the line
        if not self.content:
            return cluster
        below = yaml.safe_dump(spec.dump(cluster))
        try:
            merged = editing.overlay(below, self.text)
            return spec.parse(merged, str(self.path), Cluster, cluster.consul.image)
        except SpecError as error:  # its lines are those of the merged text
            problems = (each._replace(line=self.lines.get(each.path)) for each in error.problems)
            raise SpecError(tuple(problems)) from error

    @property
    def lines(self) -> dict[str, int]:
        """The line of each key, by its path such as `ports.public`."""
        lines = editing.lines_by_key(self.text) if self.content else {}
        return {editing.dotted(key): line for key, line in lines.items()}

    @property
    def dotted_keys(self) -> list[str]:
        """The keys that it has, those in sections in the form `ports.public`."""
        return _dotted_keys(self.content or {})

    def differing_keys(self, node: Spec) -> list[str]:
        """Return the keys whose values here differ from the node's; raises SpecError."""
        defaults = spec.dump(node)
        del defaults["role"]
        cluster = self.parse(defaults)
        keys = [key for key in self.dotted_keys if not key.startswith(_NOT_COMPARED)]
        return [key for key in keys if _value_at(cluster, key) != _value_at(node, key)]


def shared_settings(node: Cluster) -> Cluster:
    """Return the cluster file that a node's spec implies."""
    values = {field.name: getattr(node, field.name) for field in dataclasses.fields(Cluster)}
    values["restore"] = Restore()
    if not node.consul.archive:  # the digest is that of a copy of the image, made by a server
        values["consul"] = dataclasses.replace(node.consul, sha256=None)
    return Cluster(**values)


def _dotted_keys(content: Mapping[str, Any]) -> list[str]:
    """Return the keys in a valid spec, those in sections in the form `ports.public`."""
    keys: list[str] = []
    for key, value in content.items():
        if dataclasses.is_dataclass(getattr(Cluster, str(key), None)):
            keys += [f"{key}.{inner}" for inner in (value if isinstance(value, dict) else ())]
        else:
            keys.append(key)
    return keys


def _value_at(cluster: Cluster, key: str) -> object:
    value: object = cluster
    for name in key.split("."):
        value = getattr(value, name)
    return value
