"""The step `signing`: gives each Engine of a classic Swarm a Consul token and a certificate.

The Engine's port presents the certificate, and the Engine uses the token to store its networks in
Consul. A server creates its own token and issues its own certificate (port.py). A worker
generates a key and writes a request to a KV key that only it can write, with the secret of its
token sealed for the servers. Any server compares the name and the address with Consul's members,
creates the token and signs the certificate.

One step serves both roles: `_diff_as_worker` implements the worker's side, and `_diff_as_server`
the server's. Once this node's token is known to exist in Consul, the step writes
`paths.CLUSTER_STORE_READY`, for which the step `engine` waits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import field, replace
from pathlib import Path

from nodeagent.agent.classic import port
from nodeagent.agent.converge.changes import Change, WriteFile, WriteSecret, compare_and_set
from nodeagent.agent.converge.cluster_changes import DeleteToken, PutPolicy, PutToken, UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.agent.steps import access, acls, swarm_mode
from nodeagent.agent.steps.secrets import (
    LoadedSecrets,
    SendWorkerRequest,
    block_until_valid,
    read_node_secrets,
)
from nodeagent.core import paths
from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries, Member, Token
from nodeagent.machine.pki.certificate import ENGINE_CERTIFICATE_LIFETIME_S
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.cluster_secrets import (
    EngineAuthority,
    ServerSecrets,
    engine_authorities,
    engine_secret,
    engine_token,
    pem_blocks,
    unseal,
)
from nodeagent.spec.spec import NodeSpec
from nodeagent.spec.value_types import NODE_NAME_PATTERN
from nodeagent.spec.worker_requests import EngineRequest, request_id


@frozen_dataclass
class WorkerSigningState:
    """A worker's key and requests, on its disk and in Consul.

    The key never leaves the worker. A new key is generated for each certificate.
    """

    request: str  # the signing request, in PEM: the open one, or else the last answered one
    key: str = field(repr=False)  # the private key of that request
    signed: str | None = field(repr=False)  # the text of ENGINE_SIGNED
    request_in_consul: EngineRequest | None  # None if it is missing, or differs from `request`
    answer: (
        port.SignedCertificate | None
    )  # the certificate in the request in Consul, if it is usable


@frozen_dataclass
class ReceivedEngineRequest:
    """A worker's request in Consul, as a server finds it."""

    node: str
    key: str
    index: int  # of the KV entry, for the check-and-set that answers it
    content: EngineRequest
    token_accessor: str  # of the token that it asks for
    has_token: bool  # that token is in Consul
    # Set only while the request is unanswered:
    token: Secret | None = None  # None if it was sealed for another cluster's servers
    has_valid_signature: bool = False  # the request is signed with the key that it is for

    @property
    def is_answered(self) -> bool:
        return self.has_token and bool(self.content.certificate)


@frozen_dataclass
class ServerSigningState:
    """The state that a server needs in order to answer workers' requests."""

    requests: tuple[ReceivedEngineRequest, ...]
    tokens: acls.Tokens  # all of Consul's
    members: tuple[Member, ...]
    policies: Mapping[str, str]  # the digest by name
    authorities: tuple[EngineAuthority, ...] = field(repr=False)  # the first one signs


@frozen_dataclass
class SigningState:
    """The state that both roles share, and the part for this node's role."""

    identity: port.PortIdentity
    loaded: LoadedSecrets
    engine_secret: Secret  # from which the token of this node's Engine derives
    entries: Entries  # below the cluster's prefix
    has_ready_marker: bool  # paths.CLUSTER_STORE_READY exists
    must_switch_to_native: bool  # the cluster's Swarm is native, and this node can join it
    part: WorkerSigningState | ServerSigningState

    @property
    def node(self) -> str:
        return self.identity.hostname

    @property
    def token(self) -> Secret:
        return engine_token(self.engine_secret, self.node)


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
    authorities: tuple[str, ...] = field(repr=False)  # the CA, and a second one during a rotation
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


