"""The `Certificate` type, and the validity period of each kind of certificate.

They are not in model.py, because the helper process for cryptography needs nothing else from that
module.
"""

from __future__ import annotations

from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S, HOUR_S

# The lifetime of a Consul server's certificate is `consul.certificate_lifetime` in the spec.

# The lifetime of the certificate on an Engine's port. Renewing it requires an Engine restart.
ENGINE_CERTIFICATE_LIFETIME_S = 365 * DAY_S
# As in SwarmKit (ca/certificates.go, RootCAExpiration).
CA_LIFETIME_S = 20 * 365 * DAY_S
# The workers' certificate only proves membership of the cluster.
WORKER_CERTIFICATE_LIFETIME_S = CA_LIFETIME_S

# A certificate is renewed when less than this share of its lifetime is left.
RENEWAL_SHARE = 0.5
# Clocks differ, so a new certificate is also valid on a machine that is an hour behind. This value
# is SwarmKit's (ca/certificates.go, CertBackdate).
BACKDATE_S = HOUR_S


@frozen_dataclass
class Certificate:
    """The fields of an X.509 certificate that steps compare; times in s since 1970."""

    names: tuple[str, ...]  # the DNS names among its alternative names
    not_before: float
    not_after: float
    addresses: tuple[str, ...] = ()  # the IP addresses among them
    subject: str = ""  # the common name of its holder
    issuer: str = ""  # the common name of the CA that signed it
    key_id: str = ""  # the first 16 hex digits of its public key's SHA-256

    def validity(
        self, now: float, lifetime_s: float = 0.0, authority: Certificate | None = None
    ) -> Literal["not valid yet", "in date", "due for renewal", "expired"]:
        """Return whether the certificate is valid at `now`, and whether it should be renewed.

        To check for renewal, pass `lifetime_s`, the validity of a new certificate, and `authority`,
        the CA that would sign it. Renewal is due when less than half of that time is left,
        including after expiry. A certificate that lasts as long as its CA is never due, because a
        CA signs nothing beyond its own expiry.
        """
        if now < self.not_before:
            return "not valid yet"
        can_last_longer = authority is not None and self.not_after < authority.not_after
        if can_last_longer and self.not_after - now < lifetime_s * RENEWAL_SHARE:
            return "due for renewal"
        return "expired" if now > self.not_after else "in date"
