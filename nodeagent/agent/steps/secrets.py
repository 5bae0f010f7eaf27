"""The step `secrets`: writes this node's keys, tokens and certificate to the files Consul reads.

`/etc/nodeagent/secrets.json` contains the secrets that the cluster's nodes share. The node adds a
file with tokens that it creates itself, and a server also issues its own certificate. From these
the step writes four files: the CAs, the certificate with its key, the gossip key with the tokens of
Consul's agent, and the tokens that this program sends to Consul.

They are not part of consul.json, because they change while Consul runs, and a reload is enough for
them. This step only marks the reload as pending; the step `consul` performs it.

`diff` blocks, and changes nothing, while secrets.json is unusable, out of date or from another
cluster. Later steps get the node's secrets from `read_node_secrets`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import field, replace
from pathlib import Path
from typing import ClassVar

from nodeagent.agent.converge.changes import WriteSecret, compare_and_set
from nodeagent.agent.converge.markers import PendingReload
from nodeagent.agent.converge.plan import Plan, Step, block, change, done
from nodeagent.agent.steps import consul_config
from nodeagent.agent.steps.consul_binary import installed_version
from nodeagent.core import json_records, json_text, paths
from nodeagent.core.errors import HostError, Problem, Secret, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S
from nodeagent.machine.pki.certificate import Certificate
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import safe
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import (
    DerivedKeys,
    NodeTokens,
    Secrets,
    ServerSecrets,
    WorkerSecrets,
)
from nodeagent.spec.spec import NodeSpec
from nodeagent.spec.worker_requests import EngineRequest, TokenRequest

_CONSUL_FILES = (
    paths.CONSUL_AUTHORITIES,
    paths.CONSUL_CERTIFICATE,
    paths.CONSUL_KEYS,
    paths.CONSUL_TOKENS,
)


@frozen_dataclass
class LoadedSecrets:
    """The content of secrets.json, and the keys that derive from it."""

    secrets: Secrets
    keys: DerivedKeys
    authorities: tuple[Certificate, ...]  # the cluster's CAs; the first one signs
    generations: tuple[str, ...] = ()  # of the tokens that servers accept; empty on a worker


@frozen_dataclass(kw_only=True)
class TokensFile:
    """The content of paths.CONSUL_TOKENS: the tokens that this program sends to Consul."""

    recovery: str = field(default="", repr=False)  # for the local agent's own API
    token: str = field(default="", repr=False)  # the node's own, or else the enrolment token
    agent: str = field(default="", repr=False)  # the node's own; "" until it is admitted
    serial: int  # of the secrets that these tokens belong to


@frozen_dataclass
class SecretsState:
    """The secrets on this machine. Where security is off, only the first two fields are set."""

    hostname: str
    now: float = 0.0  # in s since 1970
    problem: Problem | None = None  # why secrets.json cannot be used
    loaded: LoadedSecrets | None = None
    certificate: Certificate | None = None  # Consul's; None if it is missing or damaged
    is_signed_by_current_ca: bool = False
    node_tokens: str | None = field(default=None, repr=False)  # the text of a NodeTokens
    files: Mapping[Path, str | None] = field(default_factory=dict, repr=False)
    keyring: str | None = field(default=None, repr=False)  # Consul's own file of gossip keys
    reaches_cluster: bool = False  # whether Consul does; checked only if it lacks our key
    consul_version: str = ""  # determines the key names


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
    generation: str  # of the cluster's tokens; "": servers need only the recovery token
    recovery: Secret | None = None  # the recovery token that Consul knows, if this file was lost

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
    authority: str = field(repr=False)  # the certificate of the CA, whose key only servers have
    seen_index: int
    what: str  # completes "ask the servers for …"

    def __str__(self) -> str:
        return f"ask the servers for {self.what}"

    def apply(self, host: Host) -> None:
        sealed_secret = host.pki.seal(self.authority, self.secret)
        request = replace(self.request, sealed=sealed_secret)
        text = request.dump()
        compare_and_set(host, self.key, text, self.seen_index)


def observe(spec: NodeSpec, host: Host) -> SecretsState:
    """Read the secrets and Consul's files.

    Consul itself is queried only if its keyring has none of our gossip keys.
    """
    hostname = host.network.hostname()
    now = host.clock.now()
    if not spec.is_secured:
        return SecretsState(hostname, now)
    try:
        loaded = _load_secrets(spec, host)
    except SpecError as error:
        return SecretsState(hostname, now, error.problems[0])

    files = {path: consul_config.read_if_private(host.files, path) for path in _CONSUL_FILES}
    pem = files[paths.CONSUL_CERTIFICATE] or ""
    try:
        certificate = host.pki.certificates(pem)[0]
        is_current = host.pki.is_signed(pem, loaded.secrets.authorities[0])
    except HostError:  # it is missing or damaged, and will be replaced
        certificate = None
        is_current = False
    keyring = host.files.read(paths.CONSUL_KEYRING)
    has_other_keys = keyring is not None and not _has_our_key(keyring, loaded.keys)
    return SecretsState(
        hostname,
        now,
        loaded=loaded,
        certificate=certificate,
        is_signed_by_current_ca=is_current,
        node_tokens=host.files.read(paths.NODE_TOKEN),
        files=files,
        keyring=keyring,
        reaches_cluster=has_other_keys and _consul_reaches_cluster(host),
        consul_version=installed_version(spec.consul, host),
    )


def _consul_reaches_cluster(host: Host) -> bool:
    """Whether the local Consul reaches its cluster, which proves that its gossip keys are right."""
    try:
        alive_members = [member for member in host.consul.members() if member.alive]
        if len(alive_members) > 1:
            return True
        # A lone server can be its own leader with any key.
        is_lone_server = any(member.server for member in alive_members)
        return not is_lone_server and host.consul.leader() != ""
    except HostError:
        return False


def read_node_secrets(spec: NodeSpec, host: Host) -> tuple[LoadedSecrets, NodeTokens]:
    """Return this node's secrets and its own tokens, for the steps after this one.

    Raises HostError if they have been removed or damaged since this step was done. The next round
    runs this step again, which then reports the problem.
    """
    try:
        loaded = _load_secrets(spec, host)
        own_tokens = NodeTokens.parse(host.files.read(paths.NODE_TOKEN) or "")
    except SpecError as error:
        raise HostError("read", paths.SECRETS, error.message) from error
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise HostError("read", paths.NODE_TOKEN, "it is damaged or gone") from error
    return loaded, own_tokens


def _load_secrets(spec: NodeSpec, host: Host) -> LoadedSecrets:
    """Load secrets.json; raises SpecError if it is missing, accessible to others, or invalid."""
    pki = host.pki
    node_secrets = cluster_secrets.load(paths.SECRETS, spec.role, host.files, pki)
    authorities = []
    for pem in node_secrets.authorities:
        certificates = pki.certificates(pem)
        authorities.append(certificates[0])
    generations = []
    if isinstance(node_secrets, ServerSecrets):
        for seed in node_secrets.seeds("tokens"):
            generations.append(cluster_secrets.token_generation(pki, seed))
    return LoadedSecrets(
        node_secrets,
        keys=cluster_secrets.derive_keys(node_secrets, pki),
        authorities=tuple(authorities),
        generations=tuple(generations),
    )


def diff(spec: NodeSpec, state: SecretsState) -> Plan:
    """Create the node's own tokens, and then update Consul's files.

    Blocks if secrets.json cannot be used, is out of date by this machine's clock, or belongs to
    another cluster than the running Consul.
    """
    if state.problem:
        without_hint = state.problem._replace(hint="")
        return block(str(without_hint), fix=state.problem.hint)
    loaded = state.loaded
    if loaded is None:
        return done("security is off: nothing in this cluster is encrypted or authenticated")
    for authority in loaded.authorities:
        if authority.validity(state.now) != "in date":
            return _block_on_invalid_certificate(
                "the cluster's CA certificate", authority, state.now
            )
    if state.keyring is not None and not _has_our_key(state.keyring, loaded.keys):
        return _block_on_other_keyring(spec, state)

    own_tokens = None
    if state.node_tokens is not None:
        try:
            own_tokens = NodeTokens.parse(state.node_tokens)
        except (ValueError, TypeError, KeyError, AttributeError):
            return block(f"{paths.NODE_TOKEN} is damaged", fix=safe(f"rm {paths.NODE_TOKEN}"))
    # In Consul's ACLs all servers share one token, and each worker has its own.
    generation = "" if spec.is_server else loaded.keys.generation
    if own_tokens is None or (generation and generation not in own_tokens.tokens):
        recovery = _recovery_token(state.files[paths.CONSUL_KEYS])
        return change(CreateNodeToken(paths.NODE_TOKEN, own_tokens, generation, recovery))
    return _update_files(spec, state, loaded, own_tokens)


def _update_files(
    spec: NodeSpec, state: SecretsState, loaded: LoadedSecrets, own_tokens: NodeTokens
) -> Plan:
    """Write Consul's files if they are missing or outdated."""
    if _has_outdated_client_certificate(state, loaded.secrets):
        assert state.certificate is not None
        return _block_on_invalid_certificate(
            "the workers' certificate", state.certificate, state.now
        )
    changes = [
        *_certificate_changes(spec, state, loaded),
        *_key_changes(state, loaded, own_tokens),
    ]
    if changes:
        return _write_and_mark_reload(state, changes)
    return done(_describe_time_left(state))


