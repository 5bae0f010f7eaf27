"""Releases a node's name, by deleting its tokens, its policies and its keys in Consul."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import (
    DeleteKeys,
    DeletePolicy,
    DeleteToken,
)
from nodeagent.agent.steps.secrets.acl_policies import (
    engine_policy,
    node_policy,
)
from nodeagent.agent.steps.secrets.acl_tokens import (
    Tokens,
    engine_token_holder,
    node_token_holder,
)
from nodeagent.core.errors import UsageError
from nodeagent.machine.model import (
    Entries,
    Token,
)
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import Spec


def forget_now(spec: Spec, host: Host, node: str, say: Callable[[str], None]) -> None:
    """Revoke a node's tokens, so that a machine of this name can request new ones.

    Raises UsageError where no machine of this name has any.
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
