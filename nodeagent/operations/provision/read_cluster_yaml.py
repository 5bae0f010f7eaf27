"""Reads NAME/cluster.yaml, the owner's partial cluster file for `bootstrap` and `adopt`."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from nodeagent.spec import spec, value_types
from nodeagent.spec.spec import Cluster, Spec

# These keys only matter when a cluster is created, and running nodes do not need them.
_NOT_ON_NODES = ("agent", "restore")
# A node has these although its owner has not written them.
_FILLED_IN = (
    *("cluster", "servers", "address", "join", "role", "worker_labels", "ports.cluster"),
    *("consul.image", "consul.sha256", "restore.archive", "restore.sha256"),
)


@dataclass(frozen=True)
class ClusterYaml:
    """The file as it was read."""

    path: Path
    text: str  # "": there is none

    @property
    def content(self) -> dict[str, Any] | None:
        """The parsed mapping; None if the text is not a YAML mapping."""
        try:
            content = yaml.safe_load(self.text) or {}
        except (yaml.YAMLError, RecursionError):
            return None
        return content if isinstance(content, dict) else None

    @property
    def address(self) -> str:
        """Its `address`; "" if it has none, or one that `parse` will reject."""
        address = (self.content or {}).get("address")
        return str(address) if value_types.ADDRESS.error_hint(address) is None else ""

    def parse(self, defaults: Mapping[str, Any]) -> Cluster:
        """Parse it, taking the keys that it lacks from `defaults`; raises SpecError."""
        image = defaults.get("consul", {}).get("image", spec.NEW_CONSUL_IMAGE)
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

    def differing_keys(self, node: Spec) -> list[str]:
        """Return the keys whose values here differ from the node's; raises SpecError."""
        defaults = spec.dump(node)
        del defaults["role"]
        cluster = self.parse(defaults)
        if set(cluster.join) <= set(node.join):  # servers add their addresses for new machines
            cluster = dataclasses.replace(cluster, join=node.join)
        keys = [
            key for key in _dotted_keys(self.content or {}) if not key.startswith(_NOT_ON_NODES)
        ]
        return [key for key in keys if _value_at(cluster, key) != _value_at(node, key)]

    def lacking_keys(self, node: Spec) -> list[str]:
        """Return the keys that the node has and this file lacks: they may have been removed."""
        known = (*_FILLED_IN, *_dotted_keys(self.content or {}))
        return [key for key in _dotted_keys(spec.dump(node)) if key not in known]


def _dotted_keys(content: Mapping[str, Any]) -> list[str]:
    """Return the keys in a valid spec, those in sections in the form `ports.public`."""
    keys: list[str] = []
    for key, value in content.items():
        if dataclasses.is_dataclass(getattr(Cluster, key, None)):
            keys += [f"{key}.{inner}" for inner in value or ()]
        else:
            keys.append(key)
    return keys


def _value_at(cluster: Cluster, key: str) -> object:
    value: object = cluster
    for name in key.split("."):
        value = getattr(value, name)
    return value
