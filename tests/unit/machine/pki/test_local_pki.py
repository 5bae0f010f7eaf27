"""Keys and certificates: derivation never changes, and verifiers accept only what is intended."""

from __future__ import annotations

import base64
import datetime
import functools
import hashlib
import hmac
import random
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509 import verification

from nodeagent.core.errors import HostError, Secret
from nodeagent.machine.pki.certificate import Certificate
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets
from tests.unit.fakes import NOW

PKI = LocalPki()
DAY = 86400.0
SEED = Secret(base64.b64encode(bytes(range(32))).decode())
OTHER = Secret(base64.b64encode(bytes(range(1, 33))).decode())
AUTHORITY, OTHER_AUTHORITY = PKI.authority(SEED, NOW), PKI.authority(OTHER, NOW)
NAMES = ("server.dc1.consul", "server11.server.dc1.consul")
WORKER = ("worker.dc1.consul",)


def issue(names: tuple[str, ...] = NAMES, lifetime_s: float = 30 * DAY, now: float = NOW) -> str:
    return PKI.issue(SEED, AUTHORITY, names, lifetime_s, now).reveal()


# -- Keys derived from seeds


def hkdf(seed: Secret, info: str, size_bytes: int) -> bytes:
    """RFC 5869 by hand, without a salt."""
    key = hmac.digest(bytes(32), base64.b64decode(seed.reveal()), "sha256")
    output, block = b"", b""
    for number in range(1, size_bytes // 32 + 2):
        block = hmac.digest(key, block + info.encode() + bytes([number]), "sha256")
        output += block
    return output[:size_bytes]


@pytest.mark.parametrize("size_bytes", [4, 16, 32, 48])
@pytest.mark.parametrize("purpose", ["gossip", "ca", "server token", "generation", "Zürich"])
def test_derivation_is_that_of_rfc_5869(purpose: str, size_bytes: int) -> None:
    derived = PKI.derive(SEED, purpose, size_bytes)
    assert derived == hkdf(SEED, f"nodeagent 1 {purpose}", size_bytes)
    assert derived == PKI.derive(SEED, purpose, size_bytes)


def test_a_key_for_one_purpose_says_nothing_about_another() -> None:
    purposes = ("gossip", "ca", "server token", "enrolment token", "generation", "gossip ", "")
    derived = [PKI.derive(seed, purpose) for seed in (SEED, OTHER) for purpose in purposes]
    assert len(set(derived)) == len(derived)


def test_a_cluster_finds_its_keys_again_with_every_later_version() -> None:
    """If this value changed, so would the keys of every existing cluster."""
    kept = cluster_secrets.ServerSecrets(SEED, (AUTHORITY,), {})
    keys = cluster_secrets.derive_keys(kept, PKI)
    assert {
        "gossip": keys.gossip[0].reveal(),
        "enrolment": keys.enrolment.reveal(),
        "server": keys.server_token.reveal(),
        "generation": keys.generation,
        "ca": public_key_digest(AUTHORITY),
    } == {
        "gossip": "+lDiIbBYBCuQ9mXswiAmcI/ThIOgN6TYglT/gGMFNJk=",
        "enrolment": "a4292d07-1f76-a274-efce-cd789fa19f25",
        "server": "82f69275-72ae-192a-24b4-686052684607",
        "generation": "7695354f",
        "ca": "8348c5edaa7b5592ba7319268b50142f509ae403a050e6cbde35cd548987eec1",
    }


def public_key_digest(pem: str) -> str:
    key = x509.load_pem_x509_certificate(pem.encode()).public_key()
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    return hashlib.sha256(key.public_bytes(serialization.Encoding.DER, form)).hexdigest()


def test_a_new_seed_is_32_bytes_and_another_each_time() -> None:
    seeds = {PKI.seed().reveal() for _ in range(8)}
    assert len(seeds) == 8
    assert {len(base64.b64decode(seed, validate=True)) for seed in seeds} == {32}


# -- Certificates
#
# An independent verifier checks them (RFC 5280 and the CA/Browser Forum's rules)


def certificate(pem: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pem.encode())


def accepted(
    pem: str,
    *,
    authority: str = AUTHORITY,
    name: str = NAMES[0],
    at: float = NOW,
    through: tuple[x509.Certificate, ...] = (),
) -> bool:
    """Whether a client that trusts `authority` accepts this certificate as that of `name`."""
    policy = (
        verification.PolicyBuilder()
        .store(verification.Store([certificate(authority)]))
        .time(datetime.datetime.fromtimestamp(at, datetime.timezone.utc))
    )
    try:
        policy.build_server_verifier(x509.DNSName(name)).verify(certificate(pem), list(through))
    except verification.VerificationError:
        return False
    return True


def accepted_as_client(pem: str, *, authority: str = AUTHORITY) -> bool:
    policy = (
        verification.PolicyBuilder()
        .store(verification.Store([certificate(authority)]))
        .time(datetime.datetime.fromtimestamp(NOW, datetime.timezone.utc))
    )
    try:
        policy.build_client_verifier().verify(certificate(pem), [])
    except verification.VerificationError:
        return False
    return True


def test_a_servers_certificate_is_accepted_under_its_names_alone() -> None:
    pem = issue()
    assert all(accepted(pem, name=name) for name in NAMES)
    for name in ("server12.server.dc1.consul", "server.dc2.consul", "dc1.consul", *WORKER):
        assert not accepted(pem, name=name), name
    assert accepted_as_client(pem)
    assert PKI.certificates(pem)[0].names == NAMES


def test_a_name_may_be_longer_than_a_common_name() -> None:
    """RFC 5280 limits that one to 64; the longest domain and datacenter make a name of 253."""
    domain = ".".join(["d" * 63, "e" * 63, "f" * 13])
    names = tuple(f"{first}.{'c' * 40}.{domain}" for first in ("server", f"{'n' * 63}.server"))
    pem = issue(names)
    assert all(accepted(pem, name=name) for name in names)
    assert PKI.certificates(pem)[0].names == names
    assert PKI.certificates(pem)[0].subject == "server"
    assert accepted_as_client(issue((names[0].replace("server", "worker"),)))


def test_a_workers_certificate_is_refused_as_a_servers() -> None:
    pem = issue(WORKER)
    assert accepted_as_client(pem)
    assert not accepted(pem, name=WORKER[0]), "it may only be shown by clients"
    assert not accepted(pem)


def test_a_workers_certificate_under_a_servers_second_name_is_refused_all_the_same() -> None:
    pem = issue((*WORKER, *NAMES))
    assert not any(accepted(pem, name=name) for name in (*WORKER, *NAMES))


def test_another_clusters_ca_is_another_ca_although_it_has_the_same_name() -> None:
    pem = issue()
    assert certificate(AUTHORITY).subject == certificate(OTHER_AUTHORITY).subject
    assert not accepted(pem, authority=OTHER_AUTHORITY)
    assert not accepted_as_client(pem, authority=OTHER_AUTHORITY)
    assert PKI.is_signed(pem, AUTHORITY)
    assert not PKI.is_signed(pem, OTHER_AUTHORITY)


def test_two_cas_of_one_name_are_distinguished_by_their_identifiers() -> None:
    """Otherwise, if OpenSSL trusts both CAs, it uses the first and rejects the signature."""
    kind = x509.AuthorityKeyIdentifier
    identifier = certificate(issue()).extensions.get_extension_for_class(kind).value.key_identifier
    identifiers = [
        certificate(pem).extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest
        for pem in (AUTHORITY, OTHER_AUTHORITY)
    ]
    assert identifier == identifiers[0] != identifiers[1]


def test_nobody_makes_certificates_with_one_of_the_cas() -> None:
    """Neither a server's certificate nor a CA below the CA can sign another."""
    authority = certificate(AUTHORITY)
    number = int.from_bytes(hkdf(SEED, "nodeagent 1 ca", 48), "big")
    order = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551  # of P-256
    ca_key = ec.derive_private_key(number % (order - 1) + 1, ec.SECP256R1())
    assert ca_key.public_key() == authority.public_key(), "or this test says nothing"
    key = ec.generate_private_key(ec.SECP256R1())
    below = (
        base(x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "below")]), authority, key)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), False
        )
        .add_extension(usage_of(authority), True)
        .sign(ca_key, hashes.SHA256())
    )
    forged = leaf_by(below, key)
    assert accepted(forged, authority=pem_of(below)), "it is a good certificate but for its CA"
    assert not accepted(forged, through=(below,))
    server = issue()
    server_key = serialization.load_pem_private_key(server.encode(), None)
    assert isinstance(server_key, ec.EllipticCurvePrivateKey)
    assert not accepted(leaf_by(certificate(server), server_key), through=(certificate(server),))


