"""Finds the workers' token requests in Consul that this server should answer (admit_workers.py).

Any server can answer. But unsealing a request takes a helper process with the keys, and servers
that create the same token at the same time make each other fail. So the other servers leave a new
request to Consul's leader for a grace period.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from nodeagent.agent.converge.changes import WriteFile
from nodeagent.agent.converge.grace_period import GracePeriod
from nodeagent.core import paths
from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Entries, Member
from nodeagent.machine.protocols import Host
from nodeagent.spec import cluster_secrets
from nodeagent.spec.address import node_address
from nodeagent.spec.cluster_secrets import ADMITTED, ServerSecrets, TokenRequest
from nodeagent.spec.spec import NodeSpec
from nodeagent.spec.value_types import NODE_NAME_PATTERN

# For how long a request is left to the leader, whose agent may be stopped or paused.
LEADER_GRACE_S = 2.0
# Added for each further request: servers that help would repeat the leader's work and slow it down.
LEADER_GRACE_PER_REQUEST_S = 0.5
MAX_LEADER_GRACE_S = 10.0


@frozen_dataclass
class ReceivedTokenRequest:
    """A worker's request for a token that is not granted yet, as a server finds it in Consul."""

    node: str  # a live member; somebody else may have written the request in its name
    key: str
    index: int  # of the KV entry, for the check-and-set that answers it
    content: TokenRequest
    unsealed_secret: Secret | None = None  # None if it was sealed for another cluster


@frozen_dataclass
class OpenTokenRequests:
    """What this server is to do about the requests now."""

    to_answer: tuple[ReceivedTokenRequest, ...] = ()
    grace_left_s: float = 0.0  # for how long the unanswered requests are still left to the leader
    marker_writes: tuple[WriteFile, ...] = ()  # they start that period

    @property
    def are_left_to_leader(self) -> bool:
        return self.grace_left_s > 0


def observe(
    spec: NodeSpec,
    host: Host,
    server_secrets: ServerSecrets,
    entries: Entries,
    members: Iterable[Member],
) -> OpenTokenRequests:
    """Unseal the requests that this server should answer now."""
    found = list(_requests_of_live_members(spec, entries, members))
    unanswered = [request for request in found if not request.content.answer]
    requests = _leave_to_leader(spec, host, unanswered) if unanswered else OpenTokenRequests()
    if requests.are_left_to_leader:
        found = [request for request in found if request.content.answer]
    unsealed = [
        replace(
            request,
            unsealed_secret=cluster_secrets.unseal(
                server_secrets, request.content.sealed, host.pki
            ),
        )
        for request in found
    ]
    return replace(requests, to_answer=tuple(unsealed))


def _leave_to_leader(
    spec: NodeSpec, host: Host, unanswered: Sequence[ReceivedTokenRequest]
) -> OpenTokenRequests:
    """Leave these requests to the leader until the grace period of the oldest one is over.

    The more requests there are, the longer that period is.
    """
    if host.consul.leader().partition(":")[0] == node_address(spec, host):
        return OpenTokenRequests()
    oldest_index = str(min(request.index for request in unanswered))
    grace = GracePeriod.observe(host, paths.REQUEST_SEEN)
    elapsed_s = grace.elapsed_s(oldest_index)
    grace_s = min(
        LEADER_GRACE_S + LEADER_GRACE_PER_REQUEST_S * (len(unanswered) - 1), MAX_LEADER_GRACE_S
    )
    if elapsed_s is None:
        return OpenTokenRequests(grace_left_s=grace_s, marker_writes=(grace.start(oldest_index),))
    return OpenTokenRequests(grace_left_s=max(grace_s - elapsed_s, 0.0))


def _requests_of_live_members(
    spec: NodeSpec, entries: Entries, members: Iterable[Member]
) -> Iterator[ReceivedTokenRequest]:
    """Yield the requests of live members that are not granted yet.

    Anybody can write a request, under any name and any number of times. Those that are not a
    member's cost neither time nor lines in the log.
    """
    living_nodes = {member.name for member in members if member.alive}
    for key, entry in entries.items():
        path = key[len(spec.key_prefix) :]
        match = re.fullmatch(r"enrol/([^/]+)|nodes/([^/]+)/token", path)
        if match is None:
            continue
        node = match[1] or match[2]
        if node not in living_nodes or not re.fullmatch(NODE_NAME_PATTERN, node):
            continue
        content = TokenRequest.parse(entry.value)
        if content is not None and content.answer != ADMITTED:
            yield ReceivedTokenRequest(node, key, entry.index, content)
