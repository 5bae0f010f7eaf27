"""Consul's ACLs in this cluster: the policies, the tokens, and how servers create and delete them.

The step `quorum` creates the policies and tokens that the whole cluster shares. `access` and
`signing` create those of a single node, and `members` deletes them when the node is removed.

A token's description states its purpose, and its accessor ID derives from the description. The
descriptions are `nodeagent GENERATION server|enrolment`, `nodeagent GENERATION node NODE REQUEST`
and `nodeagent engine NODE REQUEST`. A generation is named after the seed of its tokens.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cluster_changes import (
    DeleteKeys,
    DeletePolicy,
    DeleteToken,
    PutPolicy,
    PutToken,
)
from nodeagent.agent.steps import secrets
from nodeagent.core import json_records
from nodeagent.core.errors import Secret, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import (
    ABSENT,
    ENGINE_SERVICE,
    NODE_SERVICE,
    RESERVED_SERVICE_NAMES,
    Entries,
    Entry,
    Policy,
    Token,
)
from nodeagent.machine.protocols import Host, Pki
from nodeagent.shared.records.kv_keys import KvKeys, readable_entries
from nodeagent.spec.cluster_secrets import ServerSecrets, derive_token, token_generation
from nodeagent.spec.spec import NodeSpec, Spec

NAME_PREFIX = "nodeagent"  # starts the names of our policies and the descriptions of our tokens
# Starts the descriptions of Engines' tokens, which are exempt from token rotation.
ENGINE_TOKEN_PREFIX = f"{NAME_PREFIX} engine"

MANAGEMENT_POLICY = "global-management"  # Consul's own policy, which allows everything
# With fewer rights Consul's DNS answers that there is no such name. Requests without a token have
# these rights too, even where Consul has a token for DNS (docs/security.md).
PUBLIC_READ_RULES = (
    ("node_prefix", "", "read"),
    ("service_prefix", "", "read"),
)

ANONYMOUS_ACCESSOR = "00000000-0000-0000-0000-000000000002"  # applies to requests without a token
# Consul's own descriptions of the token that it makes from `acl.tokens.master`, 1.8 and later.
MASTER_TOKEN_DESCRIPTIONS = ("Master Token", "Initial Management Token")
_ACCESSOR_NAMESPACE = uuid.UUID("6d1e3bd5-0a37-4f0c-9d4f-0d8e8f1c7a52")  # arbitrary

Tokens = Mapping[str, Token]  # Consul's, by accessor


@frozen_dataclass
class AclState:
    """A server's view of Consul's ACL system, and the tokens that have to change."""

    policies: Mapping[str, str]  # the digest by name
    tokens: Mapping[str, Token]  # by accessor
    shared_tokens: tuple[Token, ...]  # they derive from the secrets, and have to exist
    stale_tokens: tuple[Token, ...]  # they have to be deleted
    secrets_index: int = 0  # of the servers' secrets in Consul, which made them stale


@frozen_dataclass
class _PublishedSecrets:
    serial: int


# -- Cluster-wide ACLs


def observe_acls(spec: NodeSpec, host: Host) -> AclState:
    """Read Consul's policies and tokens, and work out which tokens have to change.

    A server that lacks the newest secrets of a rotation changes no token. It would mistake the
    other servers' new tokens for stale ones, and recreate revoked tokens.
    """
    loaded, _ = secrets.read_node_secrets(spec, host)
    own_secrets = loaded.secrets
    assert isinstance(own_secrets, ServerSecrets)
    tokens, policies = host.consul.tokens(), host.consul.policies()
    published = readable_entries(spec, host).get(KvKeys(spec.key_prefix).server_secrets, ABSENT)
    if published_serial(published) > own_secrets.serial:
        return AclState(policies, tokens, shared_tokens=(), stale_tokens=())
    return AclState(
        policies,
        tokens,
        shared_tokens=shared_tokens(spec, own_secrets, host.pki),
        stale_tokens=tuple(stale_tokens(spec, own_secrets, host.pki, tokens)),
        secrets_index=published.index,
    )


def published_serial(entry: Entry) -> int:
    """Return the serial of the secrets that a rotation has written to this key; 0 for none."""
    published = json_records.parse(_PublishedSecrets, entry.value)
    return published.serial if published else 0


def cluster_acl_changes(spec: NodeSpec, acls: AclState) -> list[Change]:
    """Return the changes that update the cluster's ACLs. The anonymous token's rights come last."""
    changes: list[Change] = []
    cluster_policies = wanted_cluster_policies(spec)
    node_policies = _current_node_policies(spec, acls.policies)
    for policy in cluster_policies + node_policies:
        if acls.policies.get(policy.name) != policy.digest:
            changes.append(PutPolicy(policy))
    for token in acls.shared_tokens:
        if token.accessor not in acls.tokens:
            changes.append(PutToken(token))
    secrets_key = KvKeys(spec.key_prefix).server_secrets
    for token in acls.stale_tokens:
        changes.append(
            DeleteToken(token.accessor, token.description, secrets_key, acls.secrets_index)
        )
    anonymous = acls.tokens.get(ANONYMOUS_ACCESSOR)
    everybody = cluster_policies[0].name
    if anonymous is not None and everybody not in anonymous.policies:
        names = sorted({*anonymous.policies, everybody})
        token = replace(anonymous, policies=tuple(names))
        changes.append(PutToken(token))
    return changes


# -- Policies


def wanted_cluster_policies(spec: NodeSpec) -> tuple[Policy, ...]:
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


def _current_node_policies(spec: NodeSpec, names: Iterable[str]) -> tuple[Policy, ...]:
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
        ("key", classic_swarm.LEADER_KEY, "write" if is_server else "read"),
    )
    return Policy(f"{NAME_PREFIX}-{spec.cluster}-engine-{node}", rules)


# -- Tokens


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
        generation = token_generation(pki, seed)
        for kind, policy in policy_by_kind.items():
            secret = derive_token(pki, seed, f"{kind} token")
            tokens.append(_build_token(spec, f"{NAME_PREFIX} {generation} {kind}", policy, secret))
    return tuple(tokens)


def accessor_id(spec: NodeSpec, description: str) -> str:
    """Return a token's accessor ID. All servers derive the same ID, so it is created only once."""
    return str(uuid.uuid5(_ACCESSOR_NAMESPACE, f"{spec.cluster} {description}"))


