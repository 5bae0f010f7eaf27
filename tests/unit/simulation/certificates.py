"""Real keys and certificates, made once for all tests."""

from __future__ import annotations

import functools

from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import ServerSecrets, WorkerSecrets
from tests.unit.simulation.clock import NOW
from tests.unit.simulation.specs import make_spec

_CERTIFICATE_END = "-----END CERTIFICATE-----\n"


class CachingPki(LocalPki):
    """The program's own adapter, with a cache: tests repeat the same calls very often."""

    def __init__(self) -> None:
        for name in ("derive", "certificates", "matches", "is_pair", "authority", "is_signed"):
            setattr(self, name, functools.cache(getattr(self, name)))


PKI = CachingPki()


@functools.cache
def server_secrets() -> ServerSecrets:
    """Return the secrets that the servers of every simulated cluster have."""
    return cluster_secrets.new(PKI, NOW)


@functools.cache
def worker_secrets() -> WorkerSecrets:
    """Return the secrets that the workers of every simulated cluster have."""
    return cluster_secrets.for_workers(server_secrets(), make_spec(), PKI, NOW)


def is_trusted(certificate: str, authorities: str) -> bool:
    """Whether one of the CAs in `authorities`, a text of PEM blocks, has signed the certificate."""
    blocks = authorities.split(_CERTIFICATE_END)[:-1]
    return any(PKI.is_signed(certificate, f"{block}{_CERTIFICATE_END}") for block in blocks)


def trust_each_other(client: tuple[str, str], server: tuple[str, str]) -> bool:
    """Whether mutual TLS works between two programs, each given as (certificate, CAs)."""
    client_certificate, client_authorities = client
    server_certificate, server_authorities = server
    return is_trusted(client_certificate, server_authorities) and is_trusted(
        server_certificate, client_authorities
    )