def observe(spec: NodeSpec, host: Host) -> SigningState | None:
    """Read Consul's KV entries, and what else this role needs; None in a native Swarm."""
    chosen = swarm_mode.decide(spec, host)
    if not chosen.is_classic:
        return None
    loaded, own_tokens = read_node_secrets(spec, host)
    identity = port.port_identity(spec, host, loaded)
    secret = engine_secret(own_tokens)
    part: WorkerSigningState | ServerSigningState
    if isinstance(loaded.secrets, ServerSecrets):
        # Tokens are read before requests, because a token without a request is deleted. In the
        # other order, a token that was requested and created between the two reads would seem to
        # have none.
        tokens = host.consul.tokens()
        entries = host.consul.get(spec.key_prefix)
        part = _observe_as_server(spec, host, loaded.secrets, tokens, entries)
    else:
        readable = KvKeys(spec.key_prefix).readable(identity.hostname, is_server=False)
        entries = host.consul.get(*readable)
        token = engine_token(secret, identity.hostname)
        part = _observe_as_worker(spec, host, identity, token, entries)
    agreed = entries.get(swarm_mode.cluster_mode_key(spec), ABSENT)
    return SigningState(
        identity,
        loaded,
        secret,
        entries,
        has_ready_marker=host.files.exists(paths.CLUSTER_STORE_READY),
        must_switch_to_native=swarm_mode.should_follow_cluster(spec, chosen, agreed.value),
        part=part,
    )


def _observe_as_worker(
    spec: NodeSpec, host: Host, identity: port.PortIdentity, token: Secret, entries: Entries
) -> WorkerSigningState:
    """Read this worker's request from its disk and from Consul, with the answer if there is one."""
    request_and_key = host.files.read(paths.ENGINE_REQUEST) or ""
    request = "".join(pem_blocks(request_and_key, "CERTIFICATE REQUEST"))
    key = "".join(pem_blocks(request_and_key, "PRIVATE KEY"))

    entry_key = KvKeys(spec.key_prefix).engine_request(identity.hostname)
    entry = entries.get(entry_key, ABSENT)
    request_in_consul = EngineRequest.parse(entry.value)
    if request_in_consul is not None:
        is_same = request_in_consul.id == request_id(token) and request_in_consul.request == request
        if not is_same:
            request_in_consul = None
    answer = None
    if request_in_consul and request_in_consul.certificate:
        certificate_and_key = request_in_consul.certificate + key
        answer = port.parse_signed_certificate(
            host, certificate_and_key, request_in_consul.authorities
        )
    signed = host.files.read(paths.ENGINE_SIGNED)
    return WorkerSigningState(request, key, signed, request_in_consul, answer)


def _observe_as_server(
    spec: NodeSpec,
    host: Host,
    server_secrets: ServerSecrets,
    tokens: acls.Tokens,
    entries: Entries,
) -> ServerSigningState:
    """Read the workers' requests; anything else that workers have written there is left out."""
    requests = []
    for key, entry in entries.items():
        path = key[len(spec.key_prefix) :]
        match = re.fullmatch(rf"nodes/({NODE_NAME_PATTERN})/engine", path)
        if match is None:
            continue
        content = EngineRequest.parse(entry.value)
        if content is None:
            continue
        node = match[1]
        token_accessor = acls.engine_token(spec, node, content.id).accessor
        request = ReceivedEngineRequest(
            node,
            key,
            index=entry.index,
            content=content,
            token_accessor=token_accessor,
            has_token=token_accessor in tokens,
        )
        if not request.is_answered:
            request = _unseal_and_verify(host, server_secrets, request)
        requests.append(request)
    return ServerSigningState(
        tuple(requests),
        tokens,
        members=host.consul.members(),
        policies=host.consul.policies(),
        authorities=engine_authorities(server_secrets, host.pki),
    )


def _unseal_and_verify(
    host: Host, server_secrets: ServerSecrets, request: ReceivedEngineRequest
) -> ReceivedEngineRequest:
    """Return the request with its token unsealed and its signature verified."""
    secret = unseal(server_secrets, request.content.sealed, host.pki)
    return replace(
        request,
        token=engine_token(secret, request.node) if secret else None,
        has_valid_signature=host.pki.is_request(request.content.request),
    )


def diff(spec: NodeSpec, state: SigningState | None) -> Plan:
    """Get this Engine's token and certificate; on a server, also answer the workers' requests."""
    if state is None:
        return done("not needed: only a classic Swarm needs certificates for its Engines")
    if state.must_switch_to_native:  # no server of a native Swarm would sign
        return change(WriteFile(paths.SWARM_MODE, "native\n", 0o600))
    if isinstance(state.part, ServerSigningState):
        return _diff_as_server(spec, state, state.part)
    return _diff_as_worker(spec, state, state.part)


