"""The step `access`: gives each node its own ACL token in Consul, and the current secrets.

A worker generates its token, seals it for the servers and writes a request to Consul's KV store, at
a key that the enrolment token from its user-data may write. Any server admits a live member whose
name has no token yet, and grants it rights to that node alone; from then on the name is taken.
Rotated secrets also reach every node through Consul. Each node reports which ones it uses, and
`nodeagent secrets rotate` waits for that.

`_request_token` implements the worker's side, and `_server_changes` the server's.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import field, replace

from nodeagent.agent.classic import port
from nodeagent.agent.converge.changes import Change, WriteFile, WriteSecret, compare_and_set
from nodeagent.agent.converge.cluster_changes import PutPolicy, PutToken, UpdateRecord
from nodeagent.agent.converge.markers import GracePeriod, PendingReload
from nodeagent.agent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.agent.steps.acls import (
    NAME_PREFIX,
    Tokens,
    accessor_id,
    containers_policy,
    node_policy,
    node_token_holder,
    published_serial,
)
from nodeagent.agent.steps.secrets import (
    LoadedSecrets,
    SendWorkerRequest,
    TokensFile,
    read_node_secrets,
)
from nodeagent.core import json_records, paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Secret, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries, Member, Token
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import in_words
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec import cluster_secrets
from nodeagent.spec.address import node_address
from nodeagent.spec.cluster_secrets import NodeTokens, ServerSecrets, WorkerSecrets
from nodeagent.spec.spec import NodeSpec
from nodeagent.spec.value_types import NODE_NAME_PATTERN
from nodeagent.spec.worker_requests import ADMITTED, TokenRequest, request_id

ADMISSION_POLL_S = 0.1  # a server takes at least as long to unseal a request and create the token

# How long a request is left to the leader, whose agent may be stopped or paused.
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
    """The token requests that this server should answer now, or still leaves to the leader."""

    to_answer: tuple[ReceivedTokenRequest, ...] = ()
    grace_left_s: float = 0.0  # for how long the unanswered requests are still left to the leader
    marker_writes: tuple[WriteFile, ...] = ()  # they start that period

    @property
    def are_left_to_leader(self) -> bool:
        return self.grace_left_s > 0


@frozen_dataclass
class AccessState:
    """This node's secrets and tokens, and the cluster's secrets and tokens in Consul."""

    node: str
    loaded: LoadedSecrets | None = None  # None where security is off
    entries: Entries = field(default_factory=dict)  # below the cluster's prefix
    own_tokens: NodeTokens | None = None
    are_secrets_in_use: bool = False  # by Consul and by this program
    is_engine_port_up_to_date: bool = True  # it uses the CAs of these secrets
    newer_secrets: Secret | None = None  # a newer text of secrets.json, from Consul
    problem: str = ""  # why the secrets in Consul cannot be used
    # Read only on a server:
    members: tuple[Member, ...] = ()
    tokens: Tokens = field(default_factory=dict)
    requests: OpenTokenRequests = OpenTokenRequests()


@frozen_dataclass
class PublishWorkerSecrets:
    """Write the workers' part of the secrets to a key in Consul that workers can read."""

    key: str
    secrets: ServerSecrets = field(repr=False)
    spec: NodeSpec
    seen_index: int

    def __str__(self) -> str:
        return f"publish the workers' part of secrets no. {self.secrets.serial}"

    def apply(self, host: Host) -> None:
        now = host.clock.now()
        worker_secrets = cluster_secrets.for_workers(self.secrets, self.spec, host.pki, now)
        text = cluster_secrets.dump(worker_secrets).reveal()
        compare_and_set(host, self.key, text, self.seen_index)


def observe(spec: NodeSpec, host: Host) -> AccessState:
    """Read this node's secrets and the cluster's KV entries; on a server also token requests."""
    node = host.network.hostname()
    if not spec.is_secured:
        return AccessState(node)
    loaded, own_tokens = read_node_secrets(spec, host)
    # Tokens before requests: the step `signing` reads in this order too, and deletes a token whose
    # request is not there.
    tokens: Tokens = {}
    if isinstance(loaded.secrets, ServerSecrets):
        tokens = host.consul.tokens()
    readable = KvKeys(spec.key_prefix).readable(node, is_server=spec.is_server)
    entries = host.consul.get(*readable)
    node_token = cluster_secrets.own_token(loaded.keys, own_tokens, node)
    was_rotated = loaded.secrets.serial > 0
    state = AccessState(
        node,
        loaded,
        entries,
        own_tokens,
        are_secrets_in_use=_are_secrets_in_use(host, loaded, node_token),
        is_engine_port_up_to_date=not was_rotated or port.is_up_to_date(spec, host, loaded),
    )

    key = _published_secrets_key(spec)
    if key in entries:
        text = entries[key].value
        try:
            published = cluster_secrets.parse(text, f"Consul's {key}", spec.role, host.pki)
        except SpecError as error:
            return replace(state, problem=error.message)
        if published.serial > loaded.secrets.serial:
            return replace(state, newer_secrets=cluster_secrets.dump(published))

    if not isinstance(loaded.secrets, ServerSecrets):
        return state
    members = host.consul.members()
    requests = _observe_requests(spec, host, loaded.secrets, entries, members)
    return replace(state, members=members, tokens=tokens, requests=requests)


