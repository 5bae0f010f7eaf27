"""The step `access`: each node has a token of its own in Consul, and the cluster's current secrets.

A worker makes its token up, seals it for the servers and writes a request to Consul's KV, where the
token of its user-data may write. Any server admits a living member whose name has no token yet, and
gives it rights to that node alone; from then on the name is taken. Rotated secrets reach every node
through Consul, too. Each node writes down which ones it uses, and `nodeagent secrets rotate` waits
for that.

The first half of this file says which policies and tokens there are; other steps use it. The step
follows: `_get_token` is a worker's part, `_serve` a server's.

The description of a token says what it is for, and its accessor derives from that: `nodeagent
GENERATION server|enrolment`, `nodeagent GENERATION node NODE REQUEST` and `nodeagent engine NODE
REQUEST`. A generation is named after the seed of its tokens.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from nodeagent import paths
from nodeagent.converge.changes import Change, WriteSecret
from nodeagent.converge.cluster_changes import (
    AskServers,
    DeleteKeys,
    DeletePolicy,
    DeleteToken,
    PublishWorkerSecrets,
    PutPolicy,
    PutToken,
    UpdateRecord,
)
from nodeagent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.errors import Secret, SpecError
from nodeagent.machine import json_text
from nodeagent.machine.model import (
    ABSENT,
    ENGINE_SERVICE,
    NODE_SERVICE,
    OWN_SERVICES,
    Entries,
    Member,
    Policy,
    Token,
)
from nodeagent.machine.protocols import Host, Pki
from nodeagent.spec import secrets
from nodeagent.spec.secrets import NodeTokens, ServerSecrets, WorkerSecrets
from nodeagent.spec.spec import NodeSpec, Spec
from nodeagent.spec.worker_requests import ADMITTED, Request, request_id
from nodeagent.steps.classic import engine_port, membership
from nodeagent.steps.consul import token_requests
from nodeagent.steps.consul.secret_files import LoadedSecrets, read
from nodeagent.steps.consul.token_requests import ReceivedRequest
from nodeagent.steps.records.kv_keys import Keys

ANONYMOUS = "00000000-0000-0000-0000-000000000002"  # the token of whoever shows none
MANAGEMENT = "global-management"  # Consul's own policy, which allows everything
# Consul's own descriptions of the token that it makes from `acl.tokens.master`, 1.8 and later.
MASTER = ("Master Token", "Initial Management Token")
# With fewer rights Consul's DNS answers that there is no such name.
EVERYBODY = (
    ("node_prefix", "", "read"),
    ("service_prefix", "", "read"),
)
OURS = "nodeagent"  # what the descriptions of our tokens begin with
ENGINE = f"{OURS} engine"  # and of Engines' tokens, which no rotation of tokens concerns
_NAMESPACE = uuid.UUID("6d1e3bd5-0a37-4f0c-9d4f-0d8e8f1c7a52")  # of accessors; means nothing

Tokens = Mapping[str, Token]  # Consul's, by accessor


def policies(spec: NodeSpec) -> tuple[Policy, ...]:
    """Return what everybody may read, which DNS needs, what a new worker may do, and any worker."""
    enrol = ("key_prefix", f"{spec.key_prefix}enrol/", "write")
    return (
        Policy(f"{OURS}-{spec.cluster}-everybody", EVERYBODY),
        Policy(f"{OURS}-{spec.cluster}-enrolment", (*EVERYBODY, enrol)),
        containers_policy(spec),
    )


def containers_policy(spec: NodeSpec) -> Policy:
    """Return what a worker may do for its containers: register services of any name but our own.

    It is apart from the policy of the node, to which servers of older releases give their own rules
    again.
    """
    rules = [("service_prefix", "", "write")]
    rules += [("service", name, "read") for name in OWN_SERVICES]
    return Policy(f"{OURS}-{spec.cluster}-containers", tuple(rules))


def node_policy(spec: Spec, node: str) -> Policy:
    """Return what a worker may do: be itself, and read what is there for workers."""
    keys = Keys(spec.key_prefix)
    rules = (
        *EVERYBODY,
        ("agent", node, "write"),
        ("node", node, "write"),
        ("session", node, "write"),
        ("service", NODE_SERVICE, "write"),
        ("service", ENGINE_SERVICE, "write"),
        ("key_prefix", f"{spec.key_prefix}worker/", "read"),
        ("key_prefix", "docker/swarm/", "read"),  # where classic Swarm has its nodes and its lock
        ("key_prefix", keys.of_node(node), "write"),
        ("key", keys.restart_lock, "write"),
    )
    return Policy(f"{OURS}-{spec.cluster}-node-{node}", rules)


def policies_of_nodes(spec: NodeSpec, names: Iterable[str]) -> tuple[Policy, ...]:
    """Return the policies of workers among these names, with the rules of this version.

    What an older version has put into Consul is brought up to date by them.
    """
    prefix = node_policy(spec, "").name
    policies = []
    for name in names:
        if name.startswith(prefix):
            node = name.removeprefix(prefix)
            policies.append(node_policy(spec, node))
    return tuple(policies)


def engine_policy(spec: Spec, node: str, *, is_server: bool) -> Policy:
    """Return what a node's Engine and Swarm containers may do: keep networks and nodes in Consul.

    The leader's key names the manager to which the others pass their clients' commands, so no
    worker may write it.
    """
    rules = (
        *EVERYBODY,
        ("session", node, "write"),
        ("key_prefix", "docker/", "write"),
        ("key", membership.LEADER, "write" if is_server else "read"),
    )
    return Policy(f"{OURS}-{spec.cluster}-engine-{node}", rules)


def engine_token(spec: NodeSpec, node: str, id_: str, secret: Secret | None = None) -> Token:
    """Return the token of a node's Engine; `id_` is a digest of its secret."""
    policy = engine_policy(spec, node, is_server=False)
    return _token(spec, f"{ENGINE} {node} {id_}", policy.name, secret)