def _mark_ready(state: SigningState) -> list[Change]:
    """Write the marker that tells the step `engine` that Consul knows this Engine's token."""
    if state.has_ready_marker:
        return []
    return [WriteFile(paths.CLUSTER_STORE_READY, "", 0o600)]


def _diff_as_worker(spec: NodeSpec, state: SigningState, worker: WorkerSigningState) -> Plan:
    """Request a worker's certificate, and a new one whenever it has to be replaced.

    Each request is for a new key, so replacing a certificate begins with CreateEngineKey.
    """
    identity = state.identity
    answer = worker.answer
    reason = port.reason_to_reissue(answer, identity)
    if not reason and not port.has_all_authorities(answer, identity):
        reason = "the cluster's CA is being changed"

    request = worker.request_in_consul
    if request and request.certificate:
        if not reason:
            return _save_certificate(state, worker, request)
        if answer and answer.certificate.validity(identity.now) == "not valid yet":
            subject = "the certificate of the Engine's port"
            return block_until_valid(subject, answer.certificate, identity.now)
        return change(CreateEngineKey(paths.ENGINE_REQUEST, state.node, reason))
    if not (worker.request and worker.key):
        return change(CreateEngineKey(paths.ENGINE_REQUEST, state.node, reason))
    return _submit_request(spec, state, worker)


def _save_certificate(
    state: SigningState, worker: WorkerSigningState, request: EngineRequest
) -> Plan:
    """Write the certificate that a server has signed to disk, for the step `port` to install."""
    text = request.certificate + worker.key + request.authorities
    if worker.signed != text:
        return change(WriteSecret(paths.ENGINE_SIGNED, Secret(text)))
    changes = _mark_ready(state)
    if changes:
        return change(*changes)
    return done(
        f"a server has signed the certificate of {state.node} at {state.identity.addresses[0]}"
    )


def _submit_request(spec: NodeSpec, state: SigningState, worker: WorkerSigningState) -> Plan:
    """Write the request to Consul, and again whenever the address or the secrets have changed."""
    address = state.identity.addresses[0]
    serial = state.loaded.secrets.serial
    request = worker.request_in_consul
    if request is None or request.address != address or request.serial != serial:
        key = KvKeys(spec.key_prefix).engine_request(state.node)
        new_request = EngineRequest(
            id=request_id(state.token),
            address=address,
            serial=serial,
            request=worker.request,
            sealed="",  # SendWorkerRequest fills it in
        )
        return change(
            SendWorkerRequest(
                key,
                new_request,
                secret=state.engine_secret,
                authority=state.loaded.secrets.authorities[-1],
                seen_index=state.entries.get(key, ABSENT).index,
                what="the certificate of the Engine's port",
            )
        )
    if request.refusal:
        return block(
            f"the servers refuse to sign a certificate for this node's Engine: {request.refusal}",
            fix=f"compare address in {paths.SPEC} with `nodeagent consul members`, on a server",
        )
    return wait("a server to sign the certificate of the Engine's port")


def _diff_as_server(spec: NodeSpec, state: SigningState, server: ServerSigningState) -> Plan:
    """Keep Engines' policies and tokens in Consul up to date, and answer requests."""
    own_id = request_id(state.token)
    own_token = acls.engine_token(spec, state.node, own_id, state.token)
    changes = list(_policy_changes(spec, state, server))
    if own_token.accessor in server.tokens:
        changes += _mark_ready(state)
    else:
        changes.append(PutToken(own_token))
    changes += _answer_requests(spec, state, server)
    for token in _stale_tokens(spec, state, server, own_token):
        changes.append(DeleteToken(token.accessor, token.description))
    if changes:
        return change(*changes)
    engine_tokens = [token for token in server.tokens.values() if acls.engine_token_holder(token)]
    return done(f"Engines with a token in Consul: {len(engine_tokens)}")