def _published_secrets_key(spec: NodeSpec) -> str:
    """Return the KV key at which rotated secrets are published for this node's role."""
    keys = KvKeys(spec.key_prefix)
    return keys.server_secrets if spec.is_server else keys.worker_secrets


def _are_secrets_in_use(host: Host, loaded: LoadedSecrets, node_token: Secret | None) -> bool:
    """Whether the step `secrets` has written these to Consul's files, and Consul has reloaded."""
    expected_token = node_token or loaded.keys.enrolment
    written = json_records.parse(TokensFile, host.files.read(paths.CONSUL_TOKENS))
    if written is None or written.serial != loaded.secrets.serial:
        return False
    if Secret(written.token) != expected_token:
        return False
    return not PendingReload.observe(host, paths.CONSUL_RELOAD_PENDING).is_pending


def diff(spec: NodeSpec, state: AccessState) -> Plan:
    """Give this node the current secrets and its own token; on a server, also admit workers."""
    if state.loaded is None:
        return done("security is off: whoever reaches Consul may do everything there")
    assert state.own_tokens is not None
    if state.problem:
        delete = shell_command("nodeagent", "consul", "kv", "delete", _published_secrets_key(spec))
        return block(
            state.problem, fix=in_words(f"{delete}, on a server: its own file counts", "loses-data")
        )
    if state.newer_secrets is not None:
        return change(WriteSecret(paths.SECRETS, state.newer_secrets))

    keys = KvKeys(spec.key_prefix)
    own_tokens = state.own_tokens
    node_secrets = state.loaded.secrets
    if isinstance(node_secrets, WorkerSecrets) and not _is_admitted(own_tokens, node_secrets):
        return _request_token(state, keys, node_secrets, own_tokens)
    if not state.are_secrets_in_use:
        return wait("Consul to use this node's new keys")

    changes: list[Change] = []
    if isinstance(node_secrets, ServerSecrets):
        changes += _server_changes(spec, state, keys, node_secrets)
    changes += _report_serial(state, keys, node_secrets.serial)
    if changes:
        return change(*changes)
    if not spec.is_server:
        return done("this node has its own token in Consul")
    worker_tokens = [token for token in state.tokens.values() if node_token_holder(token)]
    count = len(worker_tokens)
    summary = f"servers may do everything in Consul; workers with a token: {count}"
    requests = state.requests
    return done(summary, is_pending=requests.are_left_to_leader, poll_s=requests.grace_left_s)


def _is_admitted(own_tokens: NodeTokens, worker_secrets: WorkerSecrets) -> bool:
    """Whether this worker has a token of the generation that its secrets specify."""
    generation = worker_secrets.generation
    return own_tokens.in_use == generation and generation in own_tokens.tokens


def _request_token(
    state: AccessState, keys: KvKeys, worker_secrets: WorkerSecrets, own_tokens: NodeTokens
) -> Plan:
    """Request this worker's token, with the enrolment token or with its previous token."""
    generation = worker_secrets.generation
    if generation not in own_tokens.tokens:
        return wait("this node's new token to be created")
    token = own_tokens.tokens[generation]
    key = keys.first_token_request(state.node)
    if own_tokens.in_use:
        key = keys.next_token_request(state.node)
    entry = state.entries.get(key, ABSENT)
    request = TokenRequest.parse(entry.value)
    if request is None or request.id != request_id(token):
        return change(
            SendWorkerRequest(
                key,
                TokenRequest(request_id(token), generation, sealed=""),  # the change seals it
                secret=token,
                authority=worker_secrets.authorities[-1],
                seen_index=entry.index,
                what="this node's own token",
            )
        )
    if request.answer == ADMITTED:
        admitted = NodeTokens(
            recovery=own_tokens.recovery,
            tokens={generation: token},
            in_use=generation,
        )
        return change(WriteSecret(paths.NODE_TOKEN, admitted.dump()))
    if request.answer:
        return block(
            f"the servers do not admit this node, whose token in {paths.NODE_TOKEN} is new: "
            f"{request.answer}",
            fix="if it was rebuilt under its old name: nodeagent secrets forget NAME, on a server; "
            "else give it a name of its own, or newer user-data",
        )
    return wait("a server to admit this node to Consul", poll_s=ADMISSION_POLL_S)