def _token(spec: NodeSpec, description: str, policy: str, secret: Secret | None) -> Token:
    """Without a secret it serves to look for the token in Consul, which never tells secrets."""
    return Token(
        accessor=accessor(spec, description),
        policies=(policy,),
        description=description,
        secret=secret,
    )


def holder(token: Token) -> str:
    """Return the worker whose own this token is; "" for any other token."""
    words = token.description.split()
    if len(words) != 5:
        return ""
    first, generation, kind, node, _request = words
    is_workers = first == OURS and generation != "engine" and kind == "node"
    return node if is_workers else ""


def engine_holder(token: Token) -> str:
    """Return the node whose Engine's token this is; "" for any other token."""
    words = token.description.split()
    if len(words) != 4:
        return ""
    *first_words, node, _request = words
    is_engines = first_words == ENGINE.split()
    return node if is_engines else ""


def shared_tokens(spec: NodeSpec, server_secrets: ServerSecrets, pki: Pki) -> tuple[Token, ...]:
    """Return the tokens that derive from the secrets and that servers have to put into Consul.

    Consul itself makes the servers' token that is in use, from `acl.tokens.master`. The next one is
    put there while it is spread.
    """
    seeds = server_secrets.seeds("tokens")
    tokens = []
    for seed in seeds:
        policy_by_kind = {"enrolment": f"{OURS}-{spec.cluster}-enrolment"}
        if seed != seeds[0] and server_secrets.phase == "spread":
            policy_by_kind["server"] = MANAGEMENT
        generation = secrets.generation(pki, seed)
        for kind, policy in policy_by_kind.items():
            secret = secrets.token(pki, seed, f"{kind} token")
            tokens.append(_token(spec, f"{OURS} {generation} {kind}", policy, secret))
    return tuple(tokens)


def accessor(spec: NodeSpec, description: str) -> str:
    """Return the accessor of a token: the same on every server, so that it is made only once."""
    return str(uuid.uuid5(_NAMESPACE, f"{spec.cluster} {description}"))