def _write_and_mark_reload(
    state: SecretsState, changes: list[WriteSecret | IssueCertificate]
) -> Plan:
    """Write the files, and mark a reload as pending if Consul may have read the old ones."""
    is_first_time = all(text is None for text in state.files.values())
    is_for_consul = any(file.path != paths.CONSUL_TOKENS for file in changes)
    if is_for_consul and not is_first_time:
        return change(*PendingReload(paths.CONSUL_RELOAD_PENDING).after(*changes))
    return change(*changes)


def _recovery_token(consul_keys: str | None) -> Secret | None:
    """Return the agent recovery token in keys.json; a running Consul needs it to reload."""
    try:
        acl_tokens = json_text.parse(consul_config.keys_for_version(consul_keys or "", version=""))[
            "acl"
        ]["tokens"]
        return Secret(str(acl_tokens["agent_master"]))
    except (ValueError, TypeError, KeyError):
        return None


def _has_outdated_client_certificate(state: SecretsState, node_secrets: Secrets) -> bool:
    """Whether a worker's installed certificate is expired or not yet valid; it cannot issue one."""
    if isinstance(node_secrets, ServerSecrets) or state.certificate is None:
        return False
    certificate_here = state.files[paths.CONSUL_CERTIFICATE]
    if certificate_here != node_secrets.certificate.reveal():
        return False
    return state.certificate.validity(state.now) != "in date"