def base(
    subject: x509.Name, issuer: x509.Certificate, key: ec.EllipticCurvePrivateKey
) -> x509.CertificateBuilder:
    day = datetime.timedelta(days=1)
    now = datetime.datetime.fromtimestamp(NOW, datetime.timezone.utc)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.subject)
        .public_key(key.public_key())
        .serial_number(7)
        .not_valid_before(now - day)
        .not_valid_after(now + day)
    )


def usage_of(authority: x509.Certificate) -> x509.KeyUsage:
    return authority.extensions.get_extension_for_class(x509.KeyUsage).value


def leaf_by(issuer: x509.Certificate, issuer_key: ec.EllipticCurvePrivateKey) -> str:
    """Return a server certificate from that issuer, which is valid in all other respects."""
    public = issuer_key.public_key()
    real = certificate(issue())
    builder = base(real.subject, issuer, ec.generate_private_key(ec.SECP256R1()))
    for extension in real.extensions:
        if not isinstance(extension.value, x509.AuthorityKeyIdentifier):
            builder = builder.add_extension(extension.value, extension.critical)
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(public)
    return pem_of(builder.add_extension(identifier, False).sign(issuer_key, hashes.SHA256()))


def pem_of(issued: x509.Certificate) -> str:
    return issued.public_bytes(serialization.Encoding.PEM).decode()


