"""Generates cloud-init/*.example.yaml: the user-data for cluster.example.yaml, without keys."""

from __future__ import annotations

from pathlib import Path
from typing import get_args

from nodeagent.core.errors import Secret
from nodeagent.laptop import user_data
from nodeagent.spec import spec
from nodeagent.spec.keys import Cluster

EXAMPLES = Path(__file__).resolve().parent.parent / "cloud-init"
# A published key would not be secret. A machine that receives this text reports invalid JSON.
NO_KEYS = Secret("NO KEYS HERE: nodeagent user-data --secrets secrets.json writes those of yours\n")


def path_of(role: spec.Role) -> Path:
    return EXAMPLES / f"{role}.example.yaml"


def example(role: spec.Role) -> str:
    """Return the user-data of the example's cluster."""
    cluster = spec.load(EXAMPLES / "cluster.example.yaml", Cluster)
    return user_data.render(cluster, role, NO_KEYS)


if __name__ == "__main__":
    for role in get_args(spec.Role):
        path_of(role).write_text(example(role), "utf-8")
