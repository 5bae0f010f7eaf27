"""Fingerprints of a cluster's keys, by which its directory tells its nodes from those of others.

A server has the cluster key, which no rotation changes. A worker has only the CA's certificate,
which `secrets rotate ca` replaces. So a cluster has a set of fingerprints, and two sets are of the
same cluster if they have one in common. They reveal nothing, and can be kept in git.
"""

from __future__ import annotations

import hashlib
import re

from nodeagent.core import json_text

Fingerprints = frozenset[str]  # each is `key SHA256:HEX` or `ca SHA256:HEX`

HEADER = """\
# The fingerprints of the cluster's key and CA, by which nodeagent recognises its nodes.
# They are not secret. Keep this file in git; nodeagent rewrites it.
"""
_FINGERPRINT = re.compile(r"\b(?:key|ca) SHA256:[0-9a-f]{64}\b")
# `of_secrets` for a script on a node, so that the key does not have to leave it.
OF_SECRETS_SOURCE = """
import hashlib, json
def of_secrets(text):
    try:
        secrets = json.loads(text)
        values = [("ca", pem) for pem in secrets.get("authorities", ())]
        if "cluster_key" in secrets:
            values.append(("key", secrets["cluster_key"]))
        return [
            kind + " SHA256:" + hashlib.sha256(("nodeagent " + value.strip()).encode()).hexdigest()
            for kind, value in values
        ]
    except (ValueError, TypeError, AttributeError):
        return []
"""


def of_secrets(text: str) -> Fingerprints:
    """Return the fingerprints of a server's or a worker's secrets.json; none if it is damaged."""
    try:
        secrets = json_text.parse(text.removeprefix("\ufeff"))
        values = [("ca", pem) for pem in secrets.get("authorities", ())]
        if "cluster_key" in secrets:
            values.append(("key", secrets["cluster_key"]))
        return frozenset(f"{kind} SHA256:{_digest(value)}" for kind, value in values)
    except (ValueError, TypeError, AttributeError):
        return frozenset()


def _digest(value: str) -> str:
    return hashlib.sha256(f"nodeagent {value.strip()}".encode()).hexdigest()


def has_key(fingerprints: Fingerprints) -> bool:
    """Whether one of them is that of a cluster key."""
    return any(fingerprint.startswith("key ") for fingerprint in fingerprints)


def parse(text: str) -> Fingerprints:
    return frozenset(_FINGERPRINT.findall(text))


def dump(fingerprints: Fingerprints) -> str:
    return HEADER + "".join(f"{each}\n" for each in sorted(fingerprints, reverse=True))
