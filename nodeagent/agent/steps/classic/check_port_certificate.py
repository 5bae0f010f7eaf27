"""What the certificate of a classic Engine's port must contain, and when it needs a new one."""

from __future__ import annotations

from collections.abc import Iterable

from nodeagent.agent.steps.engine.engine_state import PendingAction, awaits_restart
from nodeagent.agent.steps.secrets.secret_files import (
    LoadedSecrets,
    reason_to_renew,
)
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.pki.certificate import ENGINE_CERTIFICATE_LIFETIME_S, Certificate
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import node_address
from nodeagent.spec.cluster_secrets import (
    EngineAuthority,
    engine_authority_name,
    pem_blocks,
)
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class SignedCertificate:
    """A certificate whose private key is present, and a list of CAs of which one has signed it."""

    certificate: Certificate
    authorities: tuple[Certificate, ...]


@frozen_dataclass
class PortIdentity:
    """What the certificate of this node's port must contain, and the time to check it against."""

    hostname: str
    addresses: tuple[str, ...]  # the first is the node's cluster address
    authorities: tuple[str, ...]  # the names of the CAs that Engines accept; the first one signs
    now: float  # in s since 1970


def port_identity(spec: NodeSpec, host: Host, loaded: LoadedSecrets) -> PortIdentity:
    """Return what the certificate of this node's port must contain, given these secrets."""
    addresses = [node_address(spec, host)]
    if spec.is_server:  # a worker's certificate must not name an address that servers have, too
        addresses.append("127.0.0.1")
    authorities = [engine_authority_name(authority) for authority in loaded.authorities]
    return PortIdentity(
        hostname=host.network.hostname(),
        addresses=tuple(addresses),
        authorities=tuple(authorities),
        now=host.clock.now(),
    )


def authorities_pem(authorities: Iterable[EngineAuthority]) -> str:
    """Return the text of ENGINE_AUTHORITIES: the CAs' certificates, one after another."""
    return "".join(authority.certificate for authority in authorities)


def extract_authorities(signed: str | None) -> str:
    """Return the CAs in the text of ENGINE_SIGNED: all certificates but the first."""
    certificates = pem_blocks(signed or "", "CERTIFICATE")
    return "".join(certificates[1:])


def extract_certificate_and_key(signed: str | None) -> str:
    """Return the first certificate in the text of ENGINE_SIGNED, with its private key."""
    certificates = pem_blocks(signed or "", "CERTIFICATE")
    keys = pem_blocks(signed or "", "PRIVATE KEY")
    return "".join(certificates[:1] + keys)


def parse_signed_certificate(
    host: Host, pem: str | None, authorities: str
) -> SignedCertificate | None:
    """Return the first certificate in `pem`, with the CAs in `authorities`.

    Returns None if the Engine could not use it: it is missing, it or a CA is damaged, its private
    key is not in `pem`, or none of these CAs has signed it.
    """
    text = pem or ""
    try:
        certificate = host.pki.certificates(text)[0]
        known_authorities = host.pki.certificates(authorities)
    except HostError:
        return None
    authority_pems = pem_blocks(authorities, "CERTIFICATE")
    is_signed = any(host.pki.is_signed(text, authority) for authority in authority_pems)
    if not (is_signed and host.pki.is_pair(text)):
        return None
    return SignedCertificate(certificate, known_authorities)


def names_this_node(signed: SignedCertificate | None, identity: PortIdentity) -> bool:
    """Whether the certificate has this node's name and addresses, even if it is due for renewal."""
    if signed is None:
        return False
    certificate = signed.certificate
    is_name_right = certificate.names == (identity.hostname,)
    return is_name_right and certificate.addresses == identity.addresses


def reason_to_reissue(signed: SignedCertificate | None, identity: PortIdentity) -> str:
    """Return why this node's port needs another certificate; "" when it does not."""
    if signed is None:
        return "there is none"
    if not names_this_node(signed, identity):
        return "the one here names another node"
    certificate = signed.certificate
    if certificate.issuer != identity.authorities[0]:
        return "the one here is of another CA"
    issuers = [ca for ca in signed.authorities if ca.subject == certificate.issuer]
    issuer = max(issuers, key=lambda ca: ca.not_after)
    return reason_to_renew(certificate, identity.now, ENGINE_CERTIFICATE_LIFETIME_S, issuer)


def has_all_authorities(signed: SignedCertificate | None, identity: PortIdentity) -> bool:
    """Whether the CAs that came with the certificate are those that Engines should accept now."""
    if signed is None:
        return False
    names = tuple(authority.subject for authority in signed.authorities)
    return names == identity.authorities


def is_up_to_date(spec: NodeSpec, host: Host, loaded: LoadedSecrets) -> bool:
    """Whether the Engine's port, if it has one, uses exactly the CAs of these secrets.

    Only then may other nodes rely on it: while the CA is rotated, an Engine that knows only one of
    the two CAs would reject managers that use the other.
    """
    if not native_or_classic.decide(spec, host).is_classic:
        return True
    identity = port_identity(spec, host, loaded)
    pem = host.files.read(paths.ENGINE_CERTIFICATE)
    authorities = host.files.read(paths.ENGINE_AUTHORITIES) or ""
    signed = parse_signed_certificate(host, pem, authorities)
    if not has_all_authorities(signed, identity) or reason_to_reissue(signed, identity):
        return False
    restart = PendingAction.parse(host.files.read(paths.ENGINE_RESTART_PENDING))
    return not awaits_restart(restart) and not host.files.exists(paths.ENGINE_PORT_PENDING)
