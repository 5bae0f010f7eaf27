"""NAME/cluster.yaml, in which the owner gives `bootstrap` and `adopt` keys of a cluster file."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from nodeagent.spec import spec, value_types
from nodeagent.spec.spec import Cluster, Spec

# These say how a cluster begins, and a node that runs has no use for them.
_NOT_ON_NODES = ("agent", "restore")
# A node has these although its owner has not written them.
_FILLED_IN = (
    *("cluster", "servers", "address", "join", "role", "worker_labels", "ports.cluster"),
    *("consul.image", "consul.sha256", "restore.archive", "restore.sha256"),
)


@dataclass(frozen=True)
class OwnersFile:
    """The file as it was read."""

    path: Path
    text: str  # "": there is none

    @property
    def content(self) -> dict[str, Any] | None:
        """What it holds; None where that is no keys."""
        try:
            content = yaml.safe_load(self.text) or {}
        except (yaml.YAMLError, RecursionError):
            return None
        return content if isinstance(content, dict) else None

    @property
    def address(self) -> str:
        """Its `address`; "" where it has none, or one that `parse` will refuse."""
        address = (self.content or {}).get("address")
        return str(address) if value_types.ADDRESS.fault(address) is None else ""

    def parse(self, defaults: Mapping[str, Any]) -> Cluster:
        """Read it, with those of the defaults whose keys it lacks; raises SpecError."""
        image = defaults.get("consul", {}).get("image", spec.NEW_IMAGE)
        return spec.parse(self._completed(defaults), str(self.path), Cluster, image)

    def _completed(self, defaults: Mapping[str, Any]) -> str:
        """The owner's lines stay where they are, because messages name them by their numbers.

        A text that holds no keys is returned as it is: whoever parses it says what is wrong.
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
        """Return the keys that it gives another value than a node has; raises SpecError."""
        defaults = spec.dump(node)
        del defaults["role"]
        cluster = self.parse(defaults)
        if set(cluster.join) <= set(node.join):  # servers add their addresses for new machines
            cluster = dataclasses.replace(cluster, join=node.join)
        keys = [key for key in _keys(self.content or {}) if not key.startswith(_NOT_ON_NODES)]
        return [key for key in keys if _value(cluster, key) != _value(node, key)]

    def lacking_keys(self, node: Spec) -> list[str]:
        """Return the keys that a node has and it has not: they may have been taken out."""
        known = (*_FILLED_IN, *_keys(self.content or {}))
        return [key for key in _keys(spec.dump(node)) if key not in known]


def _keys(content: Mapping[str, Any]) -> list[str]:
    """Return the keys in a valid spec, those of a section as `ports.public`."""
    keys: list[str] = []
    for key, value in content.items():
        if dataclasses.is_dataclass(getattr(Cluster, key, None)):
            keys += [f"{key}.{inner}" for inner in value or ()]
        else:
            keys.append(key)
    return keys


def _value(cluster: Cluster, key: str) -> object:
    value: object = cluster
    for name in key.split("."):
        value = getattr(value, name)
    return value
