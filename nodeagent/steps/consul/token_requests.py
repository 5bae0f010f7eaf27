"""Workers' requests for a token, as a server finds them in Consul; `access.py` answers them.

Any server can. But to unseal one takes a process with keys, and servers that make the same token at
once fail in turn. So the others leave a new request to Consul's leader for a moment.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from nodeagent import paths
from nodeagent.converge.changes import WriteFile
from nodeagent.converge.grace_period import noted_s
from nodeagent.errors import Secret
from nodeagent.machine.model import Entries, Member
from nodeagent.machine.protocols import Host
from nodeagent.spec import secrets
from nodeagent.spec.address import address_of
from nodeagent.spec.secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec
from nodeagent.spec.worker_requests import ADMITTED, Request
from nodeagent.steps.node.identity import NODE_NAME

LEADER_FIRST_S = 2.0  # its agent may be stopped or paused
EACH_MORE_S = 0.5  # where many ask at once, servers that help repeat its work and slow it down
LONGEST_LEADER_FIRST_S = 10.0


@dataclass(frozen=True)
class ReceivedRequest:
    """A worker's request for a token that is not granted yet, as a server finds it in Consul."""

    node: str  # a living member of this name asks, or somebody in its name
    key: str
    index: int  # of the entry, with which it is answered by compare-and-set
    content: Request
    made_up: Secret | None = None  # what was sealed; None if it was for another cluster's servers


@dataclass(frozen=True)
class OpenRequests:
    """What this server is to do about them now."""

    to_answer: tuple[ReceivedRequest, ...] = ()
    are_left_to_leader: bool = False  # the new ones
    notes: tuple[WriteFile, ...] = ()  # of since when


def observe(
    spec: NodeSpec, host: Host, own: ServerSecrets, entries: Entries, members: Iterable[Member]
) -> OpenRequests:
    """Unseal the requests that are this server's to answer."""
    found = list(_of_living_members(spec, entries, members))
    new = [request for request in found if not request.content.answer]
    requests = _leave_to_leader(spec, host, new) if new else OpenRequests()
    if requests.are_left_to_leader:
        found = [request for request in found if request.content.answer]
    unsealed = [
        replace(request, made_up=secrets.unseal(own, request.content.sealed, host.pki))
        for request in found
    ]
    return replace(requests, to_answer=tuple(unsealed))


def _leave_to_leader(spec: NodeSpec, host: Host, new: Sequence[ReceivedRequest]) -> OpenRequests:
    """Leave these to the leader until the oldest is overdue; the more there are, the later."""
    if host.consul.leader().partition(":")[0] == address_of(spec, host):
        return OpenRequests()
    oldest = min(request.index for request in new)
    now_s = host.clock.monotonic()
    note = host.files.read(paths.REQUEST_SEEN) or ""
    since_s = noted_s(note)
    if since_s is None or not note.endswith(f" {oldest}"):
        write = WriteFile(paths.REQUEST_SEEN, f"{now_s:.3f} {oldest}", 0o600)
        return OpenRequests(are_left_to_leader=True, notes=(write,))
    patience_s = min(LEADER_FIRST_S + EACH_MORE_S * (len(new) - 1), LONGEST_LEADER_FIRST_S)
    return OpenRequests(are_left_to_leader=now_s - since_s < patience_s)


def _of_living_members(
    spec: NodeSpec, entries: Entries, members: Iterable[Member]
) -> Iterator[ReceivedRequest]:
    """Yield the requests that are not granted yet.

    Anybody can write there, under any name and as often as he likes: what is no member's costs
    neither time nor lines in the log.
    """
    living_nodes = {member.name for member in members if member.alive}
    for key, entry in entries.items():
        path = key[len(spec.key_prefix) :]
        match = re.fullmatch(r"enrol/([^/]+)|nodes/([^/]+)/token", path)
        if match is None:
            continue
        node = match[1] or match[2]
        if node not in living_nodes or not re.fullmatch(NODE_NAME, node):
            continue
        content = Request.parse(entry.value)
        if content is not None and content.answer != ADMITTED:
            yield ReceivedRequest(node, key, entry.index, content)