def stale_tokens(
    spec: NodeSpec, server_secrets: ServerSecrets, pki: Pki, tokens: Tokens
) -> Iterator[Token]:
    """Yield the shared and workers' tokens of generations that are no longer accepted."""
    seeds = server_secrets.seeds("tokens")
    generations = {token_generation(pki, seed) for seed in seeds}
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


# -- Releasing a node's name


def forget_now(spec: Spec, host: Host, node: str, say: Callable[[str], None]) -> None:
    """Revoke a node's tokens, so that a machine of this name can request new ones.

    Raises UsageError if no machine of this name has a token.
    """
    consul = host.consul
    entries = consul.get(spec.key_prefix)
    tokens = consul.tokens()
    policies = consul.policies()
    changes = forget_node(spec, node, entries, tokens, policies)
    if not changes:
        raise UsageError(f"no machine named {node} has a token")
    for change in changes:
        say(str(change))
        change.apply(host)


def forget_node(
    spec: Spec,
    node: str,
    entries: Entries,
    tokens: Tokens,
    policies: Iterable[str],
) -> list[Change]:
    """Return the changes that release a node's name, so that another machine can get tokens for it.

    The order matters. Without its token the node cannot write another request, and without a
    request no server creates its Engine's token again. The keys that mark the node for removal are
    deleted last.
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
    """Return a node's KV keys other than its requests; its absence record comes last."""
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