def forgotten(
    spec: Spec,
    node: str,
    entries: Entries,
    tokens: Tokens,
    policies: Iterable[str],
) -> list[Change]:
    """Return what takes a node's name from it, so that another machine can ask for tokens under it.

    In this order: without its token it does not ask again, and a server that finds no request makes
    its Engine's token no more. What says that it is to be forgotten goes last.
    """
    keys = Keys(spec.key_prefix)
    request_keys = (keys.first_request(node), keys.engine_request(node))
    requests = tuple(key for key in request_keys if key in entries)
    remaining = _remaining_keys(keys, node, entries)
    node_tokens = [token for token in tokens.values() if holder(token) == node]
    engine_tokens = [token for token in tokens.values() if engine_holder(token) == node]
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


def _remaining_keys(keys: Keys, node: str, entries: Entries) -> tuple[str, ...]:
    """What Consul's KV has of a node beside its requests; that it is gone comes last."""
    own_prefix = keys.of_node(node)
    request_key = keys.engine_request(node)
    last_keys = (
        keys.engine(node),
        keys.server(node),
        keys.release(node),
        keys.gone(node),
    )
    remaining = [key for key in entries if key.startswith(own_prefix) and key != request_key]
    remaining += [key for key in last_keys if key in entries]
    return tuple(remaining)


def _delete_tokens(tokens: Iterable[Token]) -> list[Change]:
    return [DeleteToken(token.accessor, token.description) for token in tokens]


def stale(
    spec: NodeSpec, server_secrets: ServerSecrets, pki: Pki, tokens: Tokens
) -> Iterator[Token]:
    """Yield the tokens of generations that are no longer accepted: shared ones and workers'."""
    seeds = server_secrets.seeds("tokens")
    generations = {secrets.generation(pki, seed) for seed in seeds}
    # The one that Consul made itself is the old one, if ours in use is another.
    was_replaced = False
    if len(generations) == 1:
        [generation] = generations
        server_token = accessor(spec, f"{OURS} {generation} server")
        was_replaced = server_token in tokens
    for token in tokens.values():
        words = token.description.split()
        # An owner's own may be described in the same words; its accessor is another.
        is_ours = token.accessor == accessor(spec, " ".join(words[:4])) and words[1] != "engine"
        is_consuls = token.description in MASTER and token.policies == (MANAGEMENT,)
        is_old = is_ours and words[1] not in generations
        if is_old or (is_consuls and was_replaced):
            yield token


def living_member(members: Iterable[Member], name: str) -> Member | None:
    """Return the member of this name that is alive, if there is one."""
    for member in members:
        if member.name == name and member.alive:
            return member
    return None


@dataclass(frozen=True)
class AccessState:
    """This node's secrets and tokens, and what Consul holds of the cluster's."""

    node: str
    loaded: LoadedSecrets | None = None  # None where security is off
    entries: Entries = field(default_factory=dict)  # below the cluster's prefix
    own_tokens: NodeTokens | None = None
    is_applied: bool = False  # Consul and this program use the secrets and tokens that are here
    is_port_ready: bool = True  # and so does the Engine's port with their CAs
    newer: Secret | None = None  # a later text of secrets.json, from Consul
    problem: str = ""  # with that text
    # Read on a server alone:
    members: tuple[Member, ...] = ()
    tokens: Tokens = field(default_factory=dict)
    requests: token_requests.OpenRequests = token_requests.OpenRequests()


def observe(spec: NodeSpec, host: Host) -> AccessState:
    """Read this node's secrets and the cluster's record; on a server, also who asks for a token."""
    node = host.network.hostname()
    if not spec.is_secured:
        return AccessState(node)
    loaded, own_tokens = read(spec, host)
    # Tokens before requests: the step `signing` reads in this order too, and deletes a token whose
    # request is not there.
    tokens: Tokens = {}
    if isinstance(loaded.secrets, ServerSecrets):
        tokens = host.consul.tokens()
    readable = Keys(spec.key_prefix).readable(node, is_server=spec.is_server)
    entries = host.consul.get(*readable)
    node_token = secrets.own_token(loaded.keys, own_tokens, node)
    was_rotated = loaded.secrets.serial > 0
    state = AccessState(
        node,
        loaded,
        entries,
        own_tokens,
        is_applied=_is_applied(host, loaded, node_token),
        is_port_ready=not was_rotated or engine_port.is_up_to_date(spec, host, loaded),
    )

    key = _published_key(spec)
    if key in entries:
        text = entries[key].value
        try:
            published = secrets.parse(text, f"Consul's {key}", spec.role, host.pki)
        except SpecError as error:
            return replace(state, problem=error.message)
        if published.serial > loaded.secrets.serial:
            return replace(state, newer=secrets.dump(published))

    if not isinstance(loaded.secrets, ServerSecrets):
        return state
    members = host.consul.members()
    requests = token_requests.observe(spec, host, loaded.secrets, entries, members)
    return replace(state, members=members, tokens=tokens, requests=requests)


