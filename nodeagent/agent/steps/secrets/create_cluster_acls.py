"""Creates the cluster's ACL policies and shared tokens, as a server's part of the step `quorum`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from nodeagent.agent.converge.changes import (
    Change,
)
from nodeagent.agent.converge.consul_changes import (
    DeleteToken,
    PutPolicy,
    PutToken,
)
from nodeagent.agent.steps.secrets import acl_policies, acl_tokens, secret_files
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Token
from nodeagent.machine.protocols import Host
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class AclState:
    """A server's view of Consul's ACL system, and the tokens that have to change."""

    policies: Mapping[str, str]  # the digest by name
    tokens: Mapping[str, Token]  # by accessor
    shared_tokens: tuple[Token, ...]  # they derive from the secrets, and have to exist
    stale_tokens: tuple[Token, ...]  # they have to be deleted


def observe_acls(spec: NodeSpec, host: Host) -> AclState:
    loaded, _ = secret_files.read_node_secrets(spec, host)
    own_secrets = loaded.secrets
    assert isinstance(own_secrets, ServerSecrets)
    tokens = host.consul.tokens()
    return AclState(
        policies=host.consul.policies(),
        tokens=tokens,
        shared_tokens=acl_tokens.shared_tokens(spec, own_secrets, host.pki),
        stale_tokens=tuple(acl_tokens.stale_tokens(spec, own_secrets, host.pki, tokens)),
    )


def cluster_acl_changes(spec: NodeSpec, acls: AclState) -> list[Change]:
    """Return the changes that update the cluster's ACLs. The anonymous token's rights come last."""
    changes: list[Change] = []
    cluster_policies = acl_policies.cluster_policies(spec)
    node_policies = acl_policies.current_node_policies(spec, acls.policies)
    for policy in cluster_policies + node_policies:
        if acls.policies.get(policy.name) != policy.digest:
            changes.append(PutPolicy(policy))
    for token in acls.shared_tokens:
        if token.accessor not in acls.tokens:
            changes.append(PutToken(token))
    for token in acls.stale_tokens:
        changes.append(DeleteToken(token.accessor, token.description))
    anonymous = acls.tokens.get(acl_tokens.ANONYMOUS_ACCESSOR)
    everybody = cluster_policies[0].name
    if anonymous is not None and everybody not in anonymous.policies:
        names = sorted({*anonymous.policies, everybody})
        token = replace(anonymous, policies=tuple(names))
        changes.append(PutToken(token))
    return changes
