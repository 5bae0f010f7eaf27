"""`changes` for a whole cluster: fetches the nodes' configuration changes over SSH."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Literal

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.diagnose import TIMEOUT_S
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import (
    RemoteCluster,
    first_answer,
    listed_servers,
    query_json,
)
from nodeagent.machine.model import short_hostname
from nodeagent.shared.reports.node_changes import NodeChanges


@frozen_dataclass
class _JsonChange:
    at: json_records.Seconds
    sentence: str


@frozen_dataclass
class _JsonNode:
    node: str
    compared_with: Literal["well", "time", "sibling", "told"]
    sibling: str
    since: json_records.Seconds
    changes: tuple[_JsonChange, ...]
    left_out: int


def since_option(since: float | None) -> list[str]:
    """Return `--since` for a Unix time, in a form that `changes` and journalctl both accept."""
    return [] if since is None else [f"--since=@{int(since)}"]


def changes_of_all_nodes(cluster: RemoteCluster, since: float | None) -> list[NodeChanges]:
    """Return the last changes that each node has published; raises NoMachineAnswers."""
    words = ("changes", "--cluster", *since_option(since))
    ask = partial(query_json, cluster, words=words, parse=_parse_nodes)
    _, nodes = first_answer(ask, listed_servers(cluster))
    return nodes


def changes_of_node(
    cluster: RemoteCluster, machine: Target, since: float | None, peer_digest: str = ""
) -> list[NodeChanges]:
    """Return one node's changes; with a digest, its differences from that node."""
    like: Sequence[str] = ["--like=-"] if peer_digest else []
    words = ("changes", *since_option(since), *like)
    nodes = query_json(
        cluster, machine, words, _parse_nodes, stdin=peer_digest.encode(), timeout_s=TIMEOUT_S
    )
    for node in nodes:  # root on a worker could answer in another node's name
        node["node"] = short_hostname(machine.name)
    return nodes


def _parse_nodes(data: Any) -> list[NodeChanges]:
    """Return the nodes of docs/changes.schema.json; raises if `data` has another shape."""
    return [json_records.to_json(json_records.from_json(_JsonNode, node)) for node in data["nodes"]]
