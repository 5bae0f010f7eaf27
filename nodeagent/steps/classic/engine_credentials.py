"""The step `signing`: each Engine of a classic Swarm has a token in Consul and a certificate.

The Engine's port shows the certificate, and with the token the Engine keeps its networks in Consul.
A server puts its own token there and issues its own certificate (port.py). A worker makes a key and
writes a request to Consul's KV, where it alone can write, with the secret of its token sealed for
the servers. Any server compares the name and the address with Consul's members, makes the token and
signs.

One step serves both roles: `_get_signed` is a worker's part, `_serve` a server's. Once this node's
token is known to be in Consul, the step writes paths.STORE_READY, for which the step `engine`
waits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from nodeagent import paths
from nodeagent.converge.changes import Change, WriteFile, WriteSecret
from nodeagent.converge.cluster_changes import (
    AskServers,
    DeleteToken,
    MakeKey,
    PutPolicy,
    PutToken,
    SignCertificate,
    UpdateRecord,
)
from nodeagent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.errors import Secret
from nodeagent.machine.model import ABSENT, Entries, Member, Token
from nodeagent.machine.protocols import Host
from nodeagent.spec.secrets import (
    EngineAuthority,
    ServerSecrets,
    engine_authorities,
    engine_secret,
    engine_token,
    parts,
    unseal,
)
from nodeagent.spec.spec import NodeSpec
from nodeagent.spec.worker_requests import EngineRequest, request_id
from nodeagent.steps.classic import engine_port
from nodeagent.steps.classic.engine_port import Identity, SignedCertificate
from nodeagent.steps.consul import acl
from nodeagent.steps.consul.acl import Tokens
from nodeagent.steps.consul.secret_files import LoadedSecrets, block_until_valid, read
from nodeagent.steps.node.identity import NODE_NAME
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.swarm import mode


@dataclass(frozen=True)
class WorkerPart:
    """A worker's key and requests, on its disk and in Consul.

    The key never leaves the worker. A new one is made for each certificate.
    """

    request: str  # to a CA, in PEM: the one that is open, or else the one that was answered last
    key: str = field(repr=False)  # for which that request is
    signed: str | None = field(repr=False)  # the text of ENGINE_SIGNED
    in_consul: EngineRequest | None  # None where Consul has none, or another than `request`
    answer: SignedCertificate | None  # the certificate in `in_consul`, if it is of any use


@dataclass(frozen=True)
class ReceivedRequest:
    """A worker's request in Consul, as a server finds it."""

    node: str
    key: str
    index: int  # of the entry, with which it is answered by compare-and-set
    content: EngineRequest
    token_accessor: str  # of the token that it asks for
    has_token: bool  # that token is in Consul
    # Looked at only as long as it is not answered:
    token: Secret | None = None  # what was sealed; None if it was for another cluster's servers
    is_proven: bool = False  # it is signed with the key that it is for

    @property
    def is_answered(self) -> bool:
        return self.has_token and bool(self.content.certificate)


@dataclass(frozen=True)
class ServerPart:
    """What a server needs to know to answer workers' requests."""

    requests: tuple[ReceivedRequest, ...]
    tokens: Tokens  # all of Consul's
    members: tuple[Member, ...]
    policies: Mapping[str, str]  # the digest by name
    authorities: tuple[EngineAuthority, ...] = field(repr=False)  # the first one signs


@dataclass(frozen=True)
class SigningState:
    """What both roles know, and the part of this node's role."""

    identity: Identity
    loaded: LoadedSecrets
    engine_secret: Secret  # from which the token of this node's Engine derives
    entries: Entries  # below the cluster's prefix
    is_ready: bool  # paths.STORE_READY is there
    is_to_follow: bool  # the cluster's Swarm is native, and this node may be in that
    part: WorkerPart | ServerPart

    @property
    def node(self) -> str:
        return self.identity.hostname

    @property
    def token(self) -> Secret:
        return engine_token(self.engine_secret, self.node)


