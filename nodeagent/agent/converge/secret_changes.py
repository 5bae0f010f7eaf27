"""The changes to certificates, tokens and secrets; consul_changes.py says what holds for them."""

from __future__ import annotations

from dataclasses import field, replace
from pathlib import Path
from typing import ClassVar

from nodeagent.agent.converge.changes import compare_and_set
from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.pki.certificate import ENGINE_CERTIFICATE_LIFETIME_S
from nodeagent.machine.protocols import Host
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import EngineRequest, NodeTokens, ServerSecrets, TokenRequest
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class IssueCertificate:
    """Create a new key and certificate for this server, signed by one of the cluster's CAs.

    Only servers can do so: they have the seed from which the CA's key is derived.
    """

    leaves_daemons_alone: ClassVar[bool] = True

    path: Path  # of the file that has both, in PEM
    seed: Secret
    authority: str = field(repr=False)  # the CA's certificate, in PEM
    names: tuple[str, ...]  # DNS names; the last one is shown
    lifetime_s: int
    reason: str
    addresses: tuple[str, ...] = ()

    def __str__(self) -> str:
        at_address = f" at {self.addresses[0]}" if self.addresses else ""
        return f"issue a certificate for {self.names[-1]}{at_address}: {self.reason}"

    def apply(self, host: Host) -> None:
        certificate_and_key = host.pki.issue(
            self.seed,
            self.authority,
            self.names,
            self.lifetime_s,
            host.clock.now(),
            self.addresses,
        )
        text = certificate_and_key.reveal()
        host.files.write(self.path, text, 0o600)


@frozen_dataclass
class CreateNodeToken:
    """Generate this node's own ACL tokens, or one more for a new generation of tokens.

    The servers create such a token in Consul later, at the node's request.
    """

    leaves_daemons_alone: ClassVar[bool] = True

    path: Path
    present: NodeTokens | None  # what the file holds now
    generation: str  # of the cluster's tokens; "": none, for servers need only the recovery token
    recovery: Secret | None = None  # the recovery token that Consul knows, where this file was lost

    def __str__(self) -> str:
        return "create this node's own token"

    def apply(self, host: Host) -> None:
        def new_token() -> Secret:
            seed = host.pki.seed()
            return cluster_secrets.derive_token(host.pki, seed, "node token")

        own_tokens = self.present
        if own_tokens is None:
            own_tokens = NodeTokens(self.recovery or new_token(), {})
        if self.generation:
            tokens = dict(own_tokens.tokens)
            tokens[self.generation] = new_token()
            own_tokens = replace(own_tokens, tokens=tokens)
        text = own_tokens.dump().reveal()
        host.files.write(self.path, text, 0o600)


@frozen_dataclass
class SendWorkerRequest:
    """Write a worker's request to Consul, with a secret that only servers can decrypt."""

    leaves_daemons_alone: ClassVar[bool] = True

    key: str
    request: TokenRequest | EngineRequest = field(repr=False)
    secret: Secret
    authority: str = field(repr=False)  # the certificate of the CA whose key servers alone have
    seen_index: int
    what: str  # completes "ask the servers for …"

    def __str__(self) -> str:
        return f"ask the servers for {self.what}"

    def apply(self, host: Host) -> None:
        sealed_secret = host.pki.seal(self.authority, self.secret)
        request = replace(self.request, sealed=sealed_secret)
        text = request.dump()
        compare_and_set(host, self.key, text, self.seen_index)


@frozen_dataclass
class CreateEngineKey:
    """Create a new key for this worker's Engine, and store it with its signing request."""

    path: Path
    name: str  # the node's
    reason: str

    def __str__(self) -> str:
        return f"create a key for the Engine's port: {self.reason}"

    def apply(self, host: Host) -> None:
        key_and_request = host.pki.request(self.name)
        text = key_and_request.reveal()
        host.files.write(self.path, text, 0o600)


@frozen_dataclass
class SignCertificate:
    """Answer a worker's request with a certificate that is valid only for its Engine's port.

    The step `signing` has already checked that the node is a member with the requested address.
    """

    key: str  # of the request in Consul; the answer is written to it, too
    request: EngineRequest = field(repr=False)
    name: str  # the worker's
    seed: Secret  # of the CA
    authorities: tuple[str, ...] = field(repr=False)  # the CA, and the other one while it changes
    seen_index: int

    def __str__(self) -> str:
        return f"sign the certificate of the Engine's port of {self.name}"

    def apply(self, host: Host) -> None:
        certificate = host.pki.sign(
            self.seed,
            self.authorities[0],
            self.request.request,
            (self.name,),
            (self.request.address,),
            ENGINE_CERTIFICATE_LIFETIME_S,
            host.clock.now(),
        )
        answer = replace(
            self.request,
            refusal="",
            certificate=certificate,
            authorities="".join(self.authorities),
        )
        text = answer.dump()
        compare_and_set(host, self.key, text, self.seen_index)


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


@frozen_dataclass
class ReduceSecrets:
    """Reduce a server's secrets to those of a worker, when it becomes one."""

    path: Path
    secrets: ServerSecrets = field(repr=False)
    spec: NodeSpec

    def __str__(self) -> str:
        return f"take the cluster's key out of {self.path}: a worker may not have it"

    def apply(self, host: Host) -> None:
        now = host.clock.now()
        worker_secrets = cluster_secrets.for_workers(self.secrets, self.spec, host.pki, now)
        text = cluster_secrets.dump(worker_secrets).reveal()
        host.files.write(self.path, text, 0o600)
