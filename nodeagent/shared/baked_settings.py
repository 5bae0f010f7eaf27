"""The settings that an image was baked with: `bake` records them, and `bootstrap` uses them.

A node reverts whatever its spec does not ask for. Without this record, a cluster whose file does
not repeat the image's settings would remove the baked options from its Engines, and download a
different Consul.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import yaml

from nodeagent.core import paths
from nodeagent.spec import spec
from nodeagent.spec.keys import Cluster

#: The sections of a cluster file that `bake` uses. Others may contain what must not be in an image,
#: such as the credentials for backup storage.
SECTIONS = ("consul", "swarm", "engine", "kernel")
# The required keys that turn these sections into a valid cluster file.
_REQUIRED_KEYS = "\ncluster: image\nservers: 1\naddress: eth0\n"


def dump(cluster: Cluster) -> str:
    """Return the text of `paths.BAKED` for an image of this cluster."""
    return yaml.safe_dump(_sections(cluster), sort_keys=False)


def parse(text: str, machine: str) -> dict[str, Any]:
    """Return the sections in a machine's record, as in a cluster file; raises SpecError."""
    return _sections(spec.parse(text + _REQUIRED_KEYS, f"{machine}:{paths.BAKED}", Cluster))


def _sections(cluster: Cluster) -> dict[str, Any]:
    # The image has its Engine. As a setting of the cluster, this would switch other machines.
    keys = spec.dump(replace(cluster, engine=replace(cluster.engine, packages=None)))
    # Always name the image, because the default changes between releases.
    keys["consul"] = {"image": cluster.consul.image, **keys.get("consul", {})}
    return {name: keys[name] for name in SECTIONS if name in keys}