def _certificate_changes(
    spec: NodeSpec, state: SecretsState, loaded: LoadedSecrets
) -> list[WriteSecret | IssueCertificate]:
    """Return the writes of the CAs and of this node's certificate, which a server issues itself."""
    changes: list[WriteSecret | IssueCertificate] = []
    node_secrets = loaded.secrets
    authorities = "".join(node_secrets.authorities)
    if state.files[paths.CONSUL_AUTHORITIES] != authorities:
        changes.append(WriteSecret(paths.CONSUL_AUTHORITIES, Secret(authorities)))
    if isinstance(node_secrets, WorkerSecrets):
        certificate = node_secrets.certificate
        if state.files[paths.CONSUL_CERTIFICATE] != certificate.reveal():
            changes.append(WriteSecret(paths.CONSUL_CERTIFICATE, certificate))
        return changes

    names = certificate_names(spec, state.hostname)
    lifetime_s = spec.consul.certificate_lifetime_s
    reason = _reason_to_issue(state, names, lifetime_s, loaded.authorities[0])
    if reason:
        changes.append(
            IssueCertificate(
                paths.CONSUL_CERTIFICATE,
                seed=node_secrets.seeds("ca")[0],
                authority=node_secrets.authorities[0],
                names=names,
                lifetime_s=lifetime_s,
                reason=reason,
            )
        )
    return changes


def certificate_names(spec: NodeSpec, hostname: str) -> tuple[str, ...]:
    """Return the DNS names in a server's certificate, first the one that all servers share.

    Consul's clients require that name (`verify_server_hostname`), and no worker's certificate has
    it.
    """
    server = f"server.{spec.datacenter}.{spec.domain}"
    return server, f"{hostname}.{server}"


def _reason_to_issue(
    state: SecretsState, names: tuple[str, ...], lifetime_s: int, authority: Certificate
) -> str:
    """Return why this server needs a new certificate; "" if it does not."""
    if state.certificate is None:
        return "there is none"
    if state.certificate.names != names:
        return "the current one is for another server"
    if not state.is_signed_by_current_ca:
        return "the current one is from another CA"
    return reason_to_renew(state.certificate, state.now, lifetime_s, authority)


def reason_to_renew(
    certificate: Certificate, now: float, lifetime_s: float, authority: Certificate
) -> str:
    """Return, for the log, why a certificate's validity period calls for a new one; else ""."""
    validity = certificate.validity(now, lifetime_s, authority)
    if validity == "not valid yet":
        return "the current one is not valid yet"
    if validity == "due for renewal":
        return "half of the old one's lifetime is over"
    return ""


