"""The step `access`: gives each node its own ACL token in Consul, and the current secrets.

A worker generates its token, seals it for the servers and writes a request to Consul's KV store, at
a key that the enrolment token from its user-data may write. Any server admits a live member whose
name has no token yet, and grants it rights to that node alone; from then on the name is taken.
Rotated secrets also reach every node through Consul. Each node reports which ones it uses, and
`nodeagent secrets rotate` waits for that.

The first half of this file defines the policies and tokens, which other steps use too. The step
follows: `_request_token` is a worker's part, and `_server_changes` a server's.

A token's description says what it is for, and its accessor ID derives from that: `nodeagent
GENERATION server|enrolment`, `nodeagent GENERATION node NODE REQUEST` and `nodeagent engine NODE
REQUEST`. A generation is named after the seed of its tokens.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import field, replace

from nodeagent.agent.converge.changes import Change, WriteSecret
from nodeagent.agent.converge.consul_changes import (
    DeleteKeys,
    DeletePolicy,
    DeleteToken,
    PutPolicy,
    PutToken,
    UpdateRecord,
)
from nodeagent.agent.converge.pending_reload import PendingReload
from nodeagent.agent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.agent.converge.secret_changes import PublishWorkerSecrets, SendWorkerRequest
from nodeagent.agent.steps.classic import engine_port, swarm_containers
from nodeagent.agent.steps.secrets import select_token_requests
from nodeagent.agent.steps.secrets.secret_files import LoadedSecrets, TokensFile, read_node_secrets
from nodeagent.agent.steps.secrets.select_token_requests import ReceivedTokenRequest
from nodeagent.core import json_records, paths
from nodeagent.core.errors import Secret, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.consul.service_names import (
    ENGINE_SERVICE,
    NODE_SERVICE,
    RESERVED_SERVICE_NAMES,
)
from nodeagent.machine.model import ABSENT, Entries, Member, Policy, Token
from nodeagent.machine.protocols import Host, Pki
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec import cluster_secrets, secrets_file
from nodeagent.spec.cluster_secrets import NodeTokens, ServerSecrets, WorkerSecrets
from nodeagent.spec.credential_requests import ADMITTED, TokenRequest, request_id
from nodeagent.spec.spec import NodeSpec, Spec

ANONYMOUS_ACCESSOR = "00000000-0000-0000-0000-000000000002"  # applies to requests without a token
MANAGEMENT_POLICY = "global-management"  # Consul's own policy, which allows everything
# Consul's own descriptions of the token that it makes from `acl.tokens.master`, 1.8 and later.
MASTER_TOKEN_DESCRIPTIONS = ("Master Token", "Initial Management Token")
# With fewer rights Consul's DNS answers that there is no such name.
PUBLIC_READ_RULES = (
    ("node_prefix", "", "read"),
    ("service_prefix", "", "read"),
)
NAME_PREFIX = "nodeagent"  # begins the names of our policies and the descriptions of our tokens
# Of Engines' tokens, which are exempt from token rotation.
ENGINE_TOKEN_PREFIX = f"{NAME_PREFIX} engine"
_ACCESSOR_NAMESPACE = uuid.UUID("6d1e3bd5-0a37-4f0c-9d4f-0d8e8f1c7a52")  # arbitrary
ADMISSION_POLL_S = 0.1  # a server takes at least as long to unseal a request and create the token

Tokens = Mapping[str, Token]  # Consul's, by accessor


def cluster_policies(spec: NodeSpec) -> tuple[Policy, ...]:
    """Return the policies for everybody (DNS needs it), for new workers, and for containers."""
    enrol = ("key_prefix", f"{spec.key_prefix}enrol/", "write")
    return (
        Policy(f"{NAME_PREFIX}-{spec.cluster}-everybody", PUBLIC_READ_RULES),
        Policy(f"{NAME_PREFIX}-{spec.cluster}-enrolment", (*PUBLIC_READ_RULES, enrol)),
        containers_policy(spec),
    )


def containers_policy(spec: NodeSpec) -> Policy:
    """Return the policy that lets a worker register services of any name but the cluster's own.

    It is separate from the node's policy, which servers of older releases reset to their own rules.
    """
    rules = [("service_prefix", "", "write")]
    rules += [("service", name, "read") for name in RESERVED_SERVICE_NAMES]
    return Policy(f"{NAME_PREFIX}-{spec.cluster}-containers", tuple(rules))


def node_policy(spec: Spec, node: str) -> Policy:
    """Return the policy that lets a worker act as its own node, and read the keys for workers."""
    keys = KvKeys(spec.key_prefix)
    rules = (
        *PUBLIC_READ_RULES,
        ("agent", node, "write"),
        ("node", node, "write"),
        ("session", node, "write"),
        ("service", NODE_SERVICE, "write"),
        ("service", ENGINE_SERVICE, "write"),
        ("key_prefix", f"{spec.key_prefix}worker/", "read"),
        ("key_prefix", "docker/swarm/", "read"),  # where classic Swarm has its nodes and its lock
        ("key_prefix", keys.node_prefix(node), "write"),
        ("key", keys.restart_lock, "write"),
    )
    return Policy(f"{NAME_PREFIX}-{spec.cluster}-node-{node}", rules)


def current_node_policies(spec: NodeSpec, names: Iterable[str]) -> tuple[Policy, ...]:
    """Return the workers' policies among these policy names, with the rules of this release.

    They are used to update what an older release has written to Consul.
    """
    prefix = node_policy(spec, "").name
    policies = []
    for name in names:
        if name.startswith(prefix):
            node = name.removeprefix(prefix)
            policies.append(node_policy(spec, node))
    return tuple(policies)


def engine_policy(spec: Spec, node: str, *, is_server: bool) -> Policy:
    """Return the policy that lets a node's Engine and Swarm containers store networks and nodes.

    No worker may write the leader's key, because it names the manager to which the other managers
    forward their clients' commands.
    """
    rules = (
        *PUBLIC_READ_RULES,
        ("session", node, "write"),
        ("key_prefix", "docker/", "write"),
        ("key", swarm_containers.LEADER_KEY, "write" if is_server else "read"),
    )
    return Policy(f"{NAME_PREFIX}-{spec.cluster}-engine-{node}", rules)


def engine_token(spec: NodeSpec, node: str, id_: str, secret: Secret | None = None) -> Token:
    """Return the token of a node's Engine; `id_` is a digest of its secret."""
    policy = engine_policy(spec, node, is_server=False)
    return _build_token(spec, f"{ENGINE_TOKEN_PREFIX} {node} {id_}", policy.name, secret)


