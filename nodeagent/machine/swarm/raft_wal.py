"""Reads a running manager's Raft state below `<data-root>/swarm`, and writes it for a new one.

For `recover`, it also rewrites a stopped manager's log with a new address or pins, and renews
its certificate.

The Swarm's state is its newest snapshot plus the later entries of the write-ahead log (WAL). Each
entry is one transaction, so wherever reading stops, the result is a state that the Swarm has had.

The formats are etcd's (server/storage/wal, server/etcdserver/api/snap) with swarmkit's encryption
(manager/state/raft/storage, manager/deks.go). docs/decisions.md#cluster-backups explains why the
files are not simply copied. All functions raise OSError and ValueError.
"""

from __future__ import annotations

import base64
import contextlib
import datetime
import functools
import re
import secrets
import shutil
import string
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from nodeagent.machine.linux.files import replacing
from nodeagent.machine.model import LogEnd, Pin, SnapshotCondition, SwarmFiles
from nodeagent.machine.pki.certificate import BACKDATE_S
from nodeagent.machine.pki.seeds import CURVE
from nodeagent.machine.swarm import protobuf
from nodeagent.machine.swarm.raft_snapshots import KEY, MAX_UNSPLIT_BYTES, SNAPSHOTS, newest_file
from nodeagent.machine.swarm.raft_store import SwarmStore
from nodeagent.machine.volumes.directories import exchange

_WAL = Path("raft/wal-v3-encrypted")
_CERTIFICATE = Path("certificates/swarm-node.crt")
_AUTHORITY = Path("certificates/swarm-root-ca.crt")
_MANAGERS = Path("state.json")  # the managers that the Engine knows

_METADATA, _ENTRY, _STATE, _CRC, _SNAPSHOT = 1, 2, 3, 4, 5  # types of the log's records
_PLAIN, _SECRETBOX = 0, 1  # `MaybeEncryptedRecord.Algorithm`
_LENGTH_BITS = 56  # of a frame's first eight bytes; the higher bits count its padding
_MAX_RECORD_BYTES = 1 << 27  # swarmkit's transactions have 1.5 MB at most
_REQUEST_BYTES = 1_000_000  # of the transactions that are written here
_CERTIFICATE_LIFETIME = datetime.timedelta(days=90)  # swarmkit's default; the Engine renews it
_NODE_ID_CHARACTERS = 25


def read(directory: Path, unlock_key: str) -> SwarmStore:
    """Return the Swarm's state; `unlock_key` is "" without autolock.

    It can fail while the manager is writing a new snapshot or an entry.
    """
    keys = _wal_keys((directory / KEY).read_text("ascii"), unlock_key)
    store = _newest_snapshot(directory, keys)
    entries: list[bytes] = []
    for entry in _read_wal_entries(directory, store.index):
        position = protobuf.int_field(entry, 3) - store.index - 1
        if position > len(entries):
            raise ValueError("entries are missing from it")
        # A repeated index is from a new leader, and overwrites all entries from there on.
        del entries[max(position, 0) :]
        if position >= 0:
            entries.append(entry)
    for entry in entries:
        is_membership_change = protobuf.int_field(entry, 1) != 0
        if not is_membership_change:
            store.apply(_decrypt(protobuf.bytes_field(entry, 4), keys))
    if entries:
        store.index = protobuf.int_field(entries[-1], 3)
        store.term = protobuf.int_field(entries[-1], 2)
    return store


class SnapshotReader:
    """The part of `raft_snapshots.SnapshotChecker` that runs in a helper process."""

    def condition(
        self, directory: Path, file: Path, unlock_key: str, *, is_written: bool
    ) -> SnapshotCondition:
        """Judge a snapshot; `is_written` means that the Engine cannot still be writing it."""
        try:
            stored = file.read_bytes()
            # After the snapshot: during a rotation, its key is stored before it is.
            keys = _wal_keys((directory / KEY).read_text("ascii"), unlock_key)
        except (OSError, ValueError):
            return "unknown"
        if not keys or newest_file(directory) != file:  # a demotion, or a rotation, has ended
            return "unknown"
        snapshot = b""
        with contextlib.suppress(ValueError):
            snapshot = protobuf.bytes_field(stored, 2)
        if not snapshot:
            return "unreadable" if is_written else "unknown"
        try:
            record = protobuf.bytes_field(snapshot, 1)
            if protobuf.int_field(record, 1) > _SECRETBOX:
                return "unknown"
            content = _decrypt(record, keys)
        except ValueError:
            return "unreadable"
        with contextlib.suppress(ValueError):
            if protobuf.int_field(content, 1):  # `Snapshot.Version`, of a newer Engine
                return "unknown"
            if protobuf.bytes_field(content, 3, 5):  # `StoreSnapshot.Clusters`
                return "intact"
        return "incomplete"


