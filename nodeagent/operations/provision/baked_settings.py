"""What an image was baked with: `bake` writes it down, and `bootstrap` begins a cluster with it.

A node undoes what its spec does not ask for. Without this record, a cluster whose file does not
repeat the image's would take the baked options from its Engines, and download another Consul.
"""

from __future__ import annotations

from typing import Any

import yaml

from nodeagent import paths
from nodeagent.spec import spec
from nodeagent.spec.spec import Cluster

#: Those of a cluster file that `bake` acts on. Others may have what no image should, such as the
#: key of the place for backups.
SECTIONS = ("consul", "swarm", "engine", "kernel")
# What makes a cluster file of them.
_REST = "\ncluster: image\nservers: 1\naddress: eth0\n"


def record(cluster: Cluster) -> str:
    """Return the text of `paths.BAKED` for an image of this cluster."""
    return yaml.safe_dump(_sections(cluster), sort_keys=False)


def parse(text: str, machine: str) -> dict[str, Any]:
    """Return the sections in a machine's record, as in a cluster file; raises SpecError."""
    return _sections(spec.parse(text + _REST, f"{machine}:{paths.BAKED}", Cluster))


def _sections(cluster: Cluster) -> dict[str, Any]:
    keys = spec.dump(cluster)
    # Always by its name: which image is meant without one changes with the releases.
    keys["consul"] = {"image": cluster.consul.image, **keys.get("consul", {})}
    return {name: keys[name] for name in SECTIONS if name in keys}
