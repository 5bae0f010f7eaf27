"""How long each kind of certificate is valid, and when it is renewed.

A Consul server's lifetime is `consul.certificate_lifetime` in the spec.
"""

from nodeagent.core.quantities import DAY_S, HOUR_S

# The lifetime of the certificate on an Engine's port. Renewing it takes a restart of the Engine.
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