@pytest.mark.parametrize(
    ("at", "is_good"),
    [
        pytest.param(NOW - 3601, False, id="more-than-an-hour-before"),
        pytest.param(NOW - 3599, True, id="on-a-machine-an-hour-behind"),
        pytest.param(NOW + 30 * DAY - 1, True, id="to-its-last-second"),
        pytest.param(NOW + 30 * DAY + 1, False, id="not-afterwards"),
    ],
)
def test_a_certificate_is_good_for_its_lifetime_and_an_hour_before(
    at: float, is_good: bool
) -> None:
    assert accepted(issue(), at=at) == is_good


def test_no_certificate_outlives_its_ca() -> None:
    [ca] = PKI.certificates(AUTHORITY)
    assert ca.not_after == NOW + 20 * 365 * DAY
    late = issue(now=ca.not_after - DAY)
    assert PKI.certificates(late)[0].not_after == ca.not_after
    assert PKI.certificates(issue())[0].not_after == NOW + 30 * DAY


TEN_DAYS = Certificate(names=(), not_before=0.0, not_after=10 * DAY)
LONGER = Certificate(names=(), not_before=0.0, not_after=20 * DAY)


@pytest.mark.parametrize(
    ("now", "lifetime_s", "authority", "validity"),
    [
        pytest.param(-1.0, 0.0, None, "not valid yet", id="a-second-early"),
        pytest.param(0.0, 0.0, None, "in date", id="its-first-second"),
        pytest.param(10 * DAY, 0.0, None, "in date", id="its-last-second"),
        pytest.param(10 * DAY + 1, 0.0, None, "expired", id="a-second-late"),
        pytest.param(-1.0, 30 * DAY, LONGER, "not valid yet", id="too-early-to-renew-it"),
        pytest.param(5 * DAY, 10 * DAY, LONGER, "in date", id="half-of-its-time-is-left"),
        pytest.param(5 * DAY + 1, 10 * DAY, LONGER, "due for renewal", id="less-than-half-is-left"),
        pytest.param(11 * DAY, 10 * DAY, LONGER, "due for renewal", id="expired-and-renewable"),
        pytest.param(9 * DAY, 10 * DAY, TEN_DAYS, "in date", id="it-ends-with-its-ca"),
        pytest.param(11 * DAY, 10 * DAY, TEN_DAYS, "expired", id="its-ca-has-ended-too"),
    ],
)
def test_a_certificates_validity_follows_from_its_lifetime_and_its_ca(
    now: float, lifetime_s: float, authority: Certificate | None, validity: str
) -> None:
    assert TEN_DAYS.validity(now, lifetime_s, authority) == validity