def observe(spec: NodeSpec, host: Host) -> SigningState | None:
    """Read Consul's entries, and what this role needs beside them; None in a native Swarm."""
    chosen = mode.decide(spec, host)
    if not chosen.is_classic:
        return None
    loaded, own_tokens = read(spec, host)
    identity = engine_port.node_identity(spec, host, loaded)
    secret = engine_secret(own_tokens)
    part: WorkerPart | ServerPart
    if isinstance(loaded.secrets, ServerSecrets):
        # Tokens before requests: a token without a request is deleted. In the other order, one that
        # was asked for and made between the two reads would seem to have none.
        tokens = host.consul.tokens()
        entries = host.consul.get(spec.key_prefix)
        part = _observe_as_server(spec, host, loaded.secrets, tokens, entries)
    else:
        readable = Keys(spec.key_prefix).readable(identity.hostname, is_server=False)
        entries = host.consul.get(*readable)
        token = engine_token(secret, identity.hostname)
        part = _observe_as_worker(spec, host, identity, token, entries)
    agreed = entries.get(mode.agreed_key(spec), ABSENT)
    return SigningState(
        identity,
        loaded,
        secret,
        entries,
        is_ready=host.files.exists(paths.STORE_READY),
        is_to_follow=mode.is_to_follow(spec, chosen, agreed.value),
        part=part,
    )


def _observe_as_worker(
    spec: NodeSpec, host: Host, identity: Identity, token: Secret, entries: Entries
) -> WorkerPart:
    """Read this worker's request from its disk and from Consul, with the answer that it has."""
    request_and_key = host.files.read(paths.ENGINE_REQUEST) or ""
    request = "".join(parts(request_and_key, "CERTIFICATE REQUEST"))
    key = "".join(parts(request_and_key, "PRIVATE KEY"))

    entry_key = Keys(spec.key_prefix).engine_request(identity.hostname)
    entry = entries.get(entry_key, ABSENT)
    in_consul = EngineRequest.parse(entry.value)
    if in_consul is not None:
        is_same = in_consul.id == request_id(token) and in_consul.request == request
        if not is_same:
            in_consul = None
    answer = None
    if in_consul and in_consul.certificate:
        certificate_and_key = in_consul.certificate + key
        answer = engine_port.read_signed(host, certificate_and_key, in_consul.authorities)
    signed = host.files.read(paths.ENGINE_SIGNED)
    return WorkerPart(request, key, signed, in_consul, answer)


def _observe_as_server(
    spec: NodeSpec,
    host: Host,
    server_secrets: ServerSecrets,
    tokens: Tokens,
    entries: Entries,
) -> ServerPart:
    """Read the workers' requests; anything else that workers have written there is left out."""
    requests = []
    for key, entry in entries.items():
        path = key[len(spec.key_prefix) :]
        match = re.fullmatch(rf"nodes/({NODE_NAME})/engine", path)
        if match is None:
            continue
        content = EngineRequest.parse(entry.value)
        if content is None:
            continue
        node = match[1]
        token_accessor = acl.engine_token(spec, node, content.id).accessor
        request = ReceivedRequest(
            node,
            key,
            index=entry.index,
            content=content,
            token_accessor=token_accessor,
            has_token=token_accessor in tokens,
        )
        if not request.is_answered:
            request = _examined(host, server_secrets, request)
        requests.append(request)
    return ServerPart(
        tuple(requests),
        tokens,
        members=host.consul.members(),
        policies=host.consul.policies(),
        authorities=engine_authorities(server_secrets, host.pki),
    )


def _examined(
    host: Host, server_secrets: ServerSecrets, request: ReceivedRequest
) -> ReceivedRequest:
    """Unseal the token, and check the signature."""
    secret = unseal(server_secrets, request.content.sealed, host.pki)
    return replace(
        request,
        token=engine_token(secret, request.node) if secret else None,
        is_proven=host.pki.is_request(request.content.request),
    )


