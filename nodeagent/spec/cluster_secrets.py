"""+The file `secrets.json` holds them. A worker asks the servers for its own token and certificate."""

from __future__ import annotations

import base64
import hashlib
import re
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple, get_args

from nodeagent.core import json_records
from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.pki.certificate import Certificate
from nodeagent.machine.pki.certificate_lifetimes import (
    WORKER_CERTIFICATE_LIFETIME_S,
)
from nodeagent.machine.protocols import Pki
from nodeagent.spec.keys_and_defaults.top_level import Cluster

Purpose = Literal["gossip", "tokens", "ca"]
PURPOSES: tuple[Purpose, ...] = get_args(Purpose)

# For each purpose, the seed in use and, during a rotation, the other one that is accepted.
SeedsByPurpose = Mapping[str, tuple[Secret, ...]]


@frozen_dataclass
class ServerSecrets:
    """A server's secrets, from which all other keys can be derived."""

    cluster_key: Secret
    authorities: tuple[str, ...]  # CA certificates in PEM, in the order of the CA's seeds
    rotated: SeedsByPurpose  # only for purposes whose seed is no longer the cluster key
    serial: int = 0  # grows with each step of a rotation
    rotating: str = ""  # the purpose that has two seeds
    phase: str = ""  # of that rotation: spread (the second seed is the new one) | switched

    def seeds(self, purpose: Purpose) -> tuple[Secret, ...]:
        """Return the seed in use and, during a rotation, the other one that is accepted."""
        if purpose in self.rotated:
            return self.rotated[purpose]
        return (self.cluster_key,)


@frozen_dataclass
class WorkerSecrets:
    """A worker's secrets: enough to be a member, but not to admit members or to change ACLs."""

    gossip_key: Secret
    authorities: tuple[str, ...]
    certificate: Secret  # a client certificate with its key; the same on all workers
    enrolment: Secret  # the token with which a new worker requests one of its own
    generation: str  # of the tokens; when it changes, the worker requests a new token
    serial: int = 0  # of the servers' secrets from which these were derived


Secrets = ServerSecrets | WorkerSecrets


def new(pki: Pki, now: float) -> ServerSecrets:
    """Make the secrets of a new cluster."""
    cluster_key = pki.seed()
    authority = pki.authority(cluster_key, now)
    return ServerSecrets(cluster_key, authorities=(authority,), rotated={})


def for_workers(server: ServerSecrets, cluster: Cluster, pki: Pki, now: float) -> WorkerSecrets:
    """Return what workers of the same cluster get, with a new certificate."""
    server_keys = derive_keys(server, pki)
    # Nothing checks this name, but it must be valid even if the datacenter is `metadata:region`.
    datacenter = cluster.datacenter.rpartition(":")[2]
    names = (f"worker.{datacenter}.{cluster.domain}",)
    certificate = pki.issue(
        server.seeds("ca")[0],
        server.authorities[0],
        names=names,
        lifetime_s=WORKER_CERTIFICATE_LIFETIME_S,
        now=now,
    )
    return WorkerSecrets(
        gossip_key=server_keys.gossip[0],
        authorities=server.authorities,
        certificate=certificate,
        enrolment=server_keys.enrolment,
        generation=server_keys.generation,
        serial=server.serial,
    )


# -- keys derived from the seeds


def gossip_key(pki: Pki, seed: Secret) -> Secret:
    """Return the key with which Consul encrypts gossip: 32 bytes in base64."""
    return _as_base64(pki.derive(seed, "gossip"))


def derive_token(pki: Pki, seed: Secret, kind: str) -> Secret:
    """Return a token for Consul in the form of a UUID; each `kind` gives a different one."""
    return _as_uuid(pki.derive(seed, kind, 16))


def token_generation(pki: Pki, seed: Secret) -> str:
    """Return a public name for the tokens that derive from `seed`."""
    return pki.derive(seed, "generation", 4).hex()


@frozen_dataclass
class DerivedKeys:
    """The keys that are derived from a node's secrets."""

    gossip: tuple[Secret, ...]  # all that are accepted; the first is in use
    enrolment: Secret
    generation: str
    server_token: Secret | None = None  # only on servers; it has all permissions in Consul


def derive_keys(secrets: Secrets, pki: Pki) -> DerivedKeys:
    """Derive the keys that this node uses.

    New workers enrol with the newest generation of tokens from the start of a rotation on. Servers
    change to their new token only in the phase `switched`, because Consul must know it first.
    """
    if isinstance(secrets, WorkerSecrets):
        return DerivedKeys(
            gossip=(secrets.gossip_key,),
            enrolment=secrets.enrolment,
            generation=secrets.generation,
        )
    gossip_seeds = secrets.seeds("gossip")
    token_seeds = secrets.seeds("tokens")
    in_use = token_seeds[0]
    newest = in_use
    if secrets.phase == "spread":
        newest = token_seeds[-1]
    return DerivedKeys(
        gossip=tuple(gossip_key(pki, seed) for seed in gossip_seeds),
        enrolment=derive_token(pki, newest, "enrolment token"),
        generation=token_generation(pki, newest),
        server_token=derive_token(pki, in_use, "server token"),
    )


