"""Implements `Pki`, keys and certificates, with the `cryptography` library.

For keys that several nodes share, only a seed of 32 bytes is stored: HKDF derives any number of
keys from it. So every server has the CA's private key without a file for it, and can issue
certificates independently. Keys that belong to one node are random.

Derived keys and the CA's certificate have to be the same, byte for byte, on every node and in every
later version. So their inputs must never change: the curve, the names of purposes, and the order of
extensions.
"""

from __future__ import annotations

import base64
import datetime
import hashlib
import ipaddress

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from nodeagent.core.errors import HostError, Secret
from nodeagent.machine.pki.certificate import BACKDATE_S, CA_LIFETIME_S, Certificate
from nodeagent.machine.pki.seeds import CURVE, SEALING, SeedKeys

MAX_COMMON_NAME_CHARACTERS = 64  # RFC 5280, appendix A.1: ub-common-name
_PEM = serialization.Encoding.PEM
_PARSE_ERRORS = (  # raised by the library for a damaged certificate, request or key
    ValueError,
    UnsupportedAlgorithm,
    KeyError,  # of cryptography 48, for a name with an unknown type of string
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)


class LocalPki(SeedKeys):
    """Performs the cryptography. Its only external input is the system's source of randomness.

    Certificates and signing requests are PEM texts, and times are seconds since 1970. `Pki` in
    machine/protocols.py documents the methods.
    """

    # -- Certificate authority

    def authority(self, seed: Secret, now: float, name: str = "nodeagent cluster CA") -> str:
        key = self._authority_key(seed)
        public_key = key.public_key()
        subject = _x509_name(name)
        # The serial number is derived too, because a random one would differ between servers.
        # Adding 1 keeps it positive, and 16 bytes are below the limit of 20 (RFC 5280, 4.1.2.2).
        serial_bytes = self.derive(seed, "serial", 16)
        serial = int.from_bytes(serial_bytes, "big") + 1
        end = _utc_time(now) + datetime.timedelta(seconds=CA_LIFETIME_S)
        constraints = x509.BasicConstraints(ca=True, path_length=0)
        # OpenSSL uses this to distinguish two CAs of the same name during a rotation.
        key_id = x509.SubjectKeyIdentifier.from_public_key(public_key)
        builder = (
            _base_builder(subject, subject, public_key, end, now)
            .serial_number(serial)
            .add_extension(constraints, critical=True)
            .add_extension(key_id, critical=False)
            .add_extension(_key_usage(signs_certificates=True), critical=True)
        )
        return _sign_to_pem(builder, key)

    def matches(self, seed: Secret, authority: str) -> bool:
        key = self._authority_key(seed)
        return _load_certificate(authority).public_key() == key.public_key()

    # -- Issuing certificates

    def issue(
        self,
        seed: Secret,
        authority: str,
        names: tuple[str, ...],
        lifetime_s: float,
        now: float,
        addresses: tuple[str, ...] = (),
    ) -> Secret:
        key = ec.generate_private_key(CURVE)
        # The workers' certificate has no addresses and no server name, so it cannot be used to
        # impersonate a Consul server.
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if addresses or names[0].startswith("server."):
            uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
        certificate = self._certify(
            seed,
            authority,
            key=key.public_key(),
            names=names,
            addresses=addresses,
            uses=uses,
            lifetime_s=lifetime_s,
            now=now,
        )
        return Secret(certificate + _private_pem(key))

    def request(self, name: str) -> Secret:
        key = ec.generate_private_key(CURVE)
        builder = x509.CertificateSigningRequestBuilder().subject_name(_x509_name(name))
        request = builder.sign(key, hashes.SHA256())
        request_pem = request.public_bytes(_PEM).decode()
        return Secret(_private_pem(key) + request_pem)

    def is_request(self, text: str) -> bool:
        try:
            request = x509.load_pem_x509_csr(text.encode())
            key = request.public_key()
            if not isinstance(key, ec.EllipticCurvePublicKey):
                return False
            # It must be signed with the key that it is for.
            return key.curve.name == CURVE.name and request.is_signature_valid
        except (*_PARSE_ERRORS, InvalidSignature, TypeError):
            return False

    def sign(
        self,
        seed: Secret,
        authority: str,
        request: str,
        names: tuple[str, ...],
        addresses: tuple[str, ...],
        lifetime_s: float,
        now: float,
    ) -> str:
        # Only the key is taken from the request: what it claims about its sender may be false.
        signing_request = x509.load_pem_x509_csr(request.encode())
        key = signing_request.public_key()
        assert isinstance(key, ec.EllipticCurvePublicKey)
        return self._certify(
            seed,
            authority,
            key=key,
            names=names,
            addresses=addresses,
            uses=[ExtendedKeyUsageOID.SERVER_AUTH],
            lifetime_s=lifetime_s,
            now=now,
        )

    def _certify(
        self,
        seed: Secret,
        authority: str,
        *,
        key: ec.EllipticCurvePublicKey,
        names: tuple[str, ...],
        addresses: tuple[str, ...],
        uses: list[x509.ObjectIdentifier],
        lifetime_s: float,
        now: float,
    ) -> str:
        """Sign a certificate for `key`; it expires no later than the CA's own."""
        ca = _load_certificate(authority)
        ca_key = self._authority_key(seed)
        ca_end = ca.not_valid_after_utc
        if _utc_time(now) >= ca_end:
            raise HostError("issue", "a certificate", "the CA has expired, by this node's clock")
        end = _utc_time(now) + datetime.timedelta(seconds=lifetime_s)
        subject = _subject_for_dns_name(names[0])
        constraints = x509.BasicConstraints(ca=False, path_length=None)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
        builder = (
            _base_builder(subject, ca.subject, key, min(end, ca_end), now)
            .serial_number(x509.random_serial_number())
            .add_extension(constraints, critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(_alternative_names(names, addresses), critical=False)
            .add_extension(issuer, critical=False)
        )
        return _sign_to_pem(builder, ca_key)

    # -- Reading and verifying certificates

    def certificates(self, pem: str) -> tuple[Certificate, ...]:
        try:
            certificates = x509.load_pem_x509_certificates(pem.encode())
            return tuple(_describe_certificate(certificate) for certificate in certificates)
        except _PARSE_ERRORS as error:
            raise HostError("read", "a certificate", "it is not one in PEM form") from error

    def is_signed(self, certificate: str, authority: str) -> bool:
        # This does not check the validity period: `Certificate.validity` does.
        signed = _load_certificate(certificate)
        try:
            signed.verify_directly_issued_by(_load_certificate(authority))
        except (InvalidSignature, ValueError):  # ValueError: the issuer's name differs
            return False
        return True

    def is_pair(self, pem: str) -> bool:
        try:
            key = serialization.load_pem_private_key(pem.encode(), password=None)
            return _load_certificate(pem).public_key() == key.public_key()
        except (*_PARSE_ERRORS, TypeError):  # TypeError: the key is encrypted
            return False

    # -- Encryption for the servers

    def seal(self, authority: str, text: Secret) -> str:
        key = _load_certificate(authority).public_key()
        assert isinstance(key, ec.EllipticCurvePublicKey)
        plain_bytes = text.reveal().encode()
        sealed = SEALING.encrypt(plain_bytes, key)
        return base64.b64encode(sealed).decode()


def _load_certificate(pem: str) -> x509.Certificate:
    """Return the first certificate in a text; raises one of _PARSE_ERRORS."""
    return x509.load_pem_x509_certificate(pem.encode())


def _x509_name(common_name: str) -> x509.Name:
    attribute = x509.NameAttribute(NameOID.COMMON_NAME, common_name)
    return x509.Name([attribute])


def _subject_for_dns_name(name: str) -> x509.Name:
    """Return the subject for a DNS name: the name, or its first label if that is too long.

    Clients check the alternative names, which hold the whole name.
    """
    if len(name) > MAX_COMMON_NAME_CHARACTERS:
        first_label = name.partition(".")[0]
        return _x509_name(first_label)
    return _x509_name(name)


def _alternative_names(
    names: tuple[str, ...], addresses: tuple[str, ...]
) -> x509.SubjectAlternativeName:
    """Return the extension with the names and addresses that clients verify."""
    alternative_names: list[x509.GeneralName] = []
    for name in names:
        alternative_names.append(x509.DNSName(name))
    for address in addresses:
        ip_address = ipaddress.ip_address(address)
        alternative_names.append(x509.IPAddress(ip_address))
    return x509.SubjectAlternativeName(alternative_names)


def _utc_time(now: float) -> datetime.datetime:
    """Return a time in UTC, in whole seconds as in certificates."""
    return datetime.datetime.fromtimestamp(int(now), datetime.timezone.utc)


def _base_builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    end: datetime.datetime,
    now: float,
) -> x509.CertificateBuilder:
    """Return a builder with the common fields: subject, issuer, key and validity."""
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .not_valid_before(_utc_time(now) - datetime.timedelta(seconds=BACKDATE_S))
        .not_valid_after(end)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    """Return the key usage: only signing certificates for a CA, else only TLS handshakes."""
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _sign_to_pem(builder: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey) -> str:
    """Sign a certificate and return it in PEM; the signature is deterministic (RFC 6979)."""
    certificate = builder.sign(key, hashes.SHA256(), ecdsa_deterministic=True)
    return certificate.public_bytes(_PEM).decode()