def _build_token(spec: NodeSpec, description: str, policy: str, secret: Secret | None) -> Token:
    """Return one of our tokens. Lookups need no secret, because Consul lists none."""
    return Token(
        accessor=accessor_id(spec, description),
        policies=(policy,),
        description=description,
        secret=secret,
    )


def node_token_holder(token: Token) -> str:
    """Return the name of the worker whose node token this is; "" for any other token."""
    parts = token.description.split()
    if len(parts) != 5:
        return ""
    first, generation, kind, node, _request = parts
    is_workers = first == NAME_PREFIX and generation != "engine" and kind == "node"
    return node if is_workers else ""


def engine_token_holder(token: Token) -> str:
    """Return the name of the node whose Engine has this token; "" for any other token."""
    parts = token.description.split()
    if len(parts) != 4:
        return ""
    *prefix, node, _request = parts
    is_engines = prefix == ENGINE_TOKEN_PREFIX.split()
    return node if is_engines else ""


def shared_tokens(spec: NodeSpec, server_secrets: ServerSecrets, pki: Pki) -> tuple[Token, ...]:
    """Return the tokens that derive from the secrets, and that servers have to create in Consul.

    Consul itself creates the current server token, from `acl.tokens.master`. The next one is
    created during the `spread` phase of a rotation.
    """
    seeds = server_secrets.seeds("tokens")
    tokens = []
    for seed in seeds:
        policy_by_kind = {"enrolment": f"{NAME_PREFIX}-{spec.cluster}-enrolment"}
        if seed != seeds[0] and server_secrets.phase == "spread":
            policy_by_kind["server"] = MANAGEMENT_POLICY
        generation = cluster_secrets.token_generation(pki, seed)
        for kind, policy in policy_by_kind.items():
            secret = cluster_secrets.derive_token(pki, seed, f"{kind} token")
            tokens.append(_build_token(spec, f"{NAME_PREFIX} {generation} {kind}", policy, secret))
    return tuple(tokens)


def accessor_id(spec: NodeSpec, description: str) -> str:
    """Return a token's accessor ID. All servers derive the same, so it is created only once."""
    return str(uuid.uuid5(_ACCESSOR_NAMESPACE, f"{spec.cluster} {description}"))