def unseal(server: ServerSecrets, sealed: str, pki: Pki) -> Secret | None:
    """Return what a worker has sealed for the servers; None if it was for another cluster's.

    While the CA is rotated, a worker may have sealed it for either of the two.
    """
    for seed in server.seeds("ca"):
        text = pki.unseal(seed, sealed)
        if text is not None:
            return text
    return None


# -- a node's own tokens


@frozen_dataclass
class NodeTokens:
    """The tokens that a node generates for itself, and that no other node has."""

    recovery: Secret  # for the local agent's own API; the one that works without a leader
    tokens: Mapping[str, Secret]  # a worker's Consul tokens, by generation
    in_use: str = ""  # the generation of the token that the servers have admitted

    @classmethod
    def parse(cls, text: str) -> NodeTokens:
        """Return the tokens that `dump` wrote; raises ValueError for any other text."""
        stored = json_records.load(_StoredNodeTokens, text)
        if stored.in_use not in ("", *stored.tokens):
            raise ValueError("in_use")
        tokens = {generation: Secret(token) for generation, token in stored.tokens.items()}
        return cls(Secret(stored.recovery), tokens, stored.in_use)

    def dump(self) -> Secret:
        """Return the text that `parse` reads."""
        tokens = {generation: token.reveal() for generation, token in self.tokens.items()}
        stored = _StoredNodeTokens(self.recovery.reveal(), tokens, self.in_use)
        return Secret(json_records.dump(stored) + "\n")


@dataclass(frozen=True, repr=False)
class _StoredNodeTokens:
    """`NodeTokens` as its file has them, in plain text."""

    recovery: str
    tokens: Mapping[str, str]
    in_use: str


def node_token(generated_token: Secret, node: str) -> Secret:
    """Return a worker's Consul token, derived from the token that it generated and from its name.

    A copy of its disk therefore has a different token as soon as it has a different host name.
    """
    return _hash_as_uuid(f"nodeagent 1 {node} {generated_token.reveal()}")


def own_token(keys: DerivedKeys, own: NodeTokens, node: str) -> Secret | None:
    """Return this node's Consul token; None on a worker that has none yet."""
    if keys.server_token or not own.in_use:
        return keys.server_token
    return node_token(own.tokens[own.in_use], node)


def engine_secret(own: NodeTokens) -> Secret:
    """Return the seed of the Engine's token; it reveals nothing about the node's other tokens."""
    return _hash_as_uuid(f"nodeagent 1 engine secret {own.recovery.reveal()}")


def engine_token(secret: Secret, node: str) -> Secret:
    """Return the token in Consul of this node's Engine and its Swarm containers."""
    return _hash_as_uuid(f"nodeagent 1 engine {node} {secret.reveal()}")


def _hash_as_uuid(text: str) -> Secret:
    digest = hashlib.sha256(text.encode()).digest()
    return _as_uuid(digest[:16])


def _as_uuid(data: bytes) -> Secret:
    return Secret(str(uuid.UUID(bytes=data)))


def _as_base64(data: bytes) -> Secret:
    return Secret(base64.b64encode(data).decode())


# -- the CAs for Engines' ports, of classic Swarms


class EngineAuthority(NamedTuple):
    """A CA that signs the certificates of Engines' ports."""

    seed: Secret
    certificate: str  # in PEM


def engine_authority_name(authority: Certificate) -> str:
    """Return the name of the CA for Engines' ports that belongs to this CA of the cluster.

    It is a separate CA, because the cluster's CA has signed the certificate that all workers share,
    which must not give access to any Engine.
    """
    return f"nodeagent engine CA {authority.key_id}"


def engine_authorities(server: ServerSecrets, pki: Pki) -> tuple[EngineAuthority, ...]:
    """Return the CAs for Engines' ports, in the order of the cluster's own."""
    seeds = server.seeds("ca")
    authorities = []
    for seed, pem in zip(seeds, server.authorities, strict=True):
        [cluster_authority] = pki.certificates(pem)
        name = engine_authority_name(cluster_authority)
        own_seed = _as_base64(pki.derive(seed, "engine ca"))
        # All servers use the same start time, so that each generates the same certificate.
        certificate = pki.authority(own_seed, cluster_authority.not_before, name)
        authorities.append(EngineAuthority(own_seed, certificate))
    return tuple(authorities)


def pem_blocks(pem: str, kind: str) -> tuple[str, ...]:
    """Return the blocks of one kind, such as CERTIFICATE or PRIVATE KEY, in a PEM text."""
    frame = f"-----BEGIN {kind}-----\n.*?-----END {kind}-----\n"
    return tuple(re.findall(frame, pem, re.DOTALL))