def _report_serial(state: AccessState, keys: KvKeys, serial: int) -> Iterator[Change]:
    """Report which secrets this node uses, so that a rotation can follow its progress."""
    key = keys.applied_secrets(state.node)
    applied = state.entries.get(key, ABSENT)
    if serial and state.is_engine_port_up_to_date and applied.value != str(serial):
        reason = f"report that this node uses the cluster's secrets no. {serial}"
        yield UpdateRecord(key, str(serial), applied.index, reason)


def _server_changes(
    spec: NodeSpec, state: AccessState, keys: KvKeys, server_secrets: ServerSecrets
) -> Iterator[Change]:
    """Yield a server's changes: reserve its name, answer requests, and publish new secrets."""
    own_key = keys.server(state.node)
    if own_key not in state.entries:
        yield UpdateRecord(own_key, state.node, 0, "reserve this server's name")
    yield from state.requests.marker_writes
    yield from _answer_requests(spec, state, keys)
    yield from _add_containers_policy(spec, state.tokens)
    entry = state.entries.get(keys.worker_secrets, ABSENT)
    if server_secrets.serial > published_serial(entry):
        yield PublishWorkerSecrets(keys.worker_secrets, server_secrets, spec, entry.index)


def _answer_requests(spec: NodeSpec, state: AccessState, keys: KvKeys) -> Iterator[Change]:
    """Answer each request with a token and its policy, or with the reason for refusing it."""
    holders = {node_token_holder(token) for token in state.tokens.values()}
    for request in state.requests.to_answer:
        node = request.node
        name = f"{NAME_PREFIX} {request.content.generation} node {node}"
        description = f"{name} {request.content.id}"
        token_accessor = accessor_id(spec, name)  # one token for each name and generation
        present = state.tokens.get(token_accessor)
        is_name_taken = present is not None
        has_token = present is not None and present.description == description
        answer = ADMITTED
        if not has_token:
            answer = _decide_admission(state, keys, request, holders, is_name_taken=is_name_taken)
        if answer == request.content.answer:
            continue  # the worker has it already
        if answer == ADMITTED and not has_token:
            assert request.unsealed_secret is not None
            policy = node_policy(spec, node)
            token = Token(
                token_accessor,
                policies=(policy.name, *_containers_policy_names(spec)),
                description=description,
                secret=cluster_secrets.node_token(request.unsealed_secret, node),
            )
            yield PutPolicy(policy)
            yield PutToken(token)
        reason = f"refuse {node}: {answer}"
        if answer == ADMITTED:
            reason = f"admit {node}"
        answered = replace(request.content, answer=answer)
        yield UpdateRecord(request.key, answered.dump(), request.index, reason)


def _containers_policy_names(spec: NodeSpec) -> tuple[str, ...]:
    """Return the names of the policies that workers need for their containers."""
    return () if spec.services == "off" else (containers_policy(spec).name,)


def _add_containers_policy(spec: NodeSpec, tokens: Tokens) -> Iterator[Change]:
    """Add the containers policy to workers' tokens that an older server created without it."""
    for token in tokens.values():
        missing = set(_containers_policy_names(spec)).difference(token.policies)
        if node_token_holder(token) and missing:
            yield PutToken(replace(token, policies=(*token.policies, *missing)))


def _decide_admission(
    state: AccessState,
    keys: KvKeys,
    request: ReceivedTokenRequest,
    holders: Collection[str],
    *,
    is_name_taken: bool,
) -> str:
    """Return why a request is refused, or ADMITTED.

    The text is stored in Consul, and servers of all releases compare it with their own answer.
    """
    assert state.loaded is not None
    node = request.node
    is_first = request.key == keys.first_token_request(node)
    if is_name_taken or (is_first and node in holders):
        return f"a machine named {node} has a token already"
    if request.content.generation not in state.loaded.generations:
        return "its user-data is older than the last rotation of the tokens"
    is_server = any(member.server for member in state.members if member.name == node)
    if is_server or keys.server(node) in state.entries:
        return f"{node} is the name of a server"
    if request.unsealed_secret is None:
        return "it asks the servers of another cluster"
    return ADMITTED


# -- Finding token requests


def _observe_requests(
    spec: NodeSpec,
    host: Host,
    server_secrets: ServerSecrets,
    entries: Entries,
    members: Iterable[Member],
) -> OpenTokenRequests:
    """Unseal the requests that this server should answer now.

    Any server can answer. But unsealing a request takes a helper process with the keys, and servers
    that create the same token at the same time make each other fail. So the other servers leave a
    new request to Consul's leader for a grace period.
    """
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

    Anybody can write a request, under any name and any number of times. Requests from non-members
    are skipped, so that they cost neither time nor log lines.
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


def find_live_member(members: Iterable[Member], name: str) -> Member | None:
    """Return the member of this name that is alive, if there is one."""
    for member in members:
        if member.name == name and member.alive:
            return member
    return None


STEP = Step("access", requires=("quorum",), observe=observe, diff=diff)
