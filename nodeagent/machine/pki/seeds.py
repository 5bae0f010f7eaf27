"""The part of `Pki` that needs no certificates: seeds, and the keys that are derived from them.

It is all that a server needs to admit a worker. The library's `x509` module, which local_pki.py
imports, would double the time that the helper process takes to start. local_pki.py explains why the
derivations must never change.
"""

from __future__ import annotations

import base64
import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hpke import AEAD, KDF, KEM, Suite
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from nodeagent.core.errors import Secret

CURVE = ec.SECP256R1()  # supported by all TLS of the last ten years, and by Consul 1.8
# SEC 2, 2.4.2: the order of the curve's group; private keys are 1 to N - 1.
ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
# RFC 9180 (HPKE), for data that workers send to the servers through Consul's KV store, where other
# nodes can read it.
SEALING = Suite(KEM.P256, KDF.HKDF_SHA256, AEAD.AES_256_GCM)
SEED_BYTES = 32


class SeedKeys:
    """Generates seeds, derives keys from them, and decrypts with the CA's key."""

    def seed(self) -> Secret:
        random_bytes = os.urandom(SEED_BYTES)
        return Secret(base64.b64encode(random_bytes).decode())

    def derive(self, seed: Secret, purpose: str, size_bytes: int = 32) -> bytes:
        # `info` separates the keys of different purposes (RFC 5869, 3.2).
        info = f"nodeagent 1 {purpose}".encode()
        kdf = HKDF(hashes.SHA256(), size_bytes, salt=None, info=info)
        seed_bytes = base64.b64decode(seed.reveal())
        return kdf.derive(seed_bytes)

    def _authority_key(self, seed: Secret) -> ec.EllipticCurvePrivateKey:
        # With 16 bytes more than the order has, the bias is below 2^-128 (FIPS 186-5, A.2.1).
        number_bytes = self.derive(seed, "ca", 48)
        number = int.from_bytes(number_bytes, "big")
        private_value = number % (ORDER - 1) + 1
        return ec.derive_private_key(private_value, CURVE)

    def unseal(self, seed: Secret, sealed: str) -> Secret | None:
        try:
            encrypted = base64.b64decode(sealed, validate=True)
            text = SEALING.decrypt(encrypted, self._authority_key(seed))
            return Secret(text.decode())
        except (ValueError, InvalidTag):
            return None