def test_every_certificate_has_a_key_of_its_own() -> None:
    first, second = issue(), issue()
    assert public_key_digest(first) != public_key_digest(second)
    assert certificate(first).serial_number != certificate(second).serial_number
    key = serialization.load_pem_private_key(first.encode(), None)
    assert key.public_key() == certificate(first).public_key()


def test_a_ca_belongs_to_its_seed_whenever_its_certificate_was_made() -> None:
    again = PKI.authority(SEED, NOW + DAY)
    assert PKI.matches(SEED, AUTHORITY)
    assert PKI.matches(SEED, again)
    assert not PKI.matches(OTHER, AUTHORITY)
    assert accepted(issue(), authority=again, at=NOW + DAY)


def test_a_certificate_is_not_signed_by_a_certificate_that_is_no_ca() -> None:
    server = issue()
    key = serialization.load_pem_private_key(server.encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    assert not PKI.is_signed(leaf_by(certificate(server), key), AUTHORITY)


@pytest.mark.parametrize(
    "pem",
    [
        "",
        "junk",
        "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
        issue().split("-----END CERTIFICATE-----")[0],
        issue().partition("-----END CERTIFICATE-----\n")[2],
    ],
    ids=["empty", "junk", "frame-around-nothing", "cut-in-the-middle", "the-key-alone"],
)
def test_what_is_no_certificate_is_an_error_that_shows_nothing_of_it(pem: str) -> None:
    with pytest.raises(HostError) as caught:
        PKI.certificates(pem)
    assert str(caught.value) == "could not read a certificate: it is not one in PEM form"


@pytest.mark.filterwarnings("ignore:Parsed a serial number")  # it comes to that too
def test_a_certificate_that_was_damaged_anywhere_is_read_or_is_that_same_error() -> None:
    """Nothing else escapes, whatever it is compared with afterwards."""
    chance, refused = random.Random(2016), 0
    raw = certificate(AUTHORITY).public_bytes(serialization.Encoding.DER)
    for number in range(2000):
        damaged = bytearray(raw)
        # The version's number, which the library reads late, is one byte of some 400.
        damaged[chance.randrange(len(raw)) if number % 20 else raw.index(b"\xa0\x03") + 4] ^= (
            1 << chance.randrange(8)
        )
        text = base64.encodebytes(bytes(damaged)).decode()
        pem = f"-----BEGIN CERTIFICATE-----\n{text}-----END CERTIFICATE-----\n"
        try:
            PKI.certificates(pem)
        except HostError:
            refused += 1
        else:
            PKI.is_signed(issue_once(), pem)
            PKI.is_signed(pem, AUTHORITY)
            PKI.matches(SEED, pem)
    assert refused > 200


@functools.cache
def issue_once() -> str:
    return issue()


# -- Encryption for the servers


@pytest.mark.parametrize("text", ["", "token", "Zürich → 東京 \0", "x" * 10_000])
def test_only_the_holder_of_the_cas_seed_reads_what_is_sealed_for_it(text: str) -> None:
    first, second = (PKI.seal(AUTHORITY, Secret(text)) for _ in range(2))
    assert first != second, "nobody sees that two are the same"
    for sealed in (first, second):
        assert PKI.unseal(SEED, sealed) == Secret(text)
        assert PKI.unseal(OTHER, sealed) is None


def test_a_sealed_text_that_was_altered_anywhere_is_refused() -> None:
    raw = base64.b64decode(PKI.seal(AUTHORITY, Secret("token")))
    for position in range(len(raw)):
        for bit in (0, 7):
            changed = bytearray(raw)
            changed[position] ^= 1 << bit
            assert PKI.unseal(SEED, base64.b64encode(changed).decode()) is None, position
        assert PKI.unseal(SEED, base64.b64encode(raw[:position]).decode()) is None, position
    assert PKI.unseal(SEED, base64.b64encode(raw + b"\0").decode()) is None
    assert PKI.unseal(SEED, base64.b64encode(raw).decode()) == Secret("token")


@pytest.mark.parametrize(
    "sealed", ["", "====", "A", "Zürich", "\0", "not base64!", "A" * 100_000, "BA" * 60]
)
def test_junk_is_refused_as_a_sealed_text(sealed: str) -> None:
    assert PKI.unseal(SEED, sealed) is None


def test_bytes_of_any_kind_are_refused_as_a_sealed_text() -> None:
    chance = random.Random(2016)
    for _ in range(300):
        raw = b"\x04" * chance.randint(0, 1) + chance.randbytes(chance.randint(0, 150))
        assert PKI.unseal(SEED, base64.b64encode(raw).decode()) is None


# -- Signing requests of Engines

ADDRESSES = ("10.10.0.11", "127.0.0.1")
KEPT = cluster_secrets.ServerSecrets(SEED, (AUTHORITY,), {})
[(ENGINE_SEED, ENGINE_AUTHORITY)] = cluster_secrets.engine_authorities(KEPT, PKI)


def csr_of(request_and_key: Secret) -> str:
    [text] = cluster_secrets.pem_blocks(request_and_key.reveal(), "CERTIFICATE REQUEST")
    return text


def signed(request: str, address: str = "10.10.0.21") -> str:
    about = (request, ("worker21",), (address,))
    return PKI.sign(ENGINE_SEED, ENGINE_AUTHORITY, *about, 365 * DAY, NOW)


def uses(pem: str) -> set[str]:
    kind = x509.ExtendedKeyUsage
    extension = certificate(pem).extensions.get_extension_for_class(kind).value
    return {use._name for use in extension}


def test_every_server_makes_the_same_ca_for_engines_to_the_byte() -> None:
    again = cluster_secrets.engine_authorities(
        cluster_secrets.ServerSecrets(SEED, (AUTHORITY,), {}), LocalPki()
    )
    assert again == ((ENGINE_SEED, ENGINE_AUTHORITY),)
    [about] = PKI.certificates(ENGINE_AUTHORITY)
    [cluster] = PKI.certificates(AUTHORITY)
    assert about.subject == about.issuer == f"nodeagent engine CA {cluster.key_id}"
    assert cluster.not_before - about.not_before == 3600
    assert cluster.not_after - about.not_after == 3600
    assert certificate(ENGINE_AUTHORITY).serial_number.bit_length() < 160


def test_a_cluster_finds_its_ca_for_engines_again_with_every_later_version() -> None:
    digest = public_key_digest(ENGINE_AUTHORITY)
    assert digest == "74bb3f0409f5a2a38de68116e0a9f7934294bd8ee1228097df754f30ef9e6e5a"


def test_the_ca_for_engines_is_none_of_the_clusters() -> None:
    assert not PKI.matches(SEED, ENGINE_AUTHORITY)
    assert PKI.matches(ENGINE_SEED, ENGINE_AUTHORITY)
    for pem in (issue(), issue(WORKER)):
        assert not PKI.is_signed(pem, ENGINE_AUTHORITY)
        assert not accepted_as_client(pem, authority=ENGINE_AUTHORITY)
    port = PKI.issue(ENGINE_SEED, ENGINE_AUTHORITY, ("a",), DAY, NOW, ADDRESSES).reveal()
    assert PKI.is_signed(port, ENGINE_AUTHORITY)
    assert not PKI.is_signed(port, AUTHORITY)
    assert not accepted_as_client(port)


def test_a_certificate_with_addresses_is_for_both_sides_and_a_requested_one_for_servers() -> None:
    mine = PKI.issue(ENGINE_SEED, ENGINE_AUTHORITY, ("server11",), DAY, NOW, ADDRESSES).reveal()
    assert uses(mine) == {"clientAuth", "serverAuth"}
    assert PKI.certificates(mine)[0].addresses == ADDRESSES
    theirs = signed(csr_of(PKI.request("x")))
    assert uses(theirs) == {"serverAuth"}
    assert not accepted_as_client(theirs, authority=ENGINE_AUTHORITY)


def test_nothing_but_the_key_is_taken_from_a_request() -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    server_name = x509.SubjectAlternativeName([x509.DNSName("server.dc1.consul")])
    request = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "server11")]))
        .add_extension(server_name, False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), True)
        .sign(key, hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
        .decode()
    )
    assert PKI.is_request(request)
    issued = certificate(signed(request))
    assert issued.public_key() == key.public_key()
    [about] = PKI.certificates(signed(request))
    assert (about.subject, about.names, about.addresses) == (
        *("worker21", ("worker21",)),
        ("10.10.0.21",),
    )
    limits = issued.extensions.get_extension_for_class(x509.BasicConstraints).value
    assert not limits.ca