def _private_pem(key: ec.EllipticCurvePrivateKey) -> str:
    pem = key.private_bytes(
        encoding=_PEM,
        format=serialization.PrivateFormat.PKCS8,
        encryption_algorithm=serialization.NoEncryption(),
    )
    return pem.decode()


def _describe_certificate(certificate: x509.Certificate) -> Certificate:
    """Return the fields that the rest of the program uses; raises one of _PARSE_ERRORS."""
    # The library parses the key only on access, and it may be damaged.
    public_key = certificate.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    names: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        alternative_names = extension.value
        names = tuple(alternative_names.get_values_for_type(x509.DNSName))
        ip_addresses = alternative_names.get_values_for_type(x509.IPAddress)
        addresses = tuple(str(address) for address in ip_addresses)
    except x509.ExtensionNotFound:  # as in a CA's certificate
        pass
    return Certificate(
        names=names,
        not_before=certificate.not_valid_before_utc.timestamp(),
        not_after=certificate.not_valid_after_utc.timestamp(),
        addresses=addresses,
        subject=_common_name(certificate.subject),
        issuer=_common_name(certificate.issuer),
        key_id=hashlib.sha256(public_key).hexdigest()[:16],
    )


def _common_name(name: x509.Name) -> str:
    attributes = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return " ".join(str(attribute.value) for attribute in attributes)