def _policy_changes(
    spec: NodeSpec, state: SigningState, server: ServerSigningState
) -> Iterator[Change]:
    """Update the policies of this server's Engine and of all Engines that have a token.

    A policy changes with its node's role, and with a release of this program that has other rules.
    """
    keys = KvKeys(spec.key_prefix)
    holders = {acls.engine_token_holder(token) for token in server.tokens.values()}
    holders.discard("")  # tokens that do not belong to an Engine
    for node in sorted({state.node, *holders}):
        is_server = node == state.node or keys.server(node) in state.entries
        policy = acls.engine_policy(spec, node, is_server=is_server)
        if server.policies.get(policy.name) != policy.digest:
            yield PutPolicy(policy)


def _answer_requests(
    spec: NodeSpec, state: SigningState, server: ServerSigningState
) -> Iterator[Change]:
    """Answer each open request with a token and a certificate, or with the reason for refusing it.

    The token comes first, because a worker that has its certificate assumes that Consul knows its
    token. If a server is killed between the two, the next one finds the token and only signs.
    """
    for request in server.requests:
        if request.is_answered:
            continue
        node = request.node
        content = request.content
        refusal = _reason_to_refuse(spec, state, server, request)
        if refusal is None or (refusal and refusal == content.refusal):
            continue  # it is too early to decide, or the worker has this answer already
        if refusal:
            answer = replace(content, refusal=refusal, certificate="")
            reason = f"refuse to sign for the Engine of {node}: {refusal}"
            yield UpdateRecord(request.key, answer.dump(), request.index, reason)
            continue
        if not request.has_token:
            yield PutPolicy(acls.engine_policy(spec, node, is_server=False))
            yield PutToken(acls.engine_token(spec, node, content.id, request.token))
        if not content.certificate:
            authorities = [authority.certificate for authority in server.authorities]
            yield SignCertificate(
                request.key,
                content,
                name=node,
                seed=server.authorities[0].seed,
                authorities=tuple(authorities),
                seen_index=request.index,
            )


def _reason_to_refuse(
    spec: NodeSpec, state: SigningState, server: ServerSigningState, request: ReceivedEngineRequest
) -> str | None:
    """Return why a request is refused; "" if it is not; None if that cannot be decided yet.

    A certificate lets its holder act as the Engine at that address, so the address must be the
    requesting node's. The text is stored in Consul, and servers of all releases compare it with
    their own answer.
    """
    node = request.node
    content = request.content
    address = content.address
    if not content.certificate and content.serial != state.loaded.secrets.serial:
        return None  # the worker or this server does not have the newest secrets yet
    member = access.find_live_member(server.members, node)
    if member is None:
        return None
    if member.server or KvKeys(spec.key_prefix).server(node) in state.entries:
        return f"{node} is the name of a server"
    if member.address != address:
        return f"{node} is at {member.address} and not at {address}"
    other_holders = _members_claiming_address(address, server.members) - {node}
    if other_holders:
        return f"{address} is the address of {min(other_holders)}, too"
    if not request.has_valid_signature:
        return "its request cannot be read, or is for a key that it does not have"
    if request.token is None:
        return "it asks the servers of another cluster"
    if content.id != request_id(request.token):
        return "its token is not the one that it names"
    return ""


def _members_claiming_address(address: str, members: Iterable[Member]) -> set[str]:
    """Return the members that claim this address; anybody with the gossip key can claim any.

    Dead workers are left out, because their addresses may be given to new machines.
    """
    holders = set()
    for member in members:
        if member.address == address and (member.alive or member.server):
            holders.add(member.name)
    return holders


def _stale_tokens(
    spec: NodeSpec, state: SigningState, server: ServerSigningState, own_token: Token
) -> Iterator[Token]:
    """Yield the Engines' tokens that were replaced, or whose node was forgotten.

    A replaced token is stale only once the new one is in Consul. Other servers delete their own.
    """
    keys = KvKeys(spec.key_prefix)
    newest_accessors = {request.node: request.token_accessor for request in server.requests}
    newest_accessors[state.node] = own_token.accessor
    for token in server.tokens.values():
        node = acls.engine_token_holder(token)
        is_other_server = node != state.node and keys.server(node) in state.entries
        if not node or is_other_server:
            continue
        newest = newest_accessors.get(node)  # None if it was deleted with the forgotten node
        if newest is None or (newest in server.tokens and token.accessor != newest):
            yield token


STEP = Step("signing", requires=("access",), observe=observe, diff=diff)
