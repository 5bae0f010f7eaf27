"""Fingerprints of a cluster's keys, which distinguish its nodes from the nodes of other clusters.

A server has the cluster key, which is never rotated. A worker has only the CA certificate, which
`secrets rotate ca` replaces. A cluster therefore has a set of fingerprints, and two sets belong to
the same cluster if they overlap. Fingerprints are not secret, and can be kept in git.
"""

from __future__ import annotations

import re

from nodeagent.core import json_text
from nodeagent.laptop.ssh.identity_on_node import fingerprints_of

Fingerprints = frozenset[str]  # each is `key SHA256:HEX` or `ca SHA256:HEX`
HEADER = """\
# The fingerprints of the cluster's key and CA, by which nodeagent recognises its nodes.
# They are not secret. Keep this file in git; nodeagent rewrites it.
"""
_FINGERPRINT = re.compile(r"\b(?:key|ca) SHA256:[0-9a-f]{64}\b")


def fingerprints_of_secrets(text: str) -> Fingerprints:
    """Return the fingerprints of a server's or a worker's secrets.json; none if it is damaged."""
    try:
        secrets = json_text.parse(text.removeprefix("\ufeff"))
    except ValueError:
        return frozenset()
    return frozenset(fingerprints_of(secrets))


def has_key_fingerprint(fingerprints: Fingerprints) -> bool:
    """Whether the set includes the fingerprint of a cluster key."""
    return any(fingerprint.startswith("key ") for fingerprint in fingerprints)


def parse_fingerprints(text: str) -> Fingerprints:
    return frozenset(_FINGERPRINT.findall(text))


def dump_fingerprints(fingerprints: Fingerprints) -> str:
    return HEADER + "".join(f"{each}\n" for each in sorted(fingerprints, reverse=True))
