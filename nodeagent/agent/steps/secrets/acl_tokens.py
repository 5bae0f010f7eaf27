"""The cluster's ACL tokens in Consul: their descriptions, their holders, and which are stale.

A token's description says what it is for, and its accessor ID derives from that: `nodeagent
GENERATION server|enrolment`, `nodeagent GENERATION node NODE REQUEST` and `nodeagent engine NODE
REQUEST`. A generation is named after the seed of its tokens.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping

from nodeagent.agent.steps.secrets.acl_policies import (
    MANAGEMENT_POLICY,
    NAME_PREFIX,
    engine_policy,
)
from nodeagent.core.errors import Secret
from nodeagent.machine.model import (
    Token,
)
from nodeagent.machine.protocols import Pki
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec

ANONYMOUS_ACCESSOR = "00000000-0000-0000-0000-000000000002"  # applies to requests without a token
# Consul's own descriptions of the token that it makes from `acl.tokens.master`, 1.8 and later.
MASTER_TOKEN_DESCRIPTIONS = ("Master Token", "Initial Management Token")
# Of Engines' tokens, which are exempt from token rotation.
ENGINE_TOKEN_PREFIX = f"{NAME_PREFIX} engine"
_ACCESSOR_NAMESPACE = uuid.UUID("6d1e3bd5-0a37-4f0c-9d4f-0d8e8f1c7a52")  # arbitrary
Tokens = Mapping[str, Token]  # Consul's, by accessor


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
