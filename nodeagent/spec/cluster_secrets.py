"""The cluster key, the keys and tokens that are derived from it, and the file `secrets.json`.

A server's `secrets.json` holds the cluster key. A worker's file holds only the derived keys that it
needs to be a member. All keys that the nodes share are derived from seeds of 32 bytes, one for each
purpose (`PURPOSES`). Until a purpose is first rotated, its seed is the cluster key. During a
rotation the purpose has two seeds: the first is in use, and the second (the next or the previous
one) is accepted too.

The derivations must stay the same in every later version, or the nodes of a running cluster could
no longer communicate. tests/unit/machine/pki/test_local_pki.py pins the values.

A worker asks the servers for its own token and certificate: see `worker_requests.py`.

People copy `secrets.json` by hand, so its errors say exactly what is wrong, but never show a value.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import hashlib
import json
import re
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args

from nodeagent.core import file_limits, json_records, paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, ModesIgnored, Problem, Secret, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.input_file import STANDARD_INPUT, decode, display_name, is_zero_filled
from nodeagent.machine.model import JsonObject
from nodeagent.machine.pki.certificate import WORKER_CERTIFICATE_LIFETIME_S, Certificate
from nodeagent.machine.protocols import Files, Pki
from nodeagent.spec import document
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import Role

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


@frozen_dataclass
class DerivedKeys:
    """The keys that are derived from a node's secrets."""

    gossip: tuple[Secret, ...]  # all that are accepted; the first is in use
    enrolment: Secret
    generation: str
    server_token: Secret | None = None  # only on servers; it has all permissions in Consul


def new(pki: Pki, now: float) -> ServerSecrets:
    """Generate the secrets of a new cluster."""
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


# -- Derived keys


def gossip_key(pki: Pki, seed: Secret) -> Secret:
    """Return the key with which Consul encrypts gossip: 32 bytes in base64."""
    return _as_base64(pki.derive(seed, "gossip"))


def derive_token(pki: Pki, seed: Secret, kind: str) -> Secret:
    """Return a token for Consul in the form of a UUID; each `kind` gives a different one."""
    return _as_uuid(pki.derive(seed, kind, 16))


def token_generation(pki: Pki, seed: Secret) -> str:
    """Return a public name for the tokens that derive from `seed`."""
    return pki.derive(seed, "generation", 4).hex()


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


# -- A node's own tokens


@dataclass(frozen=True, repr=False)
class _StoredNodeTokens:
    """`NodeTokens` as stored in their file, in plain text."""

    recovery: str
    tokens: Mapping[str, str]
    in_use: str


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


# -- CAs for classic Swarm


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


# -- Reading and writing secrets.json


# New keys would not match a running cluster, so these hints do not suggest `nodeagent secrets new`.
_COPY_HINTS: Mapping[Role, str] = {
    "server": f"copy it again, from where you keep it or from {paths.SECRETS} of another server",
    "worker": (
        f"copy it again, from {paths.SECRETS} of another worker or from new user-data for workers"
    ),
}