def _wal_keys(key_file: str, unlock_key: str) -> list[bytes]:
    """Return the WAL's encryption keys; there are two while the manager rotates them."""
    outer_keys = []
    if unlock_key:
        outer_keys.append(base64.b64decode(unlock_key.removeprefix("SWMKEY-1-") + "=="))
    headers = re.findall(r"^raft-dek(?:-pending)?: (\S+)$", key_file, re.MULTILINE)
    return [_decrypt(base64.b64decode(header), outer_keys) for header in headers]


def _decrypt(record: bytes, keys: Sequence[bytes]) -> bytes:
    algorithm = protobuf.int_field(record, 1)
    data = protobuf.bytes_field(record, 2)
    if algorithm == _PLAIN:
        return data
    if algorithm != _SECRETBOX:
        raise ValueError("it is encrypted for FIPS mode, which nodeagent cannot read")
    for key in keys:
        try:
            return SecretBox(key).decrypt(data, protobuf.bytes_field(record, 3))
        except CryptoError:
            continue
    raise ValueError("a part of it cannot be decrypted")


def _newest_snapshot(directory: Path, keys: Sequence[bytes]) -> SwarmStore:
    file = newest_file(directory)
    if file is None:
        return SwarmStore()
    snapshot = protobuf.bytes_field(file.read_bytes(), 2)
    content = _decrypt(protobuf.bytes_field(snapshot, 1), keys)
    index, term = protobuf.int_field(snapshot, 2, 2), protobuf.int_field(snapshot, 2, 3)
    return SwarmStore.parse(index, term, protobuf.bytes_field(content, 3))


def _read_wal_entries(directory: Path, after_index: int) -> Iterator[bytes]:
    """Yield the entries of those WAL files that have entries after an index."""
    files = sorted((directory / _WAL).glob("*.wal"))  # NUMBER-FIRST_INDEX.wal
    while len(files) > 1 and int(files[1].stem.partition("-")[2], 16) <= after_index:
        del files[0]
    for path in files:
        for record in _read_wal_records(path):
            if protobuf.int_field(record, 1) == _ENTRY:
                yield protobuf.bytes_field(record, 3)


def _read_wal_records(path: Path) -> Iterator[bytes]:
    """Yield the records of a WAL file, up to the zeros that it was preallocated with."""
    with path.open("rb") as file:
        while frame := int.from_bytes(file.read(8), "little"):
            size = frame & ((1 << _LENGTH_BITS) - 1)
            if size > _MAX_RECORD_BYTES:
                raise ValueError(f"{path.name} is damaged")
            yield file.read(size)
            file.read(frame >> _LENGTH_BITS & 7)