def _published_key(spec: NodeSpec) -> str:
    """Where rotated secrets stand for this node's role."""
    keys = Keys(spec.key_prefix)
    return keys.state if spec.is_server else keys.for_workers


def _is_applied(host: Host, loaded: LoadedSecrets, node_token: Secret | None) -> bool:
    """Whether the step `secrets` has written these, and Consul has read them."""
    expected_token = node_token or loaded.keys.enrolment
    expected = (loaded.secrets.serial, expected_token)
    text = host.files.read(paths.CONSUL_TOKENS)
    if serial_and_token(text) != expected:
        return False
    is_reload_due = host.files.exists(paths.CONSUL_RELOAD_PENDING)
    return not is_reload_due


def serial_and_token(text: str | None) -> tuple[int, Secret] | None:
    """The two in CONSUL_TOKENS, or in secrets.json, which has no token; None for any other text."""
    try:
        data = json_text.parse(text or "")
        token = str(data.get("token", ""))
        serial = int(data["serial"])
        return serial, Secret(token)
    except (ValueError, TypeError, KeyError, AttributeError):
        return None


def diff(spec: NodeSpec, state: AccessState) -> Plan:
    """Get this node the cluster's current secrets and its own token; servers admit the others."""
    if state.loaded is None:
        return done("security is off: whoever reaches Consul may do everything there")
    assert state.own_tokens is not None
    if state.problem:
        return block(
            state.problem,
            fix=f"nodeagent consul kv delete {_published_key(spec)}, on a server: its own file "
            "counts",
        )
    if state.newer is not None:
        return change(WriteSecret(paths.SECRETS, state.newer))

    keys = Keys(spec.key_prefix)
    own_tokens = state.own_tokens
    node_secrets = state.loaded.secrets
    if isinstance(node_secrets, WorkerSecrets) and not _is_admitted(own_tokens, node_secrets):
        return _get_token(state, keys, node_secrets, own_tokens)
    if not state.is_applied:
        return wait("Consul to use this node's new keys")

    changes: list[Change] = []
    if isinstance(node_secrets, ServerSecrets):
        changes += _serve(spec, state, keys, node_secrets)
    changes += _tell_serial(state, keys, node_secrets.serial)
    if changes:
        return change(*changes)
    if not spec.is_server:
        return done("this node has its own token in Consul")
    worker_tokens = [token for token in state.tokens.values() if holder(token)]
    count = len(worker_tokens)
    summary = f"servers may do everything in Consul; workers with a token: {count}"
    return done(summary, is_pending=state.requests.are_left_to_leader)


def _is_admitted(own_tokens: NodeTokens, worker_secrets: WorkerSecrets) -> bool:
    """Whether this worker has a token of the generation that its secrets name."""
    generation = worker_secrets.generation
    return own_tokens.in_use == generation and generation in own_tokens.tokens