def of_another_kind(key: Any) -> str:
    """A request by a key of a kind that we do not sign for."""
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "x")])
    builder = x509.CertificateSigningRequestBuilder().subject_name(name)
    signed_ = builder.sign(key, hashes.SHA256())
    return signed_.public_bytes(serialization.Encoding.PEM).decode()


@pytest.mark.parametrize(
    "text",
    [
        "",
        "junk",
        "\udc80",
        "-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n",
        AUTHORITY,
        of_another_kind(rsa.generate_private_key(65537, 2048)),
        of_another_kind(ec.generate_private_key(ec.SECP384R1())),
    ],
    ids=["empty", "junk", "no-text", "a-frame", "a-certificate", "rsa", "another-curve"],
)
def test_a_foreign_signing_request_is_refused(text: str) -> None:
    assert not PKI.is_request(text)


def test_a_request_that_was_damaged_anywhere_is_refused_or_is_right() -> None:
    """Its signature says that it is by who has the key; nothing else escapes."""
    chance, refused = random.Random(2016), 0
    request = x509.load_pem_x509_csr(csr_of(PKI.request("worker21")).encode())
    raw = request.public_bytes(serialization.Encoding.DER)
    for _ in range(1000):
        damaged = bytearray(raw)
        damaged[chance.randrange(len(raw))] ^= 1 << chance.randrange(8)
        text = base64.encodebytes(bytes(damaged)).decode()
        pem = f"-----BEGIN CERTIFICATE REQUEST-----\n{text}-----END CERTIFICATE REQUEST-----\n"
        if PKI.is_request(pem):
            signed(pem)
        else:
            refused += 1
    assert refused > 950


def test_a_certificate_and_its_key_belong_together() -> None:
    mine, other = issue(), issue()
    [pem], [key] = (
        cluster_secrets.pem_blocks(mine, "CERTIFICATE"),
        cluster_secrets.pem_blocks(mine, "PRIVATE KEY"),
    )
    [strange] = cluster_secrets.pem_blocks(other, "PRIVATE KEY")
    assert PKI.is_pair(pem + key)
    assert PKI.is_pair(key + pem)
    for text in ("", "junk", pem, key, pem + strange, pem + key[:80], "\udc80"):
        assert not PKI.is_pair(text), text


def test_each_signing_request_has_its_own_key() -> None:
    requests = [PKI.request("x").reveal() for _ in range(2)]
    keys = {cluster_secrets.pem_blocks(text, "PRIVATE KEY")[0] for text in requests}
    assert len(keys) == 2
    pem = signed(csr_of(Secret(requests[0])))
    assert PKI.is_pair(pem + cluster_secrets.pem_blocks(requests[0], "PRIVATE KEY")[0])
    assert not PKI.is_pair(pem + cluster_secrets.pem_blocks(requests[1], "PRIVATE KEY")[0])