def write(directory: Path, store: SwarmStore, endpoint: str) -> None:
    """Write the files of a new manager at `endpoint` (ip:port), the only one of its Swarm.

    Files from an earlier call are replaced.
    """
    characters = string.ascii_lowercase + string.digits
    node_id = "".join(secrets.choice(characters) for _ in range(_NODE_ID_CHARACTERS))
    store = store.with_manager(node_id, int(time.time())).with_lamport_clock_advanced()
    wal_key = secrets.token_bytes(SecretBox.KEY_SIZE)
    key = ec.generate_private_key(CURVE)
    valid_from = _now() - datetime.timedelta(seconds=BACKDATE_S)
    unencrypted = (serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    key_pem = key.private_bytes(serialization.Encoding.PEM, *unencrypted)
    header = base64.b64encode(protobuf.message((2, wal_key)))
    first_line, _, rest = key_pem.partition(b"\n")
    files = {
        **_log_files(store, node_id, endpoint, wal_key),
        _AUTHORITY: store.authority[0],
        _CERTIFICATE: _manager_certificate(store, node_id, key.public_key(), valid_from),
        KEY: b"%s\nkek-version: 0\nraft-dek: %s\n\n%s" % (first_line, header, rest),
    }
    for name in ("certificates", "raft"):
        if (directory / name).exists():
            shutil.rmtree(directory / name)
        (directory / name).mkdir(0o700, parents=True)
    (directory / _MANAGERS).unlink(missing_ok=True)
    _write_files(directory, files)


def describe(directory: Path) -> SwarmFiles:
    """Describe the files of a manager or a worker, as far as they can be read without a key."""
    certificate = _read_certificate(directory)
    names = {name.oid: str(name.value) for name in certificate.subject}
    log_end = None
    if snapshot := newest_file(directory):
        log_end = LogEnd(*(int(number, 16) for number in snapshot.stem.split("-")))
    snapshot_index = log_end.index if log_end else 0
    for entry in _read_wal_entries(directory, snapshot_index):
        if protobuf.int_field(entry, 3) > snapshot_index:
            log_end = LogEnd(protobuf.int_field(entry, 2), protobuf.int_field(entry, 3))
    return SwarmFiles(
        swarm_id=names.get(NameOID.ORGANIZATION_NAME, ""),
        node_id=names.get(NameOID.COMMON_NAME, ""),
        expires_at=certificate.not_valid_after_utc.timestamp(),
        log_end=log_end,
        has_autolock=b"ENCRYPTED" in (directory / KEY).read_bytes(),
    )


def rewrite(directory: Path, endpoint: str, pins: Sequence[Pin] = ()) -> None:
    """Replace a stopped manager's log, atomically, by one in which it is alone at `endpoint`."""
    wal_key = _wal_keys((directory / KEY).read_text("ascii"), "")[0]
    store = functools.reduce(SwarmStore.with_pin, pins, read(directory, ""))
    files = _log_files(store, describe(directory).node_id, endpoint, wal_key)
    staged = directory / "nodeagent-new"
    shutil.rmtree(staged, ignore_errors=True)  # of a run that was killed
    (staged / "raft").mkdir(0o700, parents=True)
    _write_files(staged, files)
    exchange(staged / "raft", directory / "raft")
    shutil.rmtree(staged)
    (directory / _MANAGERS).unlink(missing_ok=True)


def renew_certificate(directory: Path) -> None:
    """Issue a new certificate for a stopped manager's key; the Engine later renews it as usual.

    The start of its validity is unchanged, in case the clock is ahead and is corrected later.
    """
    old = _read_certificate(directory)
    node_id = describe(directory).node_id
    new = _manager_certificate(
        read(directory, ""), node_id, old.public_key(), old.not_valid_before_utc
    )
    _write_files(directory, {_CERTIFICATE: new})


def _read_certificate(directory: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate((directory / _CERTIFICATE).read_bytes())


def _write_files(directory: Path, files: Mapping[Path, bytes]) -> None:
    for path, content in files.items():
        (directory / path).parent.mkdir(0o700, exist_ok=True)
        with replacing(directory / path) as (temporary, _):
            temporary.write_bytes(content)


def _log_files(store: SwarmStore, node_id: str, endpoint: str, key: bytes) -> dict[Path, bytes]:
    """Return the snapshot and the WAL of a Raft whose only member is this node.

    Some Engines cannot send a large snapshot to another manager, so most of a large state is
    written as entries of the WAL, which are sent one by one.
    """
    requests: list[bytes] = []
    if len(store.dump()) > MAX_UNSPLIT_BYTES // 2:
        store, requests = store.as_log(_REQUEST_BYTES)
    raft_id = secrets.randbits(62) + 1
    member = protobuf.message((1, raft_id), (2, node_id.encode()), (3, endpoint.encode()))
    voters = protobuf.message((1, raft_id))
    snapshot_name = f"{store.term:016x}-{store.index:016x}.snap"
    return {
        SNAPSHOTS / snapshot_name: _encode_snapshot(store, member, voters, key),
        _WAL / f"{0:016x}-{0:016x}.wal": _encode_wal(store, requests, member, voters, key),
    }


def _encode_snapshot(store: SwarmStore, member: bytes, voters: bytes, key: bytes) -> bytes:
    content = protobuf.message((2, protobuf.message((1, member))), (3, store.dump()))
    metadata = protobuf.message((1, voters), (2, store.index), (3, store.term))
    snapshot = protobuf.message((1, _encrypt(content, key)), (2, metadata))
    return protobuf.message((1, _crc32c(snapshot)), (2, snapshot))


def _encrypt(data: bytes, key: bytes) -> bytes:
    box = SecretBox(key).encrypt(data)
    return protobuf.message((1, _SECRETBOX), (2, box.ciphertext), (3, box.nonce))


def _encode_wal(
    store: SwarmStore, requests: Sequence[bytes], member: bytes, voters: bytes, key: bytes
) -> bytes:
    """Return a WAL that refers to the snapshot, and has the requests and an empty entry after it.

    Without that entry the manager would wait 10 to 20 s before it elects itself
    (`campaignWhenAble`).
    """
    entries = [
        protobuf.message((1, 0), (2, store.term), (3, index), (4, _encrypt(request, key)))
        for index, request in enumerate((*requests, b""), store.index + 1)
    ]
    records = (
        (_CRC, b""),
        (_METADATA, member),
        (_SNAPSHOT, protobuf.message((1, 0), (2, 0))),
        (_SNAPSHOT, protobuf.message((1, store.index), (2, store.term), (3, voters))),
        *((_ENTRY, entry) for entry in entries),
        (_STATE, protobuf.message((1, store.term), (2, 0), (3, store.index + len(entries)))),
    )
    log = b""
    crc = 0
    for type_, data in records:
        crc = _crc32c(data, crc)
        record = protobuf.message((1, type_), (2, crc), (3, data))
        padding = -len(record) % 8
        frame = len(record) | ((0x80 | padding) << _LENGTH_BITS if padding else 0)
        log += frame.to_bytes(8, "little") + record + bytes(padding)
    return log


@functools.cache
def _crc_table() -> list[int]:
    table = []
    for value in range(256):
        for _ in range(8):
            value = value >> 1 ^ (0x82F63B78 if value & 1 else 0)
        table.append(value)
    return table


def _crc32c(data: bytes, crc: int = 0) -> int:
    """Return the CRC-32C of `data`, continuing from `crc` (RFC 3720, B.4)."""
    table = _crc_table()
    crc ^= 0xFFFFFFFF
    for byte in data:
        crc = table[(crc ^ byte) & 0xFF] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


def _manager_certificate(
    store: SwarmStore, node_id: str, key: CertificatePublicKeyTypes, valid_from: datetime.datetime
) -> bytes:
    """Return a certificate in PEM, as in swarmkit's ca/certificates.go."""
    authority_pem, authority_key_pem = store.authority
    if not authority_key_pem:
        raise ValueError("the Swarm has an external CA")
    authority_key = serialization.load_pem_private_key(authority_key_pem, password=None)
    if not isinstance(authority_key, (ec.EllipticCurvePrivateKey, rsa.RSAPrivateKey)):
        raise ValueError("the Swarm's CA has a key of an unknown kind")
    authority = x509.load_pem_x509_certificate(authority_pem)
    subject = (
        x509.NameAttribute(NameOID.ORGANIZATION_NAME, store.swarm_id),
        x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, "swarm-manager"),
        x509.NameAttribute(NameOID.COMMON_NAME, node_id),
    )
    names = [x509.DNSName(name) for name in ("swarm-manager", node_id, "swarm-ca")]
    uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = x509.CertificateBuilder(
        issuer_name=authority.subject,
        subject_name=x509.Name(subject),
        public_key=key,
        serial_number=x509.random_serial_number(),
        not_valid_before=valid_from,
        not_valid_after=_now() + _CERTIFICATE_LIFETIME,
    )
    builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    return builder.sign(authority_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.timezone.utc)