def forget_node(
    spec: Spec,
    node: str,
    entries: Entries,
    tokens: Tokens,
    policies: Iterable[str],
) -> list[Change]:
    """Return the changes that release a node's name, so that another machine can get tokens for it.

    The order matters. Without its token the node cannot write another request, and without a
    request no server creates its Engine's token again. The keys that say that the node is to be
    forgotten are deleted last.
    """
    keys = KvKeys(spec.key_prefix)
    request_keys = (keys.first_token_request(node), keys.engine_request(node))
    requests = tuple(key for key in request_keys if key in entries)
    remaining = _other_node_keys(keys, node, entries)
    node_tokens = [token for token in tokens.values() if node_token_holder(token) == node]
    engine_tokens = [token for token in tokens.values() if engine_token_holder(token) == node]
    own_policies = (
        node_policy(spec, node),
        engine_policy(spec, node, is_server=False),
    )

    changes: list[Change] = _delete_tokens(node_tokens)
    if requests:
        changes.append(DeleteKeys(requests, f"delete the requests of {node}"))
    changes += _delete_tokens(engine_tokens)
    for policy in own_policies:
        if policy.name in policies:
            changes.append(DeletePolicy(policy.name))
    if remaining:
        changes.append(DeleteKeys(remaining, f"forget {node}"))
    return changes


def _other_node_keys(keys: KvKeys, node: str, entries: Entries) -> tuple[str, ...]:
    """Return a node's KV keys other than its requests; the one that says it is gone comes last."""
    own_prefix = keys.node_prefix(node)
    request_key = keys.engine_request(node)
    last_keys = (
        keys.server_swarm_id(node),
        keys.server(node),
        keys.release(node),
        keys.absence(node),
    )
    remaining = [key for key in entries if key.startswith(own_prefix) and key != request_key]
    remaining += [key for key in last_keys if key in entries]
    return tuple(remaining)


def _delete_tokens(tokens: Iterable[Token]) -> list[Change]:
    return [DeleteToken(token.accessor, token.description) for token in tokens]


def stale_tokens(
    spec: NodeSpec, server_secrets: ServerSecrets, pki: Pki, tokens: Tokens
) -> Iterator[Token]:
    """Yield the shared and workers' tokens of generations that are no longer accepted."""
    seeds = server_secrets.seeds("tokens")
    generations = {cluster_secrets.token_generation(pki, seed) for seed in seeds}
    # The token that Consul created itself is outdated if our current server token exists, too.
    was_replaced = False
    if len(generations) == 1:
        [generation] = generations
        server_token = accessor_id(spec, f"{NAME_PREFIX} {generation} server")
        was_replaced = server_token in tokens
    for token in tokens.values():
        parts = token.description.split()
        # An operator's token may have the same description, but it has another accessor ID.
        is_ours = token.accessor == accessor_id(spec, " ".join(parts[:4])) and parts[1] != "engine"
        is_consuls = token.description in MASTER_TOKEN_DESCRIPTIONS and token.policies == (
            MANAGEMENT_POLICY,
        )
        is_old = is_ours and parts[1] not in generations
        if is_old or (is_consuls and was_replaced):
            yield token


def find_live_member(members: Iterable[Member], name: str) -> Member | None:
    """Return the member of this name that is alive, if there is one."""
    for member in members:
        if member.name == name and member.alive:
            return member
    return None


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
    # Read on a server alone:
    members: tuple[Member, ...] = ()
    tokens: Tokens = field(default_factory=dict)
    requests: select_token_requests.OpenTokenRequests = select_token_requests.OpenTokenRequests()


@frozen_dataclass
class _PublishedSecrets:
    """The part of the workers' secrets in Consul that says whether they are up to date."""

    serial: int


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
        is_engine_port_up_to_date=not was_rotated or engine_port.is_up_to_date(spec, host, loaded),
    )

    key = _published_secrets_key(spec)
    if key in entries:
        text = entries[key].value
        try:
            published = secrets_file.parse(text, f"Consul's {key}", spec.role, host.pki)
        except SpecError as error:
            return replace(state, problem=error.message)
        if published.serial > loaded.secrets.serial:
            return replace(state, newer_secrets=secrets_file.dump(published))

    if not isinstance(loaded.secrets, ServerSecrets):
        return state
    members = host.consul.members()
    requests = select_token_requests.observe(spec, host, loaded.secrets, entries, members)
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
    """Get this node the cluster's current secrets and its own token; servers admit the others."""
    if state.loaded is None:
        return done("security is off: whoever reaches Consul may do everything there")
    assert state.own_tokens is not None
    if state.problem:
        return block(
            state.problem,
            fix=f"nodeagent consul kv delete {_published_secrets_key(spec)}, on a server: its own "
            "file counts",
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
    """Whether this worker has a token of the generation that its secrets name."""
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
                TokenRequest(
                    request_id(token), generation, sealed=""
                ),  # SendWorkerRequest seals it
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
    published = json_records.parse(_PublishedSecrets, entry.value)
    published_serial = published.serial if published else 0
    if server_secrets.serial > published_serial:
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


STEP = Step("access", requires=("quorum",), observe=observe, diff=diff)