def diff(spec: NodeSpec, state: SigningState | None) -> Plan:
    """Have this Engine's token and certificate; on a server, answer the workers' requests too."""
    if state is None:
        return done("native Swarm: nothing to sign")
    if state.is_to_follow:  # nobody there would sign
        return change(WriteFile(paths.SWARM_MODE, "native\n", 0o600))
    if isinstance(state.part, ServerPart):
        return _serve(spec, state, state.part)
    return _get_signed(spec, state, state.part)


def _mark_ready(state: SigningState) -> list[Change]:
    """Tell the step `engine` that Consul knows this Engine's token."""
    if state.is_ready:
        return []
    return [WriteFile(paths.STORE_READY, "", 0o600)]


def _get_signed(spec: NodeSpec, state: SigningState, worker: WorkerPart) -> Plan:
    """Get a worker's certificate signed, and another one when that is no longer right.

    Each request is for a new key, so a certificate that has to be replaced begins with MakeKey.
    """
    identity = state.identity
    answer = worker.answer
    reason = engine_port.reason_for_new(answer, identity)
    if not reason and not engine_port.has_all_authorities(answer, identity):
        reason = "the cluster's CA is being changed"

    request = worker.in_consul
    if request and request.certificate:
        if not reason:
            return _keep_answer(state, worker, request)
        if answer and answer.certificate.validity(identity.now) == "not valid yet":
            subject = "the certificate of the Engine's port"
            return block_until_valid(subject, answer.certificate, identity.now)
        return change(MakeKey(paths.ENGINE_REQUEST, state.node, reason))
    if not (worker.request and worker.key):
        return change(MakeKey(paths.ENGINE_REQUEST, state.node, reason))
    return _ask_servers(spec, state, worker)


def _keep_answer(state: SigningState, worker: WorkerPart, request: EngineRequest) -> Plan:
    """Write what a server has signed to the disk, from where the step `port` takes it."""
    text = request.certificate + worker.key + request.authorities
    if worker.signed != text:
        return change(WriteSecret(paths.ENGINE_SIGNED, Secret(text)))
    changes = _mark_ready(state)
    if changes:
        return change(*changes)
    return done(f"a server has signed for {state.node} at {state.identity.addresses[0]}")