def _key_changes(
    state: SecretsState, loaded: LoadedSecrets, own_tokens: NodeTokens
) -> list[WriteSecret]:
    """Return the writes of Consul's gossip key and tokens, and of this program's `TokensFile`."""
    keys = loaded.keys
    node_token = cluster_secrets.own_token(keys, own_tokens, state.hostname)
    acl_tokens = {"agent_master": own_tokens.recovery.reveal()}
    if node_token:
        acl_tokens["agent"] = node_token.reveal()
    if keys.server_token:
        acl_tokens["master"] = keys.server_token.reveal()
    for_consul = {
        "encrypt": keys.gossip[0].reveal(),
        "acl": {"tokens": acl_tokens},
    }
    token_in_use = node_token or keys.enrolment
    for_program = TokensFile(
        recovery=own_tokens.recovery.reveal(),
        token=token_in_use.reveal(),
        agent=node_token.reveal() if node_token else "",
        serial=loaded.secrets.serial,
    )
    contents = {
        paths.CONSUL_KEYS: for_consul,
        paths.CONSUL_TOKENS: json_records.to_json(for_program),
    }
    changes = []
    for path, content in contents.items():
        text = json.dumps(content, indent=1) + "\n"
        if path == paths.CONSUL_KEYS:
            text = consul_config.keys_for_version(text, state.consul_version)
        if state.files[path] != text:
            changes.append(WriteSecret(path, Secret(text)))
    return changes


def _has_our_key(keyring: str, keys: DerivedKeys) -> bool:
    """Whether Consul's keyring holds one of our gossip keys; True if the file is damaged."""
    try:
        known_keys = json_text.parse(keyring)
    except ValueError:
        return True  # Consul itself reports what is wrong with it
    if not isinstance(known_keys, list):
        return True
    return any(key.reveal() in known_keys for key in keys.gossip)


def _block_on_other_keyring(spec: NodeSpec, state: SecretsState) -> Plan:
    """Block because Consul's keyring, which takes precedence, lacks the configured gossip key.

    If Consul reaches the cluster, the keyring is the right one, and this node would drop out of the
    cluster without it.
    """
    source = "a server that is in the cluster" if spec.is_server else "newer user-data for workers"
    install_secrets = f"use secrets.json from {source}: nodeagent install --secrets FILE"
    if state.reaches_cluster:
        return block(
            f"the gossip key of {paths.SECRETS} is not this cluster's: Consul reaches the cluster "
            f"with the one in {paths.CONSUL_KEYRING}",
            fix=install_secrets,
            code="other-gossip-key",
        )
    stop = f"systemctl stop {paths.AGENT_UNIT} {paths.CONSUL_UNIT}"
    if spec.consul.runtime == "container":
        docker = f"docker --host unix://{paths.SYSTEM_ENGINE_SOCKET}"
        stop = f"systemctl stop {paths.AGENT_UNIT} && {docker} stop {consul_config.CONTAINER}"
    move_keyring = f"mv {paths.CONSUL_KEYRING} {paths.CONSUL_KEYRING}.old"
    return block(
        f"Consul keeps other gossip keys in {paths.CONSUL_KEYRING} than the one in "
        f"{paths.SECRETS}, and uses them first",
        fix=f"{install_secrets}; if this stays, the key was rotated while this node was away: "
        f"{stop} && {move_keyring} && systemctl start {paths.AGENT_UNIT}",
        code="other-gossip-key",
    )


def _block_on_invalid_certificate(subject: str, certificate: Certificate, now: float) -> Plan:
    """Block on a certificate that came with secrets.json, and that this node cannot renew."""
    subject = f"{subject} in {paths.SECRETS}"
    if certificate.validity(now) == "not valid yet":
        return block_until_valid(subject, certificate, now)
    days = (now - certificate.not_after) / DAY_S
    return block(
        f"{subject} expired {days:.0f} days ago, by this machine's clock",
        fix="date; if it is right, use the secrets of a server that is in the cluster",
        code="certificate-invalid",
    )


def block_until_valid(subject: str, certificate: Certificate, now: float) -> Plan:
    """Block on a certificate that is not valid yet: a clock is wrong, most likely this machine's.

    A new certificate is valid on clocks that are up to an hour behind the issuer's.
    """
    hours = (certificate.not_before - now) / 3600
    return block(
        f"{subject} is not valid yet, for another {hours:.1f} hours, by this machine's clock",
        fix=safe("date; timedatectl set-ntp true"),
        code="certificate-invalid",
    )


def _describe_time_left(state: SecretsState) -> str:
    """Return the step's summary: the certificate's remaining validity."""
    assert state.certificate is not None
    left_s = state.certificate.not_after - state.now
    unit = "minutes"
    count = left_s // 60
    if left_s >= 2 * DAY_S:
        unit = "days"
        count = left_s // DAY_S
    elif left_s >= 2 * 3600:
        unit = "hours"
        count = left_s // 3600
    return f"certificate valid for {count:.0f} more {unit}"


STEP = Step("secrets", requires=("identity",), observe=observe, diff=diff)