class _InvalidSecrets(Exception):
    """One problem in the text; `path` names the key, and is "" for the text as a whole."""

    def __init__(self, path: str, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.path = path
        self.message = message
        self.hint = hint


def dump(secrets: Secrets) -> Secret:
    """Return the file's text, which `parse` reads back to the same secrets."""
    data: JsonObject = {}
    if isinstance(secrets, WorkerSecrets):
        data["gossip_key"] = secrets.gossip_key.reveal()
        data["enrolment"] = secrets.enrolment.reveal()
        data["generation"] = secrets.generation
        data["certificate"] = secrets.certificate.reveal()
    else:
        data["cluster_key"] = secrets.cluster_key.reveal()
        rotated = {}
        for purpose, seeds in secrets.rotated.items():
            rotated[purpose] = [seed.reveal() for seed in seeds]
        if rotated:
            data["rotated"] = rotated
        if secrets.rotating:
            data["rotating"] = secrets.rotating
            data["phase"] = secrets.phase
    data["authorities"] = list(secrets.authorities)
    data["serial"] = secrets.serial
    text = json.dumps(data, indent=1)
    return Secret(text + "\n")


def has_cluster_key(text: str) -> bool:
    """Whether a file's text contains the cluster key; this works even if the file is damaged."""
    return '"cluster_key"' in text


def load(file: Path, role: Role, files: Files, pki: Pki) -> Secrets:
    """Read a file with the secrets of a server or a worker; `-` is standard input.

    Raises SpecError if it is missing, accessible to other users, or invalid.
    """
    if file == STANDARD_INPUT:
        try:
            text = document.read_bytes(file, file_limits.JSON_FILE).decode(
                "utf-8", "surrogateescape"
            )
        except document.LimitError as error:
            raise error.in_file(display_name(file)) from None
        return parse(text, display_name(file), role, pki)
    if files.is_private(file):
        text = files.read(file) or ""
        return parse(text, str(file), role, pki)

    if files.exists(file):
        message = "others can read or change it; it must be a file of yours or root's with mode 600"
        hint = shell_command("chmod", "600", file)
        if file == paths.SECRETS:
            hint += f"; chown root {file}"
        if files.ignores_modes(file):
            message = ModesIgnored.CAUSE
            hint = (
                "move its directory to another file system, such as your home directory, and "
                f"there run {shell_command('chmod', '600', file.name)}"
            )
    else:
        message = "there is no such file"
        hint = (
            "nodeagent secrets new creates it for a new cluster; each server of a running one "
            f"has it, as {paths.SECRETS}"
        )
        if file == paths.SECRETS:
            hint = _COPY_HINTS[role]
    problem = Problem(str(file), None, "", message, hint)
    raise SpecError((problem,))


def parse(text: str, file: str, role: Role, pki: Pki) -> Secrets:
    """Read the secrets of a server or a worker from a text, as Files.read returns it.

    Raises SpecError, which names what is wrong and never a value. `file` is the name that the error
    gives the text.
    """
    line = None
    path = ""
    hint = _COPY_HINTS[role]
    try:
        data = _parse_object(text, role)
        secrets = _read_server_secrets(data) if role == "server" else _read_worker_secrets(data)
        _check_certificates(secrets, pki)
        return secrets
    except json.JSONDecodeError as error:
        line = error.lineno
        message = f"is not JSON: {error.msg}"
    except _InvalidSecrets as invalid:
        path = invalid.path
        message = invalid.message
        hint = invalid.hint or hint
    except document.LimitError as error:
        message = f"has {error.excess}"
    except ValueError as error:
        message = f"holds {error}"
    problem = Problem(file, line, path, message, hint)
    # `from None`, or a traceback would show the text that was being read.
    raise SpecError((problem,)) from None


def _parse_object(text: str, role: Role) -> JsonObject:
    """Return the text's JSON object; raises _InvalidSecrets if invalid or for another role."""
    try:
        data = text.encode("utf-8", "surrogateescape")  # the file's bytes
        if not data.strip():
            raise _InvalidSecrets("", "is empty")
        if is_zero_filled(data):
            raise _InvalidSecrets("", "holds only zero bytes, as a file may after a power cut")
        content = document.load_json(decode(data), file_limits.JSON_FILE)
    except UnicodeError:
        raise _InvalidSecrets("", "is not text in UTF-8 or UTF-16") from None
    if not isinstance(content, dict):
        raise _InvalidSecrets("", "holds no JSON object")
    if role == "worker" and ("cluster_key" in content or "rotated" in content):
        raise _InvalidSecrets(
            "cluster_key",
            "is the cluster's key, which no worker may have",
            "give this machine what `nodeagent user-data --role worker` writes",
        )
    if role == "server" and "cluster_key" not in content and "gossip_key" in content:
        raise _InvalidSecrets("", "holds a worker's secrets", "a server needs the cluster key")
    return content


def _read_server_secrets(data: JsonObject) -> ServerSecrets:
    """Raises _InvalidSecrets. A purpose may have two seeds only while it is being rotated."""
    _check_names(data, ServerSecrets)
    rotated = data.get("rotated", {})
    if not isinstance(rotated, dict) or set(rotated) - set(PURPOSES):
        raise _InvalidSecrets(
            "rotated", f"is not a mapping of {', '.join(PURPOSES)} to lists of keys"
        )
    secrets = ServerSecrets(
        cluster_key=_read_key("cluster_key", data.get("cluster_key")),
        authorities=_read_strings(data, "authorities"),
        rotated=_read_rotated_seeds(rotated),
        serial=_read_serial(data),
        rotating=_read_string(data, "rotating", ""),
        phase=_read_string(data, "phase", ""),
    )
    with_two_seeds = []
    for purpose in PURPOSES:
        if len(secrets.seeds(purpose)) == 2:
            with_two_seeds.append(purpose)
    expected: list[str] = []
    phases = [""]
    if secrets.rotating:
        expected = [secrets.rotating]
        phases = ["spread", "switched"]
    if with_two_seeds != expected or secrets.phase not in phases:
        raise _InvalidSecrets("rotated", "does not fit rotating and phase")
    return secrets


def _read_rotated_seeds(values_by_purpose: JsonObject) -> SeedsByPurpose:
    """Return the seeds of the purposes that have been rotated; raises _InvalidSecrets."""
    seeds_by_purpose = {}
    for purpose, values in values_by_purpose.items():
        path = f"rotated.{purpose}"
        seeds = [_read_key(path, value) for value in _read_one_or_two(path, values)]
        seeds_by_purpose[purpose] = tuple(seeds)
    return seeds_by_purpose


def _read_worker_secrets(data: JsonObject) -> WorkerSecrets:
    """Raises _InvalidSecrets. Only the serial may be missing: `for_workers` omits nothing."""
    _check_names(data, WorkerSecrets)
    return WorkerSecrets(
        gossip_key=_read_key("gossip_key", data.get("gossip_key")),
        authorities=_read_strings(data, "authorities"),
        certificate=Secret(_read_string(data, "certificate")),
        enrolment=Secret(_read_string(data, "enrolment")),
        generation=_read_string(data, "generation"),
        serial=_read_serial(data),
    )


def _check_certificates(secrets: Secrets, pki: Pki) -> None:
    """Raise _InvalidSecrets if a certificate is damaged or does not match the other secrets."""
    for authority in secrets.authorities:
        _check_readable("authorities", authority, pki)
    if isinstance(secrets, ServerSecrets):
        seeds = secrets.seeds("ca")
        is_complete = len(seeds) == len(secrets.authorities)
        are_ours = all(map(pki.matches, seeds, secrets.authorities))
        if not is_complete or not are_ours:
            raise _InvalidSecrets("authorities", "do not belong to this cluster key")
        return
    certificate = secrets.certificate.reveal()
    _check_readable("certificate", certificate, pki)
    for authority in secrets.authorities:
        if pki.is_signed(certificate, authority):
            return
    raise _InvalidSecrets("certificate", "is not signed by one of authorities")


def _check_readable(path: str, certificate: str, pki: Pki) -> None:
    try:
        pki.certificates(certificate)
    except HostError as error:
        raise _InvalidSecrets(path, f"cannot be read: {error.cause}") from None


def _check_names(data: JsonObject, cls: type) -> None:
    """Raise _InvalidSecrets for a name that is not a field of `cls`, such as a misspelt one."""
    known_names = {field.name for field in dataclasses.fields(cls)}
    for name in data:
        if name in known_names:
            continue
        # Any other name may be a misplaced secret, and is not shown.
        is_shown = re.fullmatch(r"\w{1,40}", name)
        raise _InvalidSecrets(name if is_shown else "", "unknown key")


def _read_key(path: str, value: Any) -> Secret:
    if value is None:
        raise _InvalidSecrets(path, "is missing")
    key = b""
    if isinstance(value, str):
        with contextlib.suppress(ValueError):
            key = base64.b64decode(value, validate=True)
    if len(key) != 32:
        raise _InvalidSecrets(path, "is not 32 bytes in base64")
    return Secret(value)


def _read_one_or_two(path: str, value: Any) -> list[Any]:
    """Return the list of a purpose's seeds or of the CAs: one entry, or two during a rotation."""
    if not isinstance(value, list) or not 1 <= len(value) <= 2:
        raise _InvalidSecrets(path, "is not a list of one or two")
    return value


def _read_strings(data: JsonObject, path: str) -> tuple[str, ...]:
    texts = _read_one_or_two(path, data.get(path))
    for text in texts:
        if not isinstance(text, str):
            raise _InvalidSecrets(path, "is not a list of strings")
    return tuple(texts)


def _read_string(data: JsonObject, path: str, default: str | None = None) -> str:
    """Return the string at `path`; without a default it is required and must not be empty."""
    value = data.get(path, default)
    if value is None:
        raise _InvalidSecrets(path, "is missing")
    is_required = default is None
    if not isinstance(value, str) or (is_required and not value):
        raise _InvalidSecrets(path, "is not a string")
    return value


def _read_serial(data: JsonObject) -> int:
    value = data.get("serial", 0)
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise _InvalidSecrets("serial", "is not a whole number")
    return value