def _ask_servers(spec: NodeSpec, state: SigningState, worker: WorkerPart) -> Plan:
    """Put the request into Consul, again where the address or the secrets are others now."""
    address = state.identity.addresses[0]
    serial = state.loaded.secrets.serial
    request = worker.in_consul
    if request is None or request.address != address or request.serial != serial:
        key = Keys(spec.key_prefix).engine_request(state.node)
        new_request = EngineRequest(
            id=request_id(state.token),
            address=address,
            serial=serial,
            request=worker.request,
            sealed="",  # AskServers fills it in
        )
        return change(
            AskServers(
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
            f"the servers do not sign for this node's Engine: {request.refusal}",
            fix=f"compare address in {paths.SPEC} with `nodeagent consul members`, on a server",
        )
    return wait("a server to sign the certificate of the Engine's port")


def _serve(spec: NodeSpec, state: SigningState, server: ServerPart) -> Plan:
    """Keep Engines' policies and tokens in Consul as they should be, and answer requests."""
    own_id = request_id(state.token)
    own_token = acl.engine_token(spec, state.node, own_id, state.token)
    changes = list(_policy_changes(spec, state, server))
    if own_token.accessor in server.tokens:
        changes += _mark_ready(state)
    else:
        changes.append(PutToken(own_token))
    changes += _answers(spec, state, server)
    for token in _stale_tokens(spec, state, server, own_token):
        changes.append(DeleteToken(token.accessor, token.description))
    if changes:
        return change(*changes)
    engine_tokens = [token for token in server.tokens.values() if acl.engine_holder(token)]
    return done(f"Engines with a token in Consul: {len(engine_tokens)}")


def _policy_changes(spec: NodeSpec, state: SigningState, server: ServerPart) -> Iterator[Change]:
    """Set what this server's Engine and those that have a token may do, where that has changed.

    It changes with a node's role, and with a version of this program that has other rules.
    """
    keys = Keys(spec.key_prefix)
    holders = {acl.engine_holder(token) for token in server.tokens.values()}
    holders.discard("")  # other tokens than Engines'
    for node in sorted({state.node, *holders}):
        is_server = node == state.node or keys.server(node) in state.entries
        policy = acl.engine_policy(spec, node, is_server=is_server)
        if server.policies.get(policy.name) != policy.digest:
            yield PutPolicy(policy)


def _answers(spec: NodeSpec, state: SigningState, server: ServerPart) -> Iterator[Change]:
    """Answer each open request: with a token and a certificate, or with why there is none.

    The token comes first: a worker that has its certificate takes its token for known to Consul.
    Where a server was killed between the two, the next one finds the token and only signs.
    """
    for request in server.requests:
        if request.is_answered:
            continue
        node = request.node
        content = request.content
        refusal = _refusal(spec, state, server, request)
        if refusal is None or (refusal and refusal == content.refusal):
            continue  # it is too early to tell, or the worker has this answer already
        if refusal:
            answer = replace(content, refusal=refusal, certificate="")
            reason = f"refuse to sign for the Engine of {node}: {refusal}"
            yield UpdateRecord(request.key, answer.dump(), request.index, reason)
            continue
        if not request.has_token:
            yield PutPolicy(acl.engine_policy(spec, node, is_server=False))
            yield PutToken(acl.engine_token(spec, node, content.id, request.token))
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


def _refusal(
    spec: NodeSpec, state: SigningState, server: ServerPart, request: ReceivedRequest
) -> str | None:
    """Why a request is refused; "" when it is not; None when that cannot be said yet.

    A certificate lets its owner answer for an Engine at that address, so it must be this node's.
    """
    node = request.node
    content = request.content
    address = content.address
    if not content.certificate and content.serial != state.loaded.secrets.serial:
        return None  # one of the two does not have the cluster's newest secrets yet
    member = acl.living_member(server.members, node)
    if member is None:
        return None
    if member.server or Keys(spec.key_prefix).server(node) in state.entries:
        return f"{node} is the name of a server"
    if member.address != address:
        return f"{node} is at {member.address} and not at {address}"
    other_holders = _holders(address, server.members) - {node}
    if other_holders:
        return f"{address} is the address of {min(other_holders)}, too"
    if not request.is_proven:
        return "its request cannot be read, or is for a key that it does not have"
    if request.token is None:
        return "it asks the servers of another cluster"
    if content.id != request_id(request.token):
        return "its token is not the one that it names"
    return ""


def _holders(address: str, members: Iterable[Member]) -> set[str]:
    """The members that claim this address: whoever has the gossip key can tell the others any.

    Dead workers are left out, as theirs may be given to a new machine.
    """
    holders = set()
    for member in members:
        if member.address == address and (member.alive or member.server):
            holders.add(member.name)
    return holders


def _stale_tokens(
    spec: NodeSpec, state: SigningState, server: ServerPart, own_token: Token
) -> Iterator[Token]:
    """Engines' tokens that were replaced, or whose node was forgotten.

    A replaced one goes only once the new one is in Consul. Other servers see to their own.
    """
    keys = Keys(spec.key_prefix)
    newest_accessors = {request.node: request.token_accessor for request in server.requests}
    newest_accessors[state.node] = own_token.accessor
    for token in server.tokens.values():
        node = acl.engine_holder(token)
        is_other_server = node != state.node and keys.server(node) in state.entries
        if not node or is_other_server:
            continue
        newest = newest_accessors.get(node)  # None: its request went when the node was forgotten
        if newest is None or (newest in server.tokens and token.accessor != newest):
            yield token


STEP = Step("signing", requires=("access",), observe=observe, diff=diff)