def _get_token(
    state: AccessState, keys: Keys, worker_secrets: WorkerSecrets, own_tokens: NodeTokens
) -> Plan:
    """Ask for a token, by that of the user-data or by the one that this node has had so far."""
    generation = worker_secrets.generation
    if generation not in own_tokens.tokens:
        return wait("this node's new token to be created")
    token = own_tokens.tokens[generation]
    key = keys.first_request(state.node)
    if own_tokens.in_use:
        key = keys.next_request(state.node)
    entry = state.entries.get(key, ABSENT)
    request = Request.parse(entry.value)
    if request is None or request.id != request_id(token):
        return change(
            AskServers(
                key,
                Request(request_id(token), generation, sealed=""),  # AskServers seals it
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
    return wait("a server to admit this node to Consul")


def _tell_serial(state: AccessState, keys: Keys, serial: int) -> Iterator[Change]:
    """Say which secrets this node uses, so that a rotation knows how far it has come."""
    key = keys.applied(state.node)
    applied = state.entries.get(key, ABSENT)
    if serial and state.is_port_ready and applied.value != str(serial):
        reason = f"tell the cluster that this node uses its secrets no. {serial}"
        yield UpdateRecord(key, str(serial), applied.index, reason)


def _serve(
    spec: NodeSpec, state: AccessState, keys: Keys, server_secrets: ServerSecrets
) -> Iterator[Change]:
    """Do a server's part for the others: keep its name, answer requests, publish new secrets."""
    own_key = keys.server(state.node)
    if own_key not in state.entries:
        yield UpdateRecord(own_key, state.node, 0, "reserve this server's name")
    yield from state.requests.notes
    yield from _answers(spec, state, keys)
    yield from _rights_for_containers(spec, state.tokens)
    entry = state.entries.get(keys.for_workers, ABSENT)
    published = serial_and_token(entry.value)
    published_serial = published[0] if published else 0
    if server_secrets.serial > published_serial:
        yield PublishWorkerSecrets(keys.for_workers, server_secrets, spec, entry.index)


def _answers(spec: NodeSpec, state: AccessState, keys: Keys) -> Iterator[Change]:
    """Answer each request: with a token and its policy, or with why there is none."""
    holders = {holder(token) for token in state.tokens.values()}
    for request in state.requests.to_answer:
        node = request.node
        name = f"{OURS} {request.content.generation} node {node}"
        description = f"{name} {request.content.id}"
        token_accessor = accessor(spec, name)  # one token for each name and generation
        present = state.tokens.get(token_accessor)
        is_name_taken = present is not None
        has_token = present is not None and present.description == description
        answer = ADMITTED
        if not has_token:
            answer = _refusal(state, keys, request, holders, is_name_taken=is_name_taken)
        if answer == request.content.answer:
            continue  # the worker has it already
        if answer == ADMITTED and not has_token:
            assert request.made_up is not None
            policy = node_policy(spec, node)
            token = Token(
                token_accessor,
                policies=(policy.name, *_containers_policies(spec)),
                description=description,
                secret=secrets.node_token(request.made_up, node),
            )
            yield PutPolicy(policy)
            yield PutToken(token)
        reason = f"refuse {node}: {answer}"
        if answer == ADMITTED:
            reason = f"admit {node}"
        answered = replace(request.content, answer=answer)
        yield UpdateRecord(request.key, answered.dump(), request.index, reason)


def _containers_policies(spec: NodeSpec) -> tuple[str, ...]:
    """Return the names of the policies that workers need for their containers."""
    return () if spec.services == "off" else (containers_policy(spec).name,)


def _rights_for_containers(spec: NodeSpec, tokens: Tokens) -> Iterator[Change]:
    """Give workers the policy for their containers, which a token from an older server lacks."""
    for token in tokens.values():
        missing = set(_containers_policies(spec)).difference(token.policies)
        if holder(token) and missing:
            yield PutToken(replace(token, policies=(*token.policies, *missing)))


def _refusal(
    state: AccessState,
    keys: Keys,
    request: ReceivedRequest,
    holders: Collection[str],
    *,
    is_name_taken: bool,
) -> str:
    """Why a request is refused; ADMITTED when it is not."""
    assert state.loaded is not None
    node = request.node
    is_first = request.key == keys.first_request(node)
    if is_name_taken or (is_first and node in holders):
        return f"a machine named {node} has a token already"
    if request.content.generation not in state.loaded.generations:
        return "its user-data is older than the last rotation of the tokens"
    is_server = any(member.server for member in state.members if member.name == node)
    if is_server or keys.server(node) in state.entries:
        return f"{node} is the name of a server"
    if request.made_up is None:
        return "it asks the servers of another cluster"
    return ADMITTED


STEP = Step("access", requires=("quorum",), observe=observe, diff=diff)
