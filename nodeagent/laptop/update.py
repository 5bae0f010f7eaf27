"""Lists the updates that are due in a cluster, or requests them now, through one of the servers."""

from __future__ import annotations

from functools import partial

from nodeagent.core import json_records
from nodeagent.core.advice import Advice, advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop import disruption
from nodeagent.laptop.ssh.cluster import (
    RemoteCluster,
    RemoteCommandFailed,
    query_json,
    refuse_too_old,
    run_command,
)
from nodeagent.laptop.status import find_server
from nodeagent.shared.reports.update_list import UPDATE_NOW_COMMAND, UpdateList

TIMEOUT_S = 660.0  # a server waits up to 600 s for its own check


@frozen_dataclass
class _JsonNode:
    name: str
    due: tuple[str, ...]


@frozen_dataclass
class _JsonList:
    """What `update --json` prints: docs/update.schema.json."""

    node: str
    window: str
    sentence: str
    nodes: tuple[_JsonNode, ...]
    held: tuple[str, ...]
    trouble: str
    turn: str | None
    stopped: str | None


def read(cluster: RemoteCluster) -> UpdateList:
    """Return the updates due on all nodes; raises RefusedError if the spec has no update window."""
    server, _ = find_server(cluster)
    parse = partial(json_records.from_json, _JsonList)
    try:
        listed = query_json(cluster, server, ("update",), parse, timeout_s=TIMEOUT_S)
    except RemoteCommandFailed as error:
        if error.exit_code != Exit.BLOCKED:
            raise
        file = cluster.directory.cluster_yaml().path
        raise RefusedError(
            f"{server.name} has no window for updates: add `updates: {{window: 02:00-05:00}}` to "
            f"{file}, and run",
            shell_command("nodeagent", "push", cluster.directory.path),
        ) from error
    return UpdateList(
        node=listed.node,
        window=listed.window,
        due_by_node={node.name: node.due for node in listed.nodes},
        held=listed.held,
        check_error=listed.trouble,
        next_action=_next_action(
            listed.sentence, shell_command("nodeagent", "update", cluster.directory.path, "--now")
        ),
        updating_node=listed.turn,
        stop_reason=listed.stopped,
    )


def _next_action(sentence: str, update_now_command: str) -> Advice:
    """Return the server's sentence, with the command for this computer in place of the server's."""
    if not sentence.endswith(UPDATE_NOW_COMMAND):
        return advise(sentence)
    return advise(sentence.removesuffix(UPDATE_NOW_COMMAND).rstrip(), update_now_command)


def request_now(cluster: RemoteCluster, *, is_forced: bool) -> None:
    """Request a rolling update of all nodes now, without waiting for the window."""
    server, state = find_server(cluster)
    for node in state.nodes:
        refuse_too_old(cluster, node.name, node.version)
    disruption.check(cluster, [(each, "drain") for each in cluster.machines], is_forced=is_forced)
    run_command(cluster, server, "update", "--now", *(["--force"] if is_forced else []))
    cluster.say(f"asked {server.name} for the updates of all nodes, one after another")
    cluster.say(
        advise(
            "to follow them:",
            shell_command("nodeagent", "status", cluster.directory.path, "--watch"),
        )
    )
